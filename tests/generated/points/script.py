"""Train the script of a shape under ftkit, in each front end. `point` is called where a fault may strike."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import ftkit
from tests.generated.points import model
from tests.generated.points.shape import BATCH, EPOCHS, POISON, Shape


class Stream(IterableDataset):
    def __init__(self, rows: torch.Tensor) -> None:
        self.rows = rows

    def __iter__(self) -> Iterator:
        return iter(self.rows)


class Script:
    """The objects of a script, and the parts of its loop."""

    def __init__(self, shape: Shape, point: Callable[[str], None], settings: dict) -> None:
        self.shape, self.point, self.settings = shape, point, settings
        random.seed(model.SEED)
        self.epoch, self.drawn = 0, 0.0
        self.nets = [model.Net(shape) for _ in range(2 if shape.body == "turns" else 1)]
        self.optimizers = [model.optimizer_of(net) for net in self.nets]
        for net, optimizer in zip(self.nets, self.optimizers, strict=True):
            optimizer.register_step_post_hook(
                lambda own, *_, net=net: model.extend_trace(net, own, self.epoch)
            )
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizers[0], lambda calls: 1 / (1 + calls))
        self.micro = 2 if shape.body == "accumulate" else 1

    def run(self) -> list[dict]:
        getattr(self, f"run_{self.shape.front}")()
        return [*map(model.result_of, self.nets, self.optimizers)]

    def loader(self) -> DataLoader:
        rows, kind = torch.arange(self.shape.samples), self.shape.loader
        if kind == "lanes":
            return DataLoader(
                ftkit.Lanes(lambda lane, n: iter(rows.view(-1, BATCH)[lane::n].flatten()), 2), BATCH
            )
        if kind == "sampler":
            return DataLoader(rows, BATCH, sampler=DistributedSampler(rows, 1, 0))
        return DataLoader(Stream(rows) if kind == "stream" else rows, BATCH, kind in ("shuffle", "renewed"))

    def head(self) -> None:
        self.drawn = random.random()
        self.nets[0].shrink()
        self.point("head")

    def tail(self) -> None:
        self.nets[0].shrink()
        self.point("tail")

    def updates(self, rows: torch.Tensor, models: list, optimizers: list, backward: Callable) -> None:
        """Make all updates of a batch."""
        parts = rows.split(1) if self.shape.body == "round" else [rows] * len(models)
        for number, part in enumerate(parts):
            turn = number % len(models)
            if number:
                self.point("between two updates")
            loss = models[turn](part, self.drawn)
            self.point("forward pass")
            backward(loss * torch.nan if self.shape.poisoned and not turn and POISON in part else loss)
            self.point("backward pass")
            optimizers[turn].step()
            optimizers[turn].zero_grad()

    def own_loop(self, manager, prepare: Callable, body: Callable, broadcast: Callable | None = None) -> None:
        """`body` trains on a batch, and is told whether that is the last of its step."""
        shape = self.shape
        if shape.loader == "ftkit":
            data, epochs = torch.arange(shape.samples), EPOCHS if shape.loop == "loader" else None
            loader = ftkit.DataLoader(manager, data, BATCH, shuffle=False, epochs=epochs)
        else:
            loader = prepare(self.loader())
        if shape.loop == "loader":
            self.plain_loop(manager, loader, body)
            return
        if shape.loop == "iterations":
            batches = (rows for _ in range(100) for rows in loader)
            for _ in manager.steps(shape.iterations, count="iterations"):
                for index in range(1, self.micro + 1):
                    body(next(batches), index == self.micro)
            return
        for self.epoch in manager.epochs(EPOCHS):
            if shape.loader == "renewed":
                loader = prepare(self.loader())
            elif shape.loader == "sampler":
                loader.sampler.set_epoch(self.epoch)
            self.head()
            for index, rows in ftkit.enumerate(loader, 1):
                body(rows, index % self.micro == 0 or getattr(loader, "is_at_end", False))
            with torch.no_grad():
                loss = self.nets[0](torch.arange(BATCH), 0.0)
                self.point("validation")
                manager.average_metrics({"loss": loss})
            if shape.broadcasts:
                first = (broadcast or manager.broadcast)(self.settings["replica_id"])
                assert first == "trainer-0", f"the broadcast has returned the value of {first}"
            self.tail()

    def plain_loop(self, manager, loader, body: Callable) -> None:
        """Loop over ftkit's loader alone. Unless the schedule follows each step, this method calls it."""
        progress, length = {"batches": 0, "epoch": 0}, self.shape.iterations // EPOCHS
        manager.register_state({"progress": progress})
        for rows in loader:
            number, before = manager.current_step(), progress["epoch"]
            if self.shape.schedule == "first" and number:
                self.schedule.step()

            def end(number=number, before=before) -> None:
                progress.update(batches=progress["batches"] + 1, epoch=loader.epoch)
                ends = {"counter": progress["batches"] % length == 0, "number": (number + 1) % length == 0}
                if (ends | {"step": True, "epoch": loader.epoch > before}).get(self.shape.schedule):
                    self.schedule.step()

            self.end_step = end
            body(rows, True)

    def end_step(self) -> None:
        self.schedule.step()

    def body(self, models, optimizers, backward, no_sync, rows: torch.Tensor, is_last: bool) -> None:
        if is_last:
            self.updates(rows, models, optimizers, backward)
            self.end_step()
            self.point("end of an iteration")
        else:
            with no_sync():
                backward(models[0](rows, self.drawn))
            self.point("micro-batch")

    def run_plain(self) -> None:
        manager = ftkit.Manager(**self.settings)
        prepare = partial(ftkit.prepare, manager)
        models, optimizers = [*map(prepare, self.nets)], [*map(prepare, self.optimizers)]
        prepare(self.schedule)
        body = partial(self.body, models, optimizers, torch.Tensor.backward, models[0].no_sync)
        self.own_loop(manager, prepare, body)

    def run_accelerate(self) -> None:
        from ftkit.accelerate import Accelerator

        accelerator = Accelerator(cpu=True, **self.settings)
        models, optimizers = zip(*map(accelerator.prepare, self.nets, self.optimizers), strict=True)
        accelerator.register_for_checkpointing(self.schedule)
        no_sync = partial(accelerator.no_sync, models[0])
        body = partial(self.body, models, optimizers, accelerator.backward, no_sync)
        self.own_loop(accelerator.manager, accelerator.prepare, body)

    def run_fabric(self) -> None:
        import lightning

        from ftkit.lightning.fabric import FtkitStrategy

        fabric = lightning.Fabric(accelerator="cpu", devices=1, strategy=FtkitStrategy(**self.settings))
        fabric.launch()
        models, optimizers = zip(*map(fabric.setup, self.nets, self.optimizers), strict=True)
        fabric.strategy.setup_scheduler(self.schedule)
        no_sync = partial(fabric.no_backward_sync, models[0])
        body = partial(self.body, models, optimizers, fabric.backward, no_sync)
        self.own_loop(fabric.strategy.manager, fabric.setup_dataloaders, body, fabric.broadcast)

    def run_lightning(self) -> None:
        import lightning

        from ftkit.lightning import FtkitStrategy

        script = self

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.nets = torch.nn.ModuleList(script.nets)
                self.automatic_optimization = script.shape.body in ("update", "accumulate")

            def configure_optimizers(self):
                return script.optimizers, [{"scheduler": script.schedule, "interval": "step"}]

            def on_train_epoch_start(self):
                script.head()

            def training_step(self, rows):
                script.epoch = self.current_epoch
                if self.automatic_optimization:
                    script.point("forward pass")
                    return self.nets[0](rows, script.drawn)
                optimizers = self.optimizers() if len(self.nets) > 1 else [self.optimizers()]
                script.updates(rows, self.nets, optimizers, self.manual_backward)
                return script.schedule.step()

            def on_after_backward(self):
                if self.automatic_optimization:
                    script.point("backward pass")

            def on_train_batch_end(self, *_):
                script.point("end of an iteration")

            def validation_step(self, rows):
                script.point("validation")
                self.log("loss", self.nets[0](rows, 0.0), sync_dist=True)

            def on_train_epoch_end(self):
                script.tail()

        lightning.Trainer(
            accelerator="cpu",
            devices=1,
            strategy=FtkitStrategy(find_unused_parameters=len(self.nets) > 1, **self.settings),
            max_epochs=EPOCHS,
            accumulate_grad_batches=self.micro,
            num_sanity_val_steps=0,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(Module(), self.loader(), DataLoader(torch.arange(BATCH), BATCH))

    def run_trainer(self) -> None:
        import transformers

        from ftkit.transformers import FtkitCallback

        script, shape = self, self.shape

        class Trainer(transformers.Trainer):
            def compute_loss(self, net, inputs, **_):
                script.epoch = self.state.global_step * EPOCHS // shape.iterations
                script.point("forward pass")
                return net(inputs["rows"], script.drawn)

        class Routine(transformers.TrainerCallback):
            def on_epoch_begin(self, *_, **__):
                script.head()

            def on_step_end(self, *_, **__):
                script.point("end of an iteration")

            def on_epoch_end(self, *_, **__):
                script.tail()

            def state_dict(self):  # A replica that joins does not run the head again.
                return {"drawn": script.drawn}

            def load_state_dict(self, state):
                script.drawn = state["drawn"]

        arguments = transformers.TrainingArguments(
            "output",
            use_cpu=True,
            seed=model.SEED,
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=BATCH,
            gradient_accumulation_steps=self.micro,
            train_sampling_strategy="sequential" if shape.loader == "sequential" else "random",
            max_grad_norm=0,
            save_strategy="no",
            logging_strategy="steps" if shape.logs else "no",
            logging_steps=1,
            disable_tqdm=True,
            report_to=[],
        )
        Trainer(
            self.nets[0],
            arguments,
            data_collator=lambda rows: {"rows": torch.stack(rows)},
            train_dataset=torch.arange(shape.samples),
            optimizers=(self.optimizers[0], self.schedule),
            callbacks=[FtkitCallback(**self.settings), Routine()],
        ).train()
