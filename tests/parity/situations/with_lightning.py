"""Lightning's Trainer and Fabric, compared with their own DDP strategies."""

import copy
import os
from pathlib import Path

import lightning as L
import torch
import torchmetrics
from lightning.pytorch import callbacks
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, WeightedRandomSampler

import ftkit
from ftkit.lightning import FtkitStrategy, ModelParallelStrategy
from ftkit.lightning import fabric as for_fabric
from tests.parity.adversarial import Adversaries
from tests.parity.catalog import LAYOUTS, situation
from tests.parity.parts import (
    BATCH,
    EpochSampler,
    Stream,
    Tally,
    X,
    Y,
    decay,
    mlp,
    mse,
    seeded,
    sgd,
    tensors_of,
)

ROWS = range(32)


class Module(L.LightningModule):
    """Train a network on batches of row numbers."""

    def __init__(self, net=None, optimizers=lambda module: sgd(module.parameters())):
        super().__init__()
        self.net, self.make_optimizers = net or mlp(), optimizers

    def training_step(self, rows):
        return mse(self.net(X[rows]), Y[rows])

    def validation_step(self, rows):
        self.log("error", mse(self.net(X[rows]), Y[rows]), sync_dist=True, batch_size=len(rows))

    def configure_optimizers(self):
        return self.make_optimizers(self)


class Counting(Module):
    def __init__(self):
        super().__init__(Tally(), lambda module: torch.optim.SGD(module.parameters(), 1.0))

    def training_step(self, rows):
        return self.net(rows, self.current_epoch)


class Progress(L.Callback):
    def __init__(self, run):
        self.run, self.step = run, 0

    def on_train_batch_start(self, trainer, module, *_):
        self.step = trainer.global_step
        self.run.reached("before_forward", self.step)
        self.run.watch_backward(module, self.step)

    def on_before_optimizer_step(self, trainer, module, optimizer):
        if optimizer is not trainer.optimizers[0]:
            self.run.reached("between_optimizers", self.step)

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step > self.step:
            self.run.reached("after_step", self.step)


