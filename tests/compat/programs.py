"""Small training programs, one for each kind of checkpoint, written against the released API.

A program saves a checkpoint in the middle of its last epoch, or resumes from it. It returns the samples that
it trained on after the checkpoint, and its final weights. To record a new release, run this with that release
installed:

    python tests/compat/programs.py build/COMMIT [KIND ...]

The programs must not be adapted to later changes of ftkit: they stand for the scripts that users have.
"""

import contextlib
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from ftkit.algorithms.amp import GradScaler
from ftkit.etcd.embedded import EtcdServer

SIZE, BATCH, EPOCHS = 24, 4, 2
SAVE_AT = 8
"""The second step of the second epoch."""


class Net(nn.Module):
    """A model that takes the indices of its samples and records them."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.inputs = torch.randn(SIZE, 3)
        self.layers = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 1))
        self.seen = []

    def forward(self, rows):
        self.seen.append(rows.tolist())
        x = self.inputs[rows]
        return {"loss": (self.layers(x) - x.sum(1, keepdim=True)).square().mean()}

    def result(self):
        whole = [getattr(p, "full_tensor", lambda p=p: p)() for p in self.parameters()]
        return {"samples": self.seen, "weights": torch.cat([p.detach().flatten() for p in whole]).tolist()}


def adam(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.9)


def shuffled():
    return DataLoader(range(SIZE), BATCH, shuffle=True, generator=torch.Generator().manual_seed(3))


def plain(path, resume):
    model = Net()
    optimizer, schedule = adam(model)
    parts = {"model": model, "optimizer": optimizer}

    def load(state):
        for name in state:
            parts[name].load_state_dict(state[name])

    def save():
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    with ftkit.Manager(load_state_dict=load, state_dict=save) as manager:
        loader = ftkit.DataLoader(manager, range(SIZE), BATCH, epochs=EPOCHS, seed=5)
        scaler = GradScaler(manager, "cpu", growth_interval=3)
        replica = ftkit.DistributedDataParallel(manager, model)
        steps = ftkit.Optimizer(manager, optimizer, [schedule])
        parts |= {"schedule": schedule, "data": loader, "scaler": scaler, "manager": manager}
        if resume:
            load(torch.load(path))
        for rows in loader:
            steps.zero_grad()
            scaler.scale(replica(rows)["loss"]).backward()
            scaler.step(steps)
            scaler.update()
            if manager.current_step() == SAVE_AT and not resume:
                torch.save({name: part.state_dict() for name, part in parts.items()}, path)
        return model.result() | {"step": manager.current_step(), "scale": scaler.get_scale()}


def sharded(path, resume):
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.device_mesh import init_device_mesh

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = Net()

    def save():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    def load(state):
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])

    with contextlib.ExitStack() as stack:
        stack.callback(dist.destroy_process_group)
        manager = stack.enter_context(ftkit.Manager(load_state_dict=load, state_dict=save))
        ftkit.fully_shard(manager, model, mesh=init_device_mesh("cpu", (1,)))
        optimizer, _ = adam(model)
        steps = ftkit.Optimizer(manager, optimizer)
        loader = ftkit.DataLoader(manager, range(SIZE), BATCH, epochs=EPOCHS)

        def everything():
            return {**save(), "manager": manager.state_dict(), "data": loader.state_dict()}

        if resume:
            saved = everything()
            dcp.load(saved, checkpoint_id=path)
            load(saved)
            manager.load_state_dict(saved["manager"])
            loader.load_state_dict(saved["data"])
        for rows in loader:
            steps.zero_grad()
            model(rows)["loss"].backward()
            steps.step()
            if manager.current_step() == SAVE_AT and not resume:
                dcp.save(everything(), checkpoint_id=path)
        return model.result() | {"step": manager.current_step()}


def local_training(kind, path, resume):
    model = Net()
    optimizer, _ = adam(model)
    with ftkit.Manager() as manager:
        local = kind(manager, model, optimizer, sync_every=2)
        if resume:
            saved = torch.load(path)
            optimizer.load_state_dict(saved["optimizer"])
            local.load_state_dict(saved["local"])
        with local:
            for rows in ftkit.DataLoader(manager, range(SIZE), BATCH, epochs=EPOCHS):
                optimizer.zero_grad()
                model(rows)["loss"].backward()
                optimizer.step()
                if local.local_step == SAVE_AT and not resume:
                    torch.save({"optimizer": optimizer.state_dict(), "local": local.state_dict()}, path)
        return model.result()


def diloco(path, resume):
    return local_training(ftkit.DiLoCo, path, resume)


def local_sgd(path, resume):
    return local_training(ftkit.LocalSGD, path, resume)


def lightning(path, resume):
    from lightning import Callback, LightningModule, Trainer

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, rows):
            return self.net(rows)["loss"]

        def configure_optimizers(self):
            optimizer, schedule = adam(self)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    class Save(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == SAVE_AT and not resume:
                trainer.save_checkpoint(path)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    module = Module()
    trainer = Trainer(
        strategy=FtkitStrategy(), accelerator="cpu", devices=1, max_epochs=EPOCHS, callbacks=[Save()], **quiet
    )
    trainer.fit(module, shuffled(), ckpt_path=path if resume else None)
    return module.net.result() | {"step": trainer.global_step}


def fabric(path, resume):
    from lightning import Fabric

    from ftkit.lightning.fabric import FtkitStrategy

    net = Net()
    optimizer, schedule = adam(net)
    fabric = Fabric(strategy=FtkitStrategy(), accelerator="cpu", devices=1)
    fabric.launch()
    model, optimizer, schedule = fabric.setup(net, optimizer, scheduler=schedule)
    loader = fabric.setup_dataloaders(shuffled())
    state = {"model": model, "optimizer": optimizer, "schedule": schedule}
    if resume:
        fabric.load(path, state)
    with fabric.strategy.manager as manager:
        for _ in fabric.strategy.epochs(EPOCHS):
            for rows in loader:
                optimizer.zero_grad()
                fabric.backward(model(rows)["loss"])
                optimizer.step()
                schedule.step()
                if manager.current_step() == SAVE_AT and not resume:
                    fabric.save(path, state)
        return net.result() | {"step": manager.current_step()}


def accelerate(path, resume):
    from ftkit.accelerate import Accelerator

    net = Net()
    accelerator = Accelerator(cpu=True)
    model, optimizer, schedule, loader = accelerator.prepare(net, *adam(net), shuffled())
    if resume:
        accelerator.load_state(path)
    for _ in accelerator.epochs(EPOCHS):
        for rows in loader:
            accelerator.backward(model(rows)["loss"])
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            if accelerator.manager.current_step() == SAVE_AT and not resume:
                accelerator.save_state(path)
    accelerator.end_training()
    return net.result() | {"step": accelerator.manager.current_step()}


def transformers(path, resume):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    model = Net()
    arguments = TrainingArguments(
        "output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        learning_rate=0.05,
        save_steps=SAVE_AT,
    )
    data = [{"rows": row} for row in range(SIZE)]
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[FtkitCallback()])
    trainer.train(resume_from_checkpoint=str(path) if resume else None)
    if not resume and os.path.isdir(saved := f"output/checkpoint-{SAVE_AT}"):
        shutil.copytree(saved, path)
    return model.result() | {"step": trainer.state.global_step}


def transport(path, resume):
    from transport import decode, encode

    if not resume:
        weight = torch.arange(6.0).reshape(2, 3)
        state = {
            "weight": weight,
            "tied": weight,
            "turned": weight.T,
            "half": weight.bfloat16(),
            "n": [1, None],
        }
        encode(state).write(path)
        return None
    return {name: getattr(x, "tolist", lambda x=x: x)() for name, x in decode(path.read_bytes()).items()}


KINDS = {
    program.__name__: program
    for program in (plain, sharded, diloco, local_sgd, lightning, fabric, accelerate, transformers, transport)
}


def record(folder, kinds):
    """Store each program's checkpoint, and what this release makes of it when it resumes."""
    with tempfile.TemporaryDirectory() as scratch, EtcdServer(data_dir=Path(scratch, "etcd")) as etcd:
        os.chdir(scratch)
        for kind in kinds:
            (folder / kind).mkdir(parents=True)
            for resume in (False, True):
                os.environ.update(FTKIT_ETCD=etcd.url, FTKIT_JOB=f"{kind}-{resume}", FTKIT_REPLICA_ID="a")
                result = KINDS[kind](folder / kind / "checkpoint", resume)
            (folder / kind / "resumed.json").write_text(json.dumps(result) + "\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve(), sys.argv[2:] or KINDS)
