"""Prepare the Trainer's data loaders as DDP does, and assign their batches to the current replicas."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

from torch.utils.data import DistributedSampler

from ftkit.data.batches import Batches
from ftkit.data.drawn import Drawn
from ftkit.data.proxy import length_of, patched
from ftkit.data.sources.ranks import in_turn
from ftkit.data.sources.sharding import as_rank, has_indices
from ftkit.errors import ConfigError
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning.parts import PartRunner
from ftkit.lightning.progress import is_in_last_batch, set_num_batches
from ftkit.manager import Manager, passes_of, state_of
from ftkit.process.changes import Patch


def _length(loader: Any) -> float:
    length = length_of(loader)
    return math.inf if length is None else length


class TrainingLoaders:
    """The training loaders of one fit.

    Args:
        manager: the manager of this replica.
        trainer: the Trainer.
        splits: the Trainer's `use_distributed_sampler`.
        on_step: called before each batch is read, after its training step has begun.
    """

    def __init__(self, manager: Manager, trainer: Any, *, splits: bool, on_step: Callable[[], None]) -> None:
        self._manager = manager
        self._trainer = trainer
        self._splits = splits
        self._on_step = on_step
        self.batches: list[Batches] = []
        """ftkit's wrappers around the training loaders. Lightning reads its batches from these wrappers."""
        self._sources: list[Any] = []
        """The loaders as the script has given them."""
        self._drawn: dict[int, Drawn] = {}
        """Each loader's latest draw, by the loader's index."""
        self._lengths: list[float] = []
        """The length of each loader in batches, assuming the expected number of replicas.

        A loader without a length has the value infinity.
        """
        self._next = 0
        self._covers_ranks = False
        self.planned_batches: int | None = None
        """What `num_training_batches` would be with the expected replicas, if ftkit has changed it."""
        state_of(manager).postpone_saves_while(partial(is_in_last_batch, trainer))
        planned = passes_of(manager).planned
        if trainer.lightning_module.automatic_optimization:
            planned.declare_parts()
        self.runner = PartRunner(manager, trainer) if planned.may_take_over else None
        self.resumed: Sequence[Any] = ()
        """The saved read position of each loader, if the fit resumes from a checkpoint."""

    def begin_setup(self) -> None:
        """Prepare for Lightning to set up the training loaders.

        Lightning passes the loaders to `process` one by one. This method resets the loader index to 0.
        """
        self._next = 0
        self.planned_batches = None

    def process(self, loader: Any) -> Batches:
        """Wrap the next training loader in a proxy that yields this replica's batches."""
        number = self._next
        self._next = self._next + 1
        if number < len(self.batches):
            self._replace(number, loader)
            return self.batches[number]
        if self._manager.quorum_id:
            raise ConfigError("train_dataloader() must return the same number of loaders in every epoch")
        batches = Batches(
            self._manager,
            self._distributed(loader),
            partial(self._follow, number),
            name=f"data{number}",
            epoch_of=self._epoch,
            on_iter=self._begin_iteration,
            tensor_parallel=self._trainer.strategy.tensor_parallel,
            is_rebuilt=bool(self._trainer.reload_dataloaders_every_n_epochs),
        )
        if number < len(self.resumed):
            batches.load_state_dict(self.resumed[number])
        self.batches.append(batches)
        if number:
            for one in self.batches:
                one.fix_takers()
        self._sources.append(loader)
        self._lengths.append(_length(batches))
        return batches

    def _replace(self, number: int, loader: Any) -> None:
        batches = self.batches[number]
        if loader is not batches:  # a CombinedLoader that is returned again already holds the stand-ins
            self._sources[number] = loader
            batches.replace(self._distributed(loader))
        self._lengths[number] = _length(batches)

    def _distributed(self, loader: Any) -> Any:
        """Return the loader with the DistributedSampler that Lightning would give it under DDP."""
        splits = self._splits and has_indices(loader) and not isinstance(loader.sampler, DistributedSampler)
        return inside.as_under_ddp(self._trainer, loader, splits=splits)

    def cover_ranks(self, loader: Any, opened: ExitStack) -> None:
        """Let `limit_val_batches` cover the batches of all of DDP's ranks, until `opened` is closed."""
        trainer = self._trainer
        limit = trainer.limit_val_batches
        if isinstance(limit, int) and not self._covers_ranks and _is_divided(loader, splits=self._splits):
            self._covers_ranks = True
            size = trainer.strategy.distributed_sampler_kwargs["num_replicas"]
            opened.enter_context(patched(trainer, limit_val_batches=limit * size))

    def reload(self, epoch: float) -> None:
        """Reload the training loaders as Lightning would at the start of `epoch`.

        `epoch` is the epoch in which the peers last reloaded their loaders. Nothing happens if this replica
        has already reloaded for that epoch.
        """
        if self._trainer.reload_dataloaders_every_n_epochs and inside.loaders_epoch(self._trainer) != epoch:
            for number, loader in enumerate(inside.request_loaders(self._trainer, epoch)):
                self._replace(number, loader)

    def _begin_iteration(self) -> None:
        """Reject unsupported `CombinedLoader` modes, and disable Lightning's prefetching.

        Fetching a batch begins a training step, so a batch must not be fetched early.
        """
        if (fetcher := inside.fetcher_of(self._trainer)) is not None:
            fetcher.prefetch_batches = 0
        mode = inside.combined_mode(self._trainer)
        if mode == "max_size" and len(set(self._lengths)) > 1:
            raise ConfigError(
                'FtkitStrategy does not support CombinedLoader(mode="max_size") for loaders of different '
                'lengths: use "max_size_cycle" or "min_size"'
            )
        if mode != "min_size" and len(self._lengths) > 1 and math.inf in self._lengths:
            raise ConfigError(
                "FtkitStrategy supports a loader without a length alongside other training loaders only in "
                'CombinedLoader(mode="min_size")'
            )

    def _epoch(self) -> int:
        self._on_step()
        return int(self._trainer.current_epoch)

    def _follow(self, number: int, drawn: Drawn) -> None:
        """Tell Lightning how long the current epoch is, after loader `number` has yielded a batch.

        The length changes when replicas fail or join, because the remaining batches are split among them.
        """
        self._drawn[number] = drawn
        if self.runner is not None and number == len(self.batches) - 1:
            self.runner.begin_transfer([one for _, one in sorted(self._drawn.items())])
        if inside.combined_mode(self._trainer) == "min_size":
            if number == len(self.batches) - 1:
                known = [one.steps_left for one in self._drawn.values() if one.steps_left is not None]
                self._set_length(min(known, default=None), min(self._lengths))
        elif number == self._lengths.index(max(self._lengths)):
            self._set_length(drawn.steps_left, max(self._lengths))

    def _set_length(self, remaining: int | None, planned: float) -> None:
        trainer = self._trainer
        set_num_batches(trainer, remaining, planned)
        if planned < math.inf:
            limit = trainer.limit_train_batches
            self.planned_batches = int(min(planned, limit) if isinstance(limit, int) else planned * limit)

    def state_dict(self) -> list[Any]:
        """Return the positions of the loaders, for a checkpoint."""
        return [batches.state_dict() for batches in self.batches]

    def release(self) -> None:
        """Replace ftkit's wrappers in Lightning's `CombinedLoader` with the script's original loaders.

        The script may use the same `CombinedLoader` in another fit.
        """
        if self.planned_batches is not None:
            self._trainer.fit_loop.max_batches = self.planned_batches
        self.planned_batches = None
        combined = inside.combined_loader(self._trainer)
        if combined is not None and len(combined.flattened) == len(self._sources):
            combined.flattened = list(self._sources)