def loader_of(run, rows=ROWS, **options):
    return DataLoader(rows, BATCH // run.size, **options)


def unshuffled(run):
    """Give each step the samples that it has in one process. Lightning's sampler for DDP shuffles."""
    return loader_of(run, sampler=DistributedSampler(ROWS, run.size, run.index, shuffle=False))


def shard(model, mesh):
    has_plain = any(type(parameter) is nn.Parameter for parameter in model.parameters())
    return fully_shard(model, mesh=mesh["data_parallel"]) if has_plain else model


def fit(run, module, data=None, validation=None, *, callbacks=(), ddp=None, resume=None, **options):
    """Train for three epochs. `data=False` leaves the loaders to the module."""
    if run.is_sharded:
        module.configure_model = lambda: [shard(part, module.device_mesh) for part in module.children()]
        kind = ModelParallelStrategy if run.ftkit else L.pytorch.strategies.ModelParallelStrategy
        strategy = kind(data_parallel_size=run.size, tensor_parallel_size=1)
        where = {"strategy": strategy, "devices": LAYOUTS[run.layout] if run.ftkit else run.size}
    elif run.ftkit:
        where = {"strategy": FtkitStrategy(**(ddp or {})), "devices": LAYOUTS[run.layout]}
    else:
        strategy = L.pytorch.strategies.DDPStrategy(**(ddp or {})) if run.size > 1 else "auto"
        where = {"strategy": strategy, "devices": run.size}
    quiet = dict.fromkeys(
        ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False
    )
    defaults = {"max_epochs": 3, "num_sanity_val_steps": 0, "limit_val_batches": 1.0 if validation else 0}
    trainer = L.Trainer(
        accelerator="cpu", callbacks=[Progress(run), *callbacks], **where, **quiet | defaults | options
    )
    data = loader_of(run) if data is None else None if data is False else data
    trainer.fit(module, data, validation, ckpt_path=resume)
    return tensors_of(module) | {"steps": trainer.global_step, "epochs": trainer.current_epoch}


@situation(kind="loaders")
def shuffled_epochs_hold_each_sample_once(run):
    return fit(run, Counting(), loader_of(run, shuffle=True))


@situation(kind="loaders", extended=True)
def setup_splits_the_data_with_the_seed_of_seed_everything(run):
    """DDP repeats the seeding when the fit begins, whatever each rank has drawn until then."""

    class Splitting(Module):
        def setup(self, stage):
            self.rows = torch.randperm(len(X))[:32]

        def train_dataloader(self):
            return loader_of(run, self.rows, shuffle=True)

    L.seed_everything(5)
    module = Splitting()
    torch.rand(run.index)
    return fit(run, module, False)


@situation(kind="loaders")
def drop_last_with_a_remainder(run):
    return fit(run, Module(), loader_of(run, range(36), drop_last=True))


@situation(kind="loaders")
def short_last_batch(run):
    return fit(run, Module(), loader_of(run, range(28)))


@situation(kind="loaders")
def own_distributed_sampler_gets_the_epoch(run):
    sampler = DistributedSampler(ROWS, num_replicas=run.size, rank=run.index, seed=5)
    return fit(run, Module(), loader_of(run, sampler=sampler), use_distributed_sampler=False)


@situation(kind="loaders")
def seeded_weighted_sampler(run):
    sampler = WeightedRandomSampler(torch.arange(1.0, 33), 32, generator=seeded())
    return fit(run, Counting(), loader_of(run, sampler=sampler))


@situation(kind="loaders")
def batch_sampler_of_the_script(run):
    class SortedBatches(BatchSampler):
        def __iter__(self):
            return iter(sorted(super().__iter__(), key=sum))

    batches = SortedBatches(torch.utils.data.SequentialSampler(range(30)), 6 // run.size, drop_last=False)
    return fit(run, Module(), DataLoader(range(30), batch_sampler=batches), max_epochs=2)


@situation(kind="loaders")
def stream_that_the_script_has_split(run):
    if run.follows_advice:
        return fit(run, Module(), loader_of(run, ftkit.Lanes(lambda lane, lanes: iter(ROWS[lane::lanes]), 2)))
    return fit(run, Module(), loader_of(run, Stream(ROWS[run.index :: run.size])))


class Average:
    def __init__(self):
        self.state = {"total": torch.zeros((), dtype=torch.float64), "count": 0}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = dict(state)


@situation(kind="loaders", moment="in_backward")
def average_that_is_updated_before_zero_grad(run):
    """The hook precedes the vote, so it runs again in a repeated step."""
    return fit_with_average(run)


@situation(kind="loaders", moment="in_backward", step=3)
def averages_that_are_updated_within_and_between_accumulated_batches(run):
    """A repeated step runs `on_before_zero_grad` again, but not the hooks between its batches."""

    class Counts(L.Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.batches.state["count"] += 1

    return fit_with_average(run, callbacks=[Counts()], accumulate_grad_batches=2)


def fit_with_average(run, **options):
    class Averaging(Module):
        def on_before_zero_grad(self, optimizer):
            weight = next(self.parameters()).detach()
            self.average.state["total"].lerp_(
                getattr(weight, "full_tensor", lambda: weight)().sum().double(), 0.2
            )
            self.average.state["count"] += 1

        def training_step(self, rows):
            return super().training_step(rows) * (1 + self.average.state["count"] / 10)

    module = Averaging()
    module.average, module.batches = Average(), Average()
    return fit(run, module, **options) | module.average.state | {"batches": module.batches.state["count"]}


class Curriculum(torch.utils.data.Dataset):
    offset = 0

    def __len__(self):
        return 32

    def __getitem__(self, row):
        return row + self.offset


class Advance(L.Callback):
    def __init__(self, data):
        self.data = data

    def on_train_epoch_end(self, *_):
        self.data.offset += 32

    def state_dict(self):
        return {"offset": self.data.offset}

    def load_state_dict(self, state):
        self.data.offset = state["offset"]


@situation(kind="loaders")
def workers_see_a_dataset_that_changes_between_epochs(run):
    data = Curriculum()
    return fit(run, Module(), loader_of(run, data, num_workers=1), callbacks=[Advance(data)])


@situation(kind="loaders")
def loader_reloaded_in_every_epoch(run):
    class Growing(Module):
        def train_dataloader(self):
            return loader_of(run, range(24 + 8 * self.current_epoch))

    return fit(run, Growing(), False, reload_dataloaders_every_n_epochs=1)


@situation(kind="loaders")
def limited_batches_restart_in_each_epoch(run):
    return fit(run, Module(), loader_of(run, range(64)), limit_train_batches=3)


@situation(kind="options", step=4)
def accumulation_with_a_remainder_and_clipping(run):
    return fit(run, Module(), loader_of(run, range(40)), accumulate_grad_batches=2, gradient_clip_val=0.1)


@situation(kind="options", oracle_size=1)
def sync_batchnorm_flag(run):
    layer = nn.SyncBatchNorm(6) if run.is_sharded else nn.BatchNorm1d(6)
    return fit(run, Module(mlp(layer)), unshuffled(run), sync_batchnorm=run.size > 1)


@situation(kind="options", oracle_size=1, refused="ConfigError: sync_batchnorm", layout="fsdp")
def sync_batchnorm_flag_after_sharding(run):
    return fit(run, Module(mlp(nn.BatchNorm1d(6))), unshuffled(run), sync_batchnorm=run.size > 1)


@situation(kind="options")
def strategy_finds_unused_parameters(run):
    module = Module(optimizers=lambda m: torch.optim.AdamW(m.parameters(), 0.02, weight_decay=0.1))
    module.unused = nn.Linear(2, 2)
    return fit(run, module, ddp={"find_unused_parameters": True, "gradient_as_bucket_view": True})


@situation(kind="healing")
def plateau_schedule_and_early_stopping(run):
    def optimizers(module):
        optimizer = sgd(module.parameters())
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.9)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "error"}}

    stop = callbacks.EarlyStopping("error", min_delta=10, patience=3)
    return fit(
        run,
        Module(optimizers=optimizers),
        None,
        loader_of(run, range(64, 80)),
        callbacks=[stop],
        max_epochs=6,
    )


