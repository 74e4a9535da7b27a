"""Trains on a stream of litdata or Mosaic, and records the samples of each committed step.

Replica 1 is killed once in the second epoch. The recipes of docs/data.md build the data. In the way
"unrestored", ftkit does not restore the stream's counters.
"""

import json
import os
import re
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import ftkit
from ftkit.data.counters import Counters
from ftkit.data.sources.streamed import StreamedSource
from ftkit.manager import passes_of

os.environ.update(AWS_EC2_METADATA_DISABLED="true", LITDATA_DISABLE_VERSION_CHECK="1")
if not torch.version.cuda:  # The published torchvision then cannot load these unused operators.
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor boxes, Tensor scores, float limit) -> Tensor")

SIZE, EPOCHS = 512, 3
folder, library, way = Path(sys.argv[1]), *sys.argv[2:]
remote = str(folder / "data")
module = __import__(library)
pending = []


def write():
    if library == "streaming":
        with module.MDSWriter(out=remote, columns={"id": "int"}, size_limit=1024) as writer:
            for number in range(SIZE):
                writer.write({"id": number})
        return
    Path(remote).mkdir()
    cache = module.streaming.Cache(remote, chunk_size=32)
    for number in range(SIZE):
        cache[number] = {"id": number}
    cache.done()
    cache.merge()


def recipe(word, **names):
    page = (Path(__file__).parents[2] / "docs/data.md").read_text()
    (code,) = (block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if word in block)
    names |= globals() | {library: module, "DataLoader": DataLoader, "dist": dist}
    exec(code.replace("/scratch", str(folder)), names)
    return names["loader"]


def make_loader(manager):
    manager.on_commit(lambda: commit(manager))
    manager.on_abort(lambda: pending.clear())
    if library == "streaming":
        return recipe("streaming.StreamingDataset", manager=manager)
    if way == "lanes":
        return recipe("litdata.StreamingDataset")
    dataset = module.StreamingDataset(remote, shuffle=True)
    return module.StreamingDataLoader(
        dataset, batch_size=16, num_workers=1, persistent_workers=way != "unrestored"
    )


def commit(manager):
    with (folder / "trained").open("a") as file:
        file.writelines(json.dumps([manager.current_step(), *row]) + "\n" for row in pending)
    pending.clear()


def loss_of(manager, model, batch, epoch, index):
    is_victim = manager.replica_id.endswith("1") and not manager.settings.group_rank
    if is_victim and (epoch, index) == (1, 2) and not (folder / "killed").exists():
        (folder / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if way == "unrestored" and (folder / "killed").exists() and not (folder / "stopped").exists():
        time.sleep(0 if is_victim else 4)  # The survivor must not finish before its peer has restarted.
    pending[:] = [] if passes_of(manager).stands_in else [(epoch, batch["id"].tolist())]
    return model(batch["id"].float()[:, None]).mean()


@contextmanager
def recording_mismatch():
    try:
        yield
    except ftkit.errors.JobMismatch as error:
        (folder / "stopped").write_text(str(error))
        raise


def train():
    dist.init_process_group("gloo")
    if way == "unrestored":
        Counters._get = lambda _: {}
        StreamedSource.skip_epoch = lambda *_, **__: None
    with ftkit.Manager(min_replicas=1 if way == "unrestored" else 2) as manager, recording_mismatch():
        net = torch.nn.Linear(1, 1)
        parts = net, torch.optim.SGD(net.parameters(), 0.0), make_loader(manager)
        model, optimizer, loader = ftkit.prepare(manager, *parts)
        for epoch in manager.epochs(EPOCHS):
            for index, batch in ftkit.enumerate(loader):
                optimizer.zero_grad()
                loss_of(manager, model, batch, epoch, index).backward()
                optimizer.step()


def fit():
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch, index):
            return loss_of(strategy.manager, self.net, batch, self.current_epoch, index)

        def train_dataloader(self):
            return make_loader(strategy.manager)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.0)

    model, strategy = Module(), FtkitStrategy(min_replicas=2)
    model.net = torch.nn.Linear(1, 1)
    lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=EPOCHS, barebones=True).fit(model)


{"write": write, "lightning": fit}.get(way, train)()
