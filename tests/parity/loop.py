"""A plain training loop, written with torch's DDP or FSDP2, and with ftkit as the documentation ports it."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from itertools import product

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import ftkit
from ftkit import DistributedDataParallel, Manager, Optimizer
from tests.parity.parts import BATCH, STEPS, X, Y, mse, sgd, tensors_of


def shard(model, optimizers):
    """Apply FSDP2, and give the optimizers the new parameters, as if they had been created afterwards."""
    before = [*model.parameters()]
    fully_shard(model)
    new = dict(zip(before, model.parameters(), strict=True))
    for optimizer in optimizers:
        optimizer.state.clear()
        for group in optimizer.param_groups:
            group["params"][:] = [new.get(parameter, parameter) for parameter in group["params"]]


@contextmanager
def no_sync(model):
    model.set_requires_gradient_sync(False)
    yield
    model.set_requires_gradient_sync(True)


class Loop:
    """Wrap a model and its optimizers. Iterating begins each step and yields this rank's batch.

    Args:
        optimizers: a list among them is given to one `ftkit.Optimizer`.
        schedulers: they are stepped after each update.
        shared: further objects with a `state_dict`, by name. They are loaded before the model.
        options: the arguments of `DistributedDataParallel`.
    """

    def __init__(self, run, model, *optimizers, schedulers=(), shared=None, **options):
        self.run, self.module, self.schedulers, self.number = run, model, schedulers, 0
        optimizers = optimizers or [sgd(model.parameters())]
        inner = [one for entry in optimizers for one in (entry if isinstance(entry, list) else [entry])]
        self._inner = inner
        if not run.ftkit:
            self.model = self.wrap(model, **options)
            self.optimizers = inner
            return
        self.manager = Manager()
        parts = {**(shared or {}), "model": model, **{f"inner{i}": one for i, one in enumerate(inner)}}
        for name, part in parts.items():
            self.manager.register_state_dict_fn(name, part.load_state_dict, part.state_dict)
        self.model = self.wrap(model, **options)
        self.optimizers = [
            Optimizer(self.manager, one, schedulers if i == 0 else (), name=f"optimizer{i}")
            for i, one in enumerate(optimizers)
        ]

    def wrap(self, model, **options):
        if self.run.is_sharded:
            shard(model, self._inner)
            if self.run.ftkit:
                ftkit.replicate(self.manager, model)
            model.no_sync = partial(no_sync, model)
            return model
        if self.run.ftkit:
            return DistributedDataParallel(self.manager, model, **options)
        return torch.nn.parallel.DistributedDataParallel(model, **options) if self.run.size > 1 else model

    @property
    def rank(self):
        if self.run.ftkit and self.run.is_sharded:
            return self.manager.participating_rank() * dist.get_world_size() + dist.get_rank()
        return self.manager.data_parallel_rank() if self.run.ftkit else self.run.index

    @property
    def mesh(self):
        """The argument that names the ranks of a sharded group for ftkit's loader and `all_gather`."""
        return {"mesh": init_device_mesh("cpu", (dist.get_world_size(),))} if self.run.is_sharded else {}

    @property
    def committed(self):
        return not self.run.ftkit or self.optimizers[-1].committed

    def batch(self, number, rank):
        rows = torch.arange(number * BATCH, (number + 1) * BATCH).chunk(self.run.size)[rank] % len(X)
        return X[rows], Y[rows]

    def begin(self):
        """Drop the gradients, and return the number of the step that begins."""
        for optimizer in self.optimizers:
            optimizer.zero_grad()
        if self.run.ftkit:
            self.number = self.manager.current_step()
        self.run.reached("before_forward", self.number)
        self.run.watch_backward(self.module, self.number)
        return self.number

    def __iter__(self):
        return self.over(self.batch)

    def over(self, load):
        """Begin each step, and yield what `load` returns for the step's number and a rank."""
        if self.run.is_planned:
            for batch in self.planned(load):
                self.begin()
                yield batch
        else:
            while self.number < STEPS:
                yield load(self.begin(), self.rank)

    def planned(self, load):
        """Yield the same batches from a prepared loader, which `planned_batch` needs."""
        places = [*product(range(STEPS), range(self.run.size))]
        loader = ftkit.prepare(self.manager, DataLoader(places, collate_fn=lambda found: load(*found[0])))
        for _ in self.manager.epochs(1):
            yield from loader
        self.number = self.manager.current_step()

    def step(self, scaler=None, **options):
        for i, optimizer in enumerate(self.optimizers):
            if i == len(self.optimizers) - 1:
                self.run.reached("between_optimizers", self.number)
            scaler.step(optimizer) if scaler else optimizer.step(**options)
        if self.committed:
            self.run.reached("after_step", self.number)
        for scheduler in () if self.run.ftkit else self.schedulers:
            scheduler.step()
        self.number = self.manager.current_step() if self.run.ftkit else self.number + 1

    def mean(self, value):
        """Average a number over the ranks."""
        if self.run.ftkit:
            return self.manager.average_metrics({"value": value}, by_all_ranks=True)["value"]
        total = torch.tensor(float(value))
        dist.all_reduce(total)
        return total.item() / self.run.size

    def mean_over(self, batch, number_of):
        """Average a number over the batches of all ranks, before their passes."""
        if not self.run.is_planned:
            return self.mean(number_of(*batch))
        total = ftkit.PlannedSum(self.manager)
        for part in ftkit.parts(batch):
            total.add(number_of(*part))
        return total.total() / self.run.size

    def scaler(self, **options):
        if self.run.ftkit:
            return ftkit.GradScaler(self.manager, "cpu", **options)
        return torch.amp.GradScaler("cpu", **options)

    def train(self):
        for batch in self:
            for x, y in ftkit.parts(batch):
                mse(self.model(x), y).backward()
            self.step()
        return self.finish()

    def finish(self):
        if self.run.ftkit:
            self.manager.shutdown()
        return tensors_of(self.module) | {"steps": self.number}


class Notes(dict):
    """Values of the script that all replicas share."""

    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)