@situation(kind="healing")
def scheduler_that_the_module_keeps_and_steps_itself(run):
    class Stepping(Module):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            self.schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
            return optimizer

        def optimizer_step(self, *args, **kwargs):
            super().optimizer_step(*args, **kwargs)
            self.schedule.step()

    return fit(run, Stepping())


@situation(kind="healing", step=9)
def stochastic_weight_averaging(run):
    averaging = callbacks.StochasticWeightAveraging(0.02, swa_epoch_start=2, annealing_epochs=2, device=None)
    return fit(run, Module(), callbacks=[averaging], max_epochs=4)


@situation(kind="healing")
def pruning_callback(run):
    pruning = callbacks.ModelPruning("l1_unstructured", amount=0.2, use_lottery_ticket_hypothesis=False)
    return fit(run, Module(), callbacks=[pruning])


@situation(kind="healing", oracle_size=1)
def backbone_finetuning(run):
    """DDP never averages parameters that were frozen at the start, so one process is the oracle."""
    module = Module(optimizers=lambda m: sgd(p for p in m.parameters() if p.requires_grad))
    module.backbone = module.net[0]
    return fit(run, module, unshuffled(run), callbacks=[callbacks.BackboneFinetuning(1)])


@situation(kind="healing", step=4, moment="before_forward")
def restart_from_a_checkpoint_of_the_current_step(run):
    saving = callbacks.ModelCheckpoint("checkpoints", save_last=True)
    return fit(run, Module(), callbacks=[saving], enable_checkpointing=True, resume="last")


