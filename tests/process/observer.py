"""Print the state of this process and of its children before, during and after a training.

The argument names the front end. A spawned child imports this file, so torch is imported only in functions.
"""

import gc
import json
import multiprocessing
import os
import re
import resource
import signal
import sys
import zlib
from operator import attrgetter
from pathlib import Path

import psutil

ATTRIBUTES = {
    "sys": ["excepthook", "meta_path", "stdout", "stderr"],
    "threading": ["excepthook"],
    "logging": ["lastResort"],
    "multiprocessing.process": ["BaseProcess.start"],
    "torch.utils.data.dataloader": ["_BaseDataLoaderIter.__next__"],
    "torch._dynamo": ["callback_handler.start_callbacks", "callback_handler.end_callbacks"],
    "torch.optim.optimizer": ["_global_optimizer_pre_hooks"],
    "torch.distributed.pipelining.schedules": ["PipelineScheduleSingle.step", "PipelineScheduleMulti.step"],
    "torchmetrics": ["Metric.__setattr__", "Metric.sync"],
    "lightning.fabric": ["Fabric.rank_zero_first.__qualname__", "utilities.rank_zero_only.rank"],
    "transformers": ["TrainingArguments.__post_init__"],
    "accelerate": ["PartialState._shared_state"],
    "datasets.iterable_dataset": ["RandomlyCyclingMultiSourcesExamplesIterable._get_indices_iterator"],
}


def describe():
    status = Path("/proc/thread-self/status").read_text()
    found = {
        name: [number for number in sorted(signal.valid_signals()) if int(bits, 16) >> (number - 1) & 1]
        for name, bits in re.findall(r"(SigBlk|SigIgn|SigCgt):\s*(\w+)", status)
    }
    found |= {"gc": (gc.isenabled(), gc.get_threshold()), "files": resource.getrlimit(resource.RLIMIT_NOFILE)}
    found |= {f"${name}": hash_of(value) for name, value in os.environ.items()}
    found["handlers"] = [name_of(signal.getsignal(number)) for number in (signal.SIGTERM, signal.SIGHUP)]
    found["connections"] = sum(bool(one.raddr) for one in psutil.Process().net_connections())
    for module in filter(sys.modules.get, ATTRIBUTES):  # A look at transformers imports Accelerate.
        for path in ATTRIBUTES[module]:
            found[f"{module}.{path}"] = name_of(attrgetter(path)(sys.modules[module]))
    return found


def hash_of(text):
    return zlib.crc32(os.fsencode(text))


def name_of(value):
    return re.sub(r"0x\w+", "", repr(getattr(value, "__code__", value)))


def report(connection):
    connection.send(describe())


def observe():
    found = {"own": describe()}
    for method in ("fork", "spawn"):
        ours, theirs = multiprocessing.Pipe(duplex=False)
        child = multiprocessing.get_context(method).Process(target=report, args=[theirs])
        child.start()
        theirs.close()
        found[method] = ours.recv()
        child.join()
    return found


def main(front_end):
    import torch
    import torch.distributed.pipelining

    import ftkit

    if front_end == "fabric":
        import torchmetrics  # noqa: F401
        from lightning.fabric import Fabric
        from lightning.fabric.utilities import rank_zero_only

        from ftkit.lightning.fabric import FtkitStrategy

        rank_zero_only.rank = 5  # as if Slurm had started this replica as its sixth task
    if front_end == "accelerate":
        from ftkit.accelerate import Accelerator
    if front_end == "libraries":
        import datasets
        from transformers import Trainer  # noqa: F401
    if front_end == "own handler":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    model = torch.nn.Linear(1, 1)
    optimizer, loader = torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(3, 1))
    seen = {"before": observe()}
    if front_end == "fabric":
        fabric = Fabric(strategy=FtkitStrategy(), accelerator="cpu", devices=1)
        fabric.launch()
        manager, (model, optimizer) = fabric.strategy.manager, fabric.setup(model, optimizer)
    elif front_end == "accelerate":
        accelerator = Accelerator(cpu=True)
        manager, (model, optimizer) = accelerator.manager, accelerator.prepare(model, optimizer)
    else:
        manager = ftkit.Manager(log_format="json" if front_end == "json" else "text")
        ftkit.replicate(manager, model)
        model, optimizer = ftkit.prepare(manager, model, optimizer)
    if front_end == "libraries":
        import ftkit.transformers
        from ftkit.data.lanes.libraries import in_order
        from ftkit.groups import torch_nccl

        torch_nccl.prepare(60)
        with in_order():
            next(iter(datasets.Dataset.from_dict({"x": [1]}).to_iterable_dataset()))
    for batch in loader:
        optimizer.zero_grad()
        (fabric.backward if front_end == "fabric" else torch.Tensor.backward)(model(batch).sum())
        optimizer.step()
    seen["during"] = observe()
    manager.shutdown()
    print(json.dumps(seen | {"after": observe()}))


if __name__ == "__main__":
    main(sys.argv[1])