def plan_estimate(trainer: Any, opened: ExitStack) -> None:
    """Let `estimated_stepping_batches` assume the expected replicas until `opened` is closed.

    Lightning computes that number from the running epoch's length, which further replicas shorten.
    """

    def wrap(original: property) -> property:
        def estimate(asking: Any) -> Any:
            planned = trainer.strategy.loaders.planned_batches if asking is trainer else None
            with nullcontext() if planned is None else patched(trainer.fit_loop, max_batches=planned):
                return original.__get__(asking)

        return original.getter(estimate)

    name = "estimated_stepping_batches"
    owners = [base for base in type(trainer).__mro__ if name in vars(base)]
    Patch(owners[-1], name, wrap).hold(opened)


def whole(trainer: Any, loader: Any) -> Any:
    """Return an evaluation loader over all samples, even if the script gave it a `DistributedSampler`.

    Each replica's loop covers the whole dataset, so the result does not depend on which replicas are alive.
    """
    sampler = getattr(loader, "sampler", None)
    if not isinstance(sampler, DistributedSampler) or sampler.num_replicas == 1:
        return loader
    if type(sampler) is not DistributedSampler:
        return inside.with_sampler(trainer, loader, _of_all_ranks(sampler))
    sampler = copy.copy(sampler)
    sampler.num_replicas = 1
    sampler.rank = 0
    sampler.num_samples = sampler.total_size = int(_length(sampler.dataset))
    return inside.with_sampler(trainer, loader, sampler)


def _of_all_ranks(sampler: Any) -> list[Any]:
    """Return the indices that a subclass of `DistributedSampler` gives to all its ranks together."""
    shares = []
    for rank in range(sampler.num_replicas):
        with as_rank(sampler, rank, sampler.num_replicas):
            shares.append([*sampler])
    if shares[0] == shares[1] and len(shares[0]) < len(sampler.dataset):
        raise ConfigError(
            f"the {type(sampler).__name__} chooses one rank's part of the evaluation data in its "
            "constructor, but each process must evaluate all of it. Create it with num_replicas=1 and rank=0"
        )
    return [*in_turn(shares)]


def _is_divided(loader: Any, *, splits: bool) -> bool:
    """Return whether each rank would read its own part of an evaluation loader under DDP."""
    sampler = getattr(loader, "sampler", None)
    return (
        sampler.num_replicas > 1
        if isinstance(sampler, DistributedSampler)
        else splits and has_indices(loader)
    )