@situation(kind="optimizers", step=10, moment="between_optimizers")
def two_manual_optimizers_after_one_backward_pass(run):
    class Manual(Module):
        def training_step(self, batch):
            self.zero_grad()
            for rows in ftkit.parts(batch):
                self.manual_backward(super().training_step(rows))
            for optimizer in self.optimizers():
                optimizer.step()

    module = Manual(
        optimizers=lambda m: [sgd(m.net[0].parameters()), torch.optim.Adam(m.net[2].parameters())]
    )
    module.automatic_optimization = False
    return fit(run, module)


@situation(kind="ports")
def metric_over_the_last_training_epoch(run):
    class Measured(Module):
        def training_step(self, rows):
            self.metric(self.net(X[rows]), Y[rows])
            self.log("training_error", self.metric, on_step=False, on_epoch=True)
            return super().training_step(rows)

    module = Measured()
    module.metric = torchmetrics.MeanSquaredError()
    return fit(run, module) | {"error": module.trainer.callback_metrics["training_error"]}


@situation(kind="size", starts_late=True)
def schedule_sized_by_estimated_stepping_batches(run):
    def optimizers(module):
        optimizer = sgd(module.parameters())
        cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, module.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": cycle, "interval": "step"}]

    return fit(run, Module(optimizers=optimizers))


def launched(run):
    strategy, devices = (for_fabric.FtkitStrategy(), LAYOUTS[run.layout]) if run.ftkit else ("ddp", run.size)
    if run.is_sharded:
        kind = (for_fabric if run.ftkit else L.fabric.strategies).ModelParallelStrategy
        strategy = kind(shard, data_parallel_size=run.size, tensor_parallel_size=1)
    fabric = L.Fabric(accelerator="cpu", strategy=strategy, devices=devices)
    fabric.launch()
    return fabric


def fabric_fit(run, loader, clip=None):
    fabric, net = launched(run), mlp()
    model = run.is_sharded and fabric.setup(net)  # FSDP2 replaces the parameters
    optimizer = sgd(net.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    if run.is_sharded:
        optimizer = fabric.setup_optimizers(optimizer)
        if run.ftkit:
            fabric.strategy.setup_scheduler(schedule)
    else:
        model, optimizer, schedule = fabric.setup(net, optimizer, scheduler=schedule)
    loader = fabric.setup_dataloaders(loader)
    for _ in fabric.strategy.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            optimizer.zero_grad()
            step = fabric.strategy.manager.current_step() if run.ftkit else schedule.last_epoch
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            for rows in ftkit.parts(batch):
                fabric.backward(mse(model(X[rows]), Y[rows]))
            if clip:
                fabric.clip_gradients(model, optimizer, max_norm=clip)
            optimizer.step()
            schedule.step()
            run.reached("after_step", step)
    return tensors_of(net)


@situation(kind="options")
def fabric_with_clipping_and_a_schedule(run):
    return fabric_fit(run, loader_of(run), clip=0.1)


@situation(kind="loaders")
def fabric_tells_a_sampler_the_epoch(run):
    return fabric_fit(run, loader_of(run, sampler=EpochSampler(32)))


@situation(kind="loaders", extended=True)
def dictionary_of_two_training_loaders(run):
    class Paired(Module):
        def training_step(self, batch):
            return super().training_step(batch["long"]) + super().training_step(batch["short"])

    return fit(run, Paired(), {"long": loader_of(run), "short": loader_of(run, range(64, 80))})


@situation(kind="options", step=7, extended=True)
def accumulation_that_changes_by_epoch(run):
    return fit(
        run, Module(), callbacks=[callbacks.GradientAccumulationScheduler({0: 1, 1: 2, 2: 3})], max_epochs=5
    )


@situation(kind="healing", extended=True)
def exponential_weight_averaging_callback(run):
    return fit(
        run, Module(), callbacks=[callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.7))]
    )


