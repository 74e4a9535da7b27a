"""Training loops of several kinds that report each pass and each committed step, and that never end.

With `--waits`, the first backward pass lasts until the file `go` exists, as a slow compilation would.
"""

from __future__ import annotations

import argparse
import logging
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from trainer import digest, say

import ftkit
from ftkit.manager import passes_of

SAMPLES, BATCH, FOREVER = 96, 2, 10**5
DATA = [torch.tensor([float(index), 1.0, index % 3]) for index in range(SAMPLES)]


class Stream(IterableDataset):
    def __iter__(self) -> Any:
        return iter(DATA)


class Watch:
    """Reports what one process does."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.manager, self.is_first = args, None, True
        self.samples: list[int] = []
        self.epoch = lambda: 0
        self.writes = lambda: self.manager.is_checkpoint_writer()

    def follow(self, manager: ftkit.Manager, model: nn.Module) -> None:
        def commit(step: int) -> None:
            tensors = [getattr(t, "to_local", lambda t=t: t)() for t in model.state_dict().values()]
            kept = {"hash": digest(*tensors), "epoch": self.epoch(), "samples": self.samples}
            say(ok=True, t=time.monotonic(), step=step, n=manager.num_participants(), **kept)
            self.samples = []

        self.manager = manager
        manager.on_event(lambda event: say(event=event.kind, step=event.step))
        manager.on_commit(commit)
        manager.on_abort(lambda: self.samples.clear())

    def loss(self, net: Any, x: torch.Tensor) -> torch.Tensor:
        loss = net(x / SAMPLES).square().mean()
        if not passes_of(self.manager).stands_in:
            self.samples += x[:, 0].int().tolist()
        loss.register_hook(self.backward)
        return loss

    def backward(self, _: torch.Tensor) -> None:
        manager, is_first, self.is_first = self.manager, self.is_first, False
        place = manager.participating_rank(), manager.num_participants()
        say(backward=manager.current_step(), place=place, writes=bool(self.writes()))
        while is_first and self.args.waits and not Path(self.args.until).with_name("go").exists():
            time.sleep(0.01)
        if is_first and self.args.raises:
            raise MemoryError
        time.sleep(0.01)


def create_model() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def plain(watch: Watch) -> None:
    args, model = watch.args, create_model()
    options = {}
    if args.loop == "sharded":
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        dist.init_process_group("gloo")
        options["mesh"] = init_device_mesh("cpu", (2,))
        del model[1]
        fully_shard(model, **options)
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.999)
    with ftkit.Manager(state={"model": model, "inner": inner, "schedule": schedule}) as manager:
        watch.follow(manager, model)
        net = model if options else ftkit.DistributedDataParallel(manager, model)
        if options:
            ftkit.replicate(manager, model)
        optimizer = ftkit.Optimizer(manager, inner)
        loader = ftkit.DataLoader(manager, DATA, BATCH, shuffle=False, epochs=FOREVER, **options)
        if args.loop == "joins":
            manager.join()
        if args.loop == "starts":
            manager.start_step()
        for x in loader:
            optimizer.zero_grad()
            watch.loss(net, x).backward()
            if args.loop == "by_hand":
                watch.loss(net, next(loader)).backward()
            if args.loop == "gathers":
                assert len(ftkit.all_gather(manager, x).rows) == BATCH * manager.num_participants()
            optimizer.step()
            schedule.step()  # A rehearsal must not leave this call in the state.
            ends = float(Path(args.until).exists())
            means = manager.average_metrics({"waits": args.waits, "ends": ends}, by_all_ranks=True)
            say(mean=means["waits"])
            if means["ends"] or (args.breaks and not optimizer.committed):
                break
    say(done=True, step=manager.current_step())


def prepared(watch: Watch) -> None:
    model = create_model()
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    parts = model, inner, torch.optim.lr_scheduler.ExponentialLR(inner, 0.9), DataLoader(DATA, BATCH)
    manager = ftkit.Manager()
    net, optimizer, schedule, loader = ftkit.prepare(manager, *parts)
    watch.follow(manager, model)
    for epoch in manager.epochs(FOREVER):
        watch.epoch = lambda epoch=epoch: epoch
        for x in loader:
            optimizer.zero_grad()
            watch.loss(net, x).backward()
            optimizer.step()
        schedule.step()


def impatient(watch: Watch) -> None:
    """Stop when a metric does not improve, which happens only in a rehearsal."""
    model, best = create_model(), {"loss": 2.0}
    manager = ftkit.Manager(state={"best": best})
    net, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
    watch.follow(manager, model)
    for step in manager.steps(FOREVER):
        optimizer.zero_grad()
        watch.loss(net, torch.rand(BATCH, 3)).backward()
        optimizer.step()
        means = manager.average_metrics({"loss": 1 / (step + 1), "ends": Path(watch.args.until).exists()})
        if means["loss"] >= best["loss"] or means["ends"]:
            break
        best["loss"] = means["loss"]
    if watch.args.then:
        uses = {"evaluate": lambda: model(torch.rand(BATCH, 3)), "save": model.state_dict}
        uses.get(watch.args.then, manager.is_checkpoint_writer)()
    if watch.args.shuts_down:
        manager.shutdown()
    say(done=True)


def phases(watch: Watch) -> None:
    """Break out of a first loop, save the model, and train on in a second loop."""
    model, manager = create_model(), ftkit.Manager()
    net, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
    watch.follow(manager, model)
    for last in (1, FOREVER):
        for step in manager.steps(FOREVER):
            manager.seed(step)
            optimizer.zero_grad()
            watch.loss(net, torch.rand(BATCH, 3)).backward()
            optimizer.step()
            if step >= last:
                break
        model.state_dict()


def gan(watch: Watch) -> None:
    model = nn.ModuleList([create_model(), create_model()])
    inner = [torch.optim.Adam(part.parameters(), 0.01) for part in model]
    manager = ftkit.Manager(state={"model": model, "first": inner[0], "second": inner[1]})
    watch.follow(manager, model)
    nets = [ftkit.DistributedDataParallel(manager, part) for part in model]
    optimizers = [ftkit.Optimizer(manager, one) for one in inner]
    while True:
        for net, optimizer in zip(nets, optimizers, strict=True):
            optimizer.zero_grad()
            watch.loss(net, torch.rand(BATCH, 3)).backward()
            optimizer.step()


def compiled(watch: Watch) -> None:
    def slow(graph: Any, _: object) -> Any:
        time.sleep(1.2 * watch.args.waits)
        return graph.forward

    model = nn.Linear(3, 1)
    inner = torch.optim.SGD(model.parameters(), 0.01)
    manager = ftkit.Manager(state={"model": model, "inner": inner})
    watch.follow(manager, model)
    net = ftkit.DistributedDataParallel(manager, torch.compile(nn.Sequential(model, nn.Tanh()), backend=slow))
    optimizer = ftkit.Optimizer(manager, inner)
    for step in manager.steps(FOREVER):
        manager.seed(step)
        optimizer.zero_grad()
        net(torch.rand(BATCH, 3)).sum().backward()
        optimizer.step()
        time.sleep(0.01)


def lightning(watch: Watch) -> None:
    from lightning import LightningModule, Trainer

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.nets = nn.ModuleList([create_model() for _ in range(1 + is_manual)])
            self.automatic_optimization = not is_manual

        def on_train_start(self) -> None:
            watch.follow(trainer.strategy.manager, self)

        def on_train_batch_start(self, batch: torch.Tensor, batch_idx: int) -> None:
            trainer.optimizers[0].param_groups[0]["lr"] = 0.01 / (1 + self.global_step)

        def training_step(self, batch: torch.Tensor, batch_idx: int) -> torch.Tensor | None:
            if not is_manual:
                return watch.loss(self.nets[0], batch)
            for net, optimizer in zip(self.nets, self.optimizers(), strict=True):
                with optimizer.toggle_model():
                    self.manual_backward(watch.loss(net, batch))
                    optimizer.step()
                    optimizer.zero_grad()
            return None

        def on_train_batch_end(self, outputs: object, batch: torch.Tensor, batch_idx: int) -> None:
            say(counted=[self.global_step, self.current_epoch, batch_idx])

        def configure_optimizers(self) -> list[torch.optim.Optimizer]:
            return [torch.optim.AdamW(net.parameters(), 0.01) for net in self.nets]

    is_manual = watch.args.loop == "manual"
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    trainer = Trainer(
        strategy=FtkitStrategy(find_unused_parameters=is_manual),
        accelerator="cpu",
        max_epochs=FOREVER,
        profiler="simple",
        **quiet,
    )
    watch.epoch, watch.writes = lambda: trainer.current_epoch, lambda: trainer.is_global_zero
    trainer.fit(Module(), DataLoader(DATA, BATCH))


def own_loop(watch: Watch) -> None:
    model = create_model()
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.9)
    if watch.args.loop == "fabric":
        from lightning import Fabric

        from ftkit.lightning.fabric import FtkitStrategy

        runner = Fabric(strategy=(job := FtkitStrategy()), accelerator="cpu")
        runner.launch()
        net, optimizer, schedule = runner.setup(model, inner, scheduler=schedule)
        loader = runner.setup_dataloaders(DataLoader(DATA, BATCH))
        watch.writes = lambda: runner.is_global_zero
    else:
        from ftkit.accelerate import Accelerator

        runner = job = Accelerator(cpu=True, step_scheduler_with_optimizer=False)
        net, optimizer, loader, schedule = runner.prepare(model, inner, DataLoader(Stream(), BATCH), schedule)
        watch.writes = lambda: runner.is_main_process
    watch.follow(job.manager, model)
    for epoch in job.epochs(FOREVER):
        watch.epoch = lambda epoch=epoch: epoch
        for x in loader:
            runner.backward(watch.loss(net, x))
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()


def hugging_face(watch: Watch) -> None:
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = create_model()

        def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": watch.loss(self.net, x)}

    class Tell(TrainerCallback):
        def on_train_begin(self, *_: object, model: nn.Module, **__: object) -> None:
            watch.follow(callback.manager, model)

        def on_step_end(self, args: object, state: Any, *_: object, **__: object) -> None:
            say(counted=[state.global_step, state.epoch])

    arguments = TrainingArguments(
        str(Path(watch.args.until).with_name("output")),
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=2,
        max_steps=FOREVER,
        save_strategy="no",
        disable_tqdm=True,
        report_to="none",
        use_cpu=True,
    )
    callback, data = FtkitCallback(), [{"x": x} for x in DATA]
    runner = Trainer(Model(), arguments, train_dataset=data, callbacks=[callback, Tell()])
    runner.remove_callback(PrinterCallback)
    watch.writes = runner.is_world_process_zero
    runner.train()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--loop", default="plain")
    parser.add_argument("--then", help="what the impatient script does after its loop")
    for flag in ("--waits", "--raises", "--breaks", "--shuts-down"):
        parser.add_argument(flag, action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    logging.basicConfig(format="%(levelname)s of %(name)s: %(message)s")
    loops = {"manual": lightning, "fabric": own_loop, "accelerate": own_loop}
    loops |= {
        loop.__name__: loop for loop in (prepared, impatient, phases, gan, compiled, lightning, hugging_face)
    }
    loops.get(args.loop, plain)(Watch(args))


if __name__ == "__main__":
    main()