@situation(kind="forward")
def batch_norm_with_validation_inside_the_epoch(run):
    module = Module(mlp(nn.BatchNorm1d(6)))
    result = fit(run, module, None, loader_of(run, range(64, 80)), val_check_interval=2, max_steps=10)
    return {name: result[name] for name in ("steps", "net.0.weight", "net.1.num_batches_tracked")}


@situation(kind="optimizers", step=10, moment="between_optimizers")
def generator_and_discriminator_take_turns(run):
    class Adversarial(Module):
        def training_step(self, batch):
            for optimizer, sign in zip(self.optimizers(), (1, -1), strict=True):
                with self.toggled_optimizer(optimizer):
                    optimizer.zero_grad()
                    for rows in ftkit.parts(batch):
                        gap = self.critic(self.net(X[rows])) - self.critic(Y[rows])
                        self.manual_backward(sign * gap.mean())
                    optimizer.step()

    module = Adversarial(optimizers=lambda m: [sgd(m.net.parameters()), sgd(m.critic.parameters())])
    module.critic, module.automatic_optimization = mlp(), False
    return fit(run, module, ddp={"find_unused_parameters": True})


@situation(kind="loaders")
def dataset_of_odd_length_with_persistent_workers(run):
    return fit(run, Module(), loader_of(run, range(27), num_workers=1, persistent_workers=True))


@situation(kind="healing", step=9)
def lottery_ticket_pruning_with_different_seeds(run):
    torch.manual_seed(run.index if run.ftkit else 0)
    return fit(run, Module(), callbacks=[callbacks.ModelPruning("l1_unstructured", amount=0.2)])


@situation(kind="healing", oracle_size=1, step=9)
def backbone_rate_grows_after_the_rejoin(run):
    module = Module(optimizers=lambda m: sgd(p for p in m.parameters() if p.requires_grad))
    module.backbone = module.net[0]
    return fit(run, module, unshuffled(run), callbacks=[callbacks.BackboneFinetuning(1)], max_epochs=4)


@situation(kind="healing", step=12, victim=1, moment="before_forward")
def rejoin_in_the_batchnorm_epoch_of_weight_averaging(run):
    averaging = callbacks.StochasticWeightAveraging(0.02, swa_epoch_start=2, annealing_epochs=2, device=None)
    module = Module(mlp(nn.BatchNorm1d(6)))
    return fit(run, module, callbacks=[averaging]) | {"momentum": module.net[1].momentum}


@situation(kind="healing")
def hooks_change_weights_groups_and_plain_attributes(run):
    class Changing(Module):
        weight = 1.0

        def on_train_epoch_start(self):
            self.net[0].weight.data.mul_(0.9)
            if self.current_epoch == 1:
                self.trainer.optimizers[0].add_param_group({"params": [*self.net[0].parameters()]})

        def on_train_epoch_end(self):
            self.weight *= 0.5
            self.net[1].negative_slope += 0.2
            self.trainer.train_dataloader.dataset.offset += 32

        def training_step(self, rows):
            return self.weight * super().training_step(rows)

    module = Changing(mlp(nn.LeakyReLU()), lambda m: sgd(m.net[3].parameters()))
    module.on_train_batch_start = lambda *_: module.zero_grad()
    return fit(run, module, loader_of(run, Curriculum()))


@situation(kind="healing", step=6)
def moving_average_with_scheduled_accumulation(run):
    scheduled = callbacks.GradientAccumulationScheduler({1: 2, 3: 3})
    return fit(run, Module(), callbacks=[scheduled, callbacks.EMAWeightAveraging(decay=0.8)], max_epochs=4)


@situation(kind="healing")
def damaged_checkpoint_does_not_keep_a_replica_out(run):
    damaged = Path(f"damaged{run.index}.ckpt")
    resume = damaged if damaged.exists() else None
    damaged.write_bytes(b"PK half a file")
    return fit(run, Module(), resume=resume)


@situation(kind="loaders", step=13)
def loader_reloaded_in_every_other_epoch(run):
    class Moving(Module):
        def train_dataloader(self):
            return loader_of(run, range(8 * self.current_epoch, 8 * self.current_epoch + 32))

    return fit(run, Moving(), False, reload_dataloaders_every_n_epochs=2, max_epochs=5)


@situation(kind="loaders", step=8)
def shorter_of_two_loaders_is_cycled(run):
    class Paired(Module):
        def training_step(self, batch):
            return super().training_step(batch["long"]) + super().training_step(batch["short"])

    return fit(run, Paired(), {"short": loader_of(run, range(64, 80)), "long": loader_of(run, range(40))})


@situation(kind="optimizers", step=3, moment="in_backward")
def manual_optimizers_alternate_by_batch_index(run):
    class Alternating(Module):
        def training_step(self, batch, index):
            optimizer = self.optimizers()[index % 2]
            with optimizer.toggle_model():
                optimizer.zero_grad()
                for rows in ftkit.parts(batch):
                    self.manual_backward(super().training_step(rows))
                optimizer.step()

    module = Alternating(optimizers=lambda m: [sgd(m.net[2].parameters()), sgd(m.net[0].parameters())])
    module.automatic_optimization = False
    return fit(run, module, ddp={"find_unused_parameters": True})


@situation(kind="ports")
def collectives_at_the_end_of_an_epoch(run):
    class Talking(Module):
        def on_train_epoch_end(self):
            strategy, rank = self.trainer.strategy, self.global_rank
            strategy.barrier()
            told = strategy.broadcast({"rank": rank, "rows": X[rank : rank + 2]}, src=1)
            self.found = told | {"gathered": self.all_gather(X[rank]), "size": self.trainer.world_size}

    module = Talking()
    return fit(run, module) | module.found


@situation(kind="healing", oracle_size=1)
def hook_replaces_a_layer_at_the_start_of_an_epoch(run):
    class Regrowing(Module):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                torch.manual_seed(4)
                self.net[2] = nn.Linear(6, 4)
                self.trainer.optimizers[0].add_param_group({"params": [*self.net[2].parameters()]})

    return fit(run, Regrowing(optimizers=lambda m: sgd(m.net[0].parameters())), unshuffled(run))


def fit_adversaries(run):
    """Train a GAN as Lightning's tutorial does. The kill in `in_backward` hits the second backward pass."""

    class Adversarial(Module):
        def training_step(self, batch):
            losses = (self.net.generator_loss, self.net.critic_loss)
            for optimizer, schedule, loss in zip(
                self.optimizers(), self.lr_schedulers(), losses, strict=True
            ):
                self.toggle_optimizer(optimizer)
                for rows in ftkit.parts(batch):
                    self.manual_backward(loss(rows))
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
                self.untoggle_optimizer(optimizer)

    module = Adversarial(Adversaries(), lambda m: m.net.optimizers_and_schedules())
    module.automatic_optimization = False
    return fit(run, module, ddp={"find_unused_parameters": True})


@situation(kind="optimizers", step=14, moment="in_backward", victim=0)
def gan_loses_a_replica_in_the_second_update_of_an_epochs_last_batch(run):
    return fit_adversaries(run)


@situation(kind="optimizers", step=10, moment="before_forward", victim=1)
def gan_loses_a_replica_before_its_first_update(run):
    return fit_adversaries(run)


@situation(kind="optimizers", step=7, moment="in_backward", victim=0)
def fabric_gan_loses_a_replica_in_the_second_update(run):
    fabric, both = launched(run), Adversaries()
    optimizers, schedules = both.optimizers_and_schedules()
    both.generator, optimizers[0], _ = fabric.setup(both.generator, optimizers[0], scheduler=schedules[0])
    both.critic, optimizers[1], _ = fabric.setup(both.critic, optimizers[1], scheduler=schedules[1])
    loader = fabric.setup_dataloaders(loader_of(run, shuffle=True))
    for _ in fabric.strategy.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            both.train_on(run, batch, fabric.backward, optimizers, schedules)
            fabric.all_reduce(X.mean())  # as a script does in order to log its loss
    return {"generator": both.generator.state_dict(), "critic": both.critic.state_dict()}


@situation(kind="ports", step=9, moment="in_backward", victim=1)
def fabric_metrics_cover_all_replicas(run):
    """The kill is in the second of three epochs, since a replica takes its part of a metric with it."""
    fabric, net = launched(run), mlp()
    errors = {"mse": torchmetrics.MeanSquaredError(), "rmse": torchmetrics.MeanSquaredError(squared=False)}
    training, seen, tested = torchmetrics.MetricCollection(errors), *(torchmetrics.SumMetric() for _ in "ab")
    model, optimizer = fabric.setup(net), fabric.setup_optimizers(sgd(net.parameters()))
    loader, validation = fabric.setup_dataloaders(loader_of(run, range(40)), loader_of(run, range(64, 80)))
    for _ in fabric.strategy.epochs(3) if run.ftkit else range(3):
        for metric in (training, seen, tested):
            metric.reset()
        model.train()
        for batch in loader:
            step = fabric.strategy.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            optimizer.zero_grad()
            for rows in ftkit.parts(batch):
                output = model(X[rows])
                training.update(output.detach(), Y[rows])
                seen(len(rows))
                fabric.backward(mse(output, Y[rows]))
            optimizer.step()
        model.eval()
        for rows in validation:
            tested.update(len(rows))
        found = training.compute() | {"seen": seen.compute(), "tested": tested.compute()}
    return tensors_of(net) | found


@situation(kind="healing", step=6, moment="before_forward", victim=0)
def fabric_heals_a_moving_teacher_after_a_damaged_checkpoint(run):
    fabric, net = launched(run), mlp()
    teacher = copy.deepcopy(net).requires_grad_(False)
    if run.ftkit:  # DDP refuses a frozen model
        fabric.setup_module(teacher)
    model, optimizer = fabric.setup(net, sgd(net.parameters()))
    loader, damaged = fabric.setup_dataloaders(loader_of(run)), Path(f"damaged{run.index}.ckpt")
    if damaged.exists():
        fabric.load(damaged, {"model": model, "optimizer": optimizer})
    damaged.write_bytes(b"PK half a file")
    for _ in fabric.strategy.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            step = fabric.strategy.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            optimizer.zero_grad()
            for rows in ftkit.parts(batch):
                fabric.backward(mse(model(X[rows]), Y[rows] + teacher(X[rows]) / 2))
            optimizer.step()
            if not run.ftkit or fabric.strategy.manager.current_step() > step:
                for average, weight in zip(teacher.parameters(), net.parameters(), strict=True):
                    average.lerp_(weight.detach(), 0.3)
    return tensors_of(net) | {"teacher": tensors_of(teacher)}


@situation(kind="healing", step=7, moment="after_step", victim=0)
def writer_dies_at_the_end_of_an_epoch_before_the_validation(run):
    saving = callbacks.ModelCheckpoint("checkpoints", monitor="error", save_last=True)
    options = {"callbacks": [saving], "enable_checkpointing": True, "resume": "last", "max_epochs": 4}
    found = fit(run, Module(), None, loader_of(run, range(64, 80)), **options)
    return found | {"best": saving.best_model_score}


@situation(kind="size", moment="in_backward", victim=0, rejoins=False)
def survivor_finishes_every_epoch_alone(run):
    """Only the set of samples of each epoch is compared, because the loader shuffles."""
    if not run.is_planned:  # A shrinking batch would leave samples untrained.
        os.environ["FTKIT_PLANNED_BATCH"] = "1"
    found = fit(run, Counting(), loader_of(run, shuffle=True))
    return {"epochs": found["epochs"], "counts": found["net.counts"]}


class ShuffledShard(torch.utils.data.IterableDataset):
    """Yield one rank's rows in an order that changes with each pass."""

    def __init__(self, run):
        self.rows, self.generator = torch.arange(32)[run.index :: run.size], seeded(run.index)

    def __iter__(self):
        return iter(self.rows[torch.randperm(len(self.rows), generator=self.generator)].tolist())


@situation(kind="loaders", step=6, moment="in_backward", victim=0)
def shuffled_stream_that_the_script_has_split(run):
    def open_lane(lane, lanes):
        return iter((torch.randperm(32 // lanes) * lanes + lane).tolist())

    stream = ftkit.Lanes(open_lane, 2) if run.follows_advice else ShuffledShard(run)
    return fit(run, Module(), loader_of(run, stream))


class Decaying(Module):
    """A module for test_absent.py."""

    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        schedule = decay(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def decay_over_the_estimated_steps(run):
    return fit(run, Decaying())


def decay_with_manual_optimization(run):
    class Manual(Decaying):
        automatic_optimization = False

        def training_step(self, rows):
            self.optimizers().zero_grad()
            self.manual_backward(super().training_step(rows))
            self.optimizers().step()
            self.lr_schedulers().step()

    return fit(run, Manual())


@situation(kind="loaders")
def a_limit_of_validation_batches_covers_the_samples_of_all_ranks(run):
    class Validated(Module):
        def on_validation_end(self):
            self.error = self.trainer.callback_metrics["error"]

    module = Validated()
    found = fit(run, module, validation=DataLoader(range(64, 80), 2), limit_val_batches=2)
    return found | {"error": (module.error * 1e4).round()}


@situation(kind="loaders", extended=True)
def a_validation_sampler_of_the_script_covers_the_samples_of_all_ranks(run):
    class Blocks(DistributedSampler):
        def __iter__(self):
            return iter(range(self.rank * self.num_samples, (self.rank + 1) * self.num_samples))

    class Validated(Module):
        def val_dataloader(self):
            rows = range(64, 80)
            return DataLoader(rows, 2, sampler=Blocks(rows, self.trainer.world_size, self.global_rank))

        def on_validation_end(self):
            self.error = self.trainer.callback_metrics["error"]

    module = Validated()
    return fit(run, module, limit_val_batches=1.0) | {"error": (module.error * 1e4).round()}


@situation(kind="ports")
def a_sum_in_fabrics_evaluation_counts_each_sample_once(run):
    fabric, net = launched(run), mlp()
    model, optimizer = fabric.setup(net), fabric.setup_optimizers(sgd(net.parameters()))
    loader, validation = fabric.setup_dataloaders(loader_of(run), loader_of(run, range(64, 80)))
    for _ in fabric.strategy.epochs(3) if run.ftkit else range(3):
        model.train()
        for batch in loader:
            step = fabric.strategy.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            optimizer.zero_grad()
            for rows in ftkit.parts(batch):
                fabric.backward(mse(model(X[rows]), Y[rows]))
            optimizer.step()
            run.reached("after_step", step)
        model.eval()
        rows = torch.cat([*validation])
        sums = {"count": torch.tensor(len(rows)), "total": X[rows].sum()}
        found = {name: fabric.all_reduce(own, reduce_op="sum") for name, own in sums.items()}
    return tensors_of(net) | found


@situation(kind="healing")
def a_dict_of_tensors_a_list_and_a_helper_object_in_attributes(run):
    class Schedule:
        weight = 1.0

    class Taught(Module):
        def __init__(self):
            super().__init__()
            self.teacher = {"targets": torch.zeros(len(Y[0]))}
            self.schedule, self.norms = Schedule(), []

        def training_step(self, rows):
            taught = self.teacher["targets"].expand_as(Y[rows])
            weight = self.schedule.weight / (1 + sum(self.norms))
            return super().training_step(rows) + weight * mse(self.net(X[rows]), taught)

        def on_train_batch_end(self, *_):
            self.teacher["targets"].data.lerp_(Y[self.global_step], 0.3)
            self.schedule.weight *= 1.2
            self.norms.append(Y[self.global_step].norm().item() / 100)

    return fit(run, Taught())
