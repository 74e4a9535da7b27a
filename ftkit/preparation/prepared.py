"""Prepare the model, the optimizer and the data of a script that keeps its own training loop.

Fabric and Accelerate wrap these objects for a fixed number of processes. This module prepares them for
replicas that join and leave: a joining replica receives their state and the position in the loop. The module
works with both frameworks, and `preparation/prepare.py` uses it for scripts without a framework.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import count, islice, takewhile
from typing import Any, cast

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from ftkit import migrations
from ftkit.algorithms.amp import GradScaler
from ftkit.algorithms.hsdp import replicate
from ftkit.algorithms.optimizer import Optimizer
from ftkit.algorithms.replica import Replica
from ftkit.data.batches import Batches, real_loader
from ftkit.data.counting import announce
from ftkit.data.discovery.read_ahead import ReadAhead
from ftkit.data.proxy import LoaderProxy, inner_loader, length_of
from ftkit.data.sources.sharding import unsharded
from ftkit.data.stateful import redirect_state
from ftkit.errors import ConfigError, JobMismatch, Overtaken
from ftkit.loop.iterations import part_of
from ftkit.manager import Manager, adapter_interface, loops_of, passes_of, refusals_of, state_of
from ftkit.preparation.attributes import ModelAttributes
from ftkit.preparation.parts.running import Parts, expect_parts
from ftkit.preparation.parts.traces import Traces
from ftkit.preparation.schedule_length import check_schedules
from ftkit.preparation.torch_inside import device_of
from ftkit.preparation.unprepared import OptimizerCheck
from ftkit.preparation.unread import UnreadLoaders
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.optimizer_state import is_zero

_NO_LENGTH = (
    "replicas are absent, so this epoch takes more steps than planned. The loader has no length, so ftkit "
    "cannot end the epoch earlier. If a scheduler steps with each batch, limit the loop with "
    "manager.steps(n), or make the schedule constant after its end"
)
_NESTED = (
    "the script has begun another iteration over a prepared loader inside its training loop, which has ended "
    "the epoch. To look at a batch there, call next(iter(loader)) under torch.no_grad()"
)
SPANNING_STEP = (
    "a step that spans the end of the data loop cannot be repeated. To avoid restarts, also step inside the "
    "loop if `loader.is_at_end` (docs/planned-batch.md#accumulation-at-the-end-of-an-epoch)"
)
_OTHER_EPOCH = (
    "the script trains on a loader that it has prepared after the job began, but not in this epoch, so a "
    "restarted replica would not have it. Prepare the loader before the loop, or in each epoch of epochs()"
)


def is_sharded(module: nn.Module) -> bool:
    """Return whether the script or its framework has sharded this module."""
    if any(isinstance(part, FSDPModule) for part in module.modules()):
        return True  # after a forward pass, the parameters themselves are unsharded
    return any(isinstance(parameter, DTensor) for parameter in module.parameters())


def replicate_model(manager: Manager, module: nn.Module, **ddp_options: Any) -> Replica:
    """Average a model's gradients over all ranks of all replicas, whether or not the model is sharded."""
    if not is_sharded(module):
        adapter_interface(manager).replicate_ranks()
    return replicate(manager, module, **ddp_options)


def check_ranks(manager: Manager, saved: Mapping[str, Any]) -> None:
    """Raise `JobMismatch` if the state `saved` comes from a live peer with another number of ranks.

    Accelerate and the Trainer derive their schedules and loss scales from one size for all replicas.
    """
    own = manager.settings.group_world_size
    if state_of(manager).edits is None and saved.get("ranks", own) != own:
        raise JobMismatch(
            f"this replica has {own} rank(s), but its peers have {saved['ranks']}. With Accelerate and the "
            "Trainer, start all replicas with the same number of ranks"
        )


def planned_place(manager: Manager, tensor_parallel: int = 1) -> tuple[int, int]:
    """Return `(rank, world_size)` as if the job had exactly its planned number of replicas.

    Each `tensor_parallel` consecutive ranks count as one, because they read the same batches.
    """
    world_size = manager.planned_world_size
    return place_of(manager)[0] % world_size // tensor_parallel, world_size // tensor_parallel


def place_of(manager: Manager) -> tuple[int, int]:
    """Return this process's rank in the whole job, and the world size.

    Both are estimates until this replica has joined the job. The world size is then based on
    `expected_replicas`. The rank is based on the number at the end of the replica's name, such as 2 in
    `replica-2`.
    """
    if manager.quorum_id:
        replica = adapter_interface(manager).participating_rank()
        number = len(manager.members())
    else:
        digits = re.search(r"[-_](\d+)$", manager.replica_id)
        replica = int(digits[1]) if digits else 0
        number = manager.planned_replicas()
    ranks = manager.settings.group_world_size
    return replica * ranks + manager.settings.group_rank, number * ranks


def place_to_save(manager: Manager) -> int:
    """Return the rank that this process uses when saving a checkpoint. Only rank 0 writes the files.

    This is normally the rank in the whole job. But if a replica has just died, it may have held rank 0. The
    first process of every surviving replica then gets rank 0, so that the checkpoint is still written.
    """
    is_certain = manager.errored() is None or not manager.is_participating()
    return place_of(manager)[0] if is_certain else manager.settings.group_rank


class Prepared:
    """Holds the `Manager` and the models, optimizers and loaders of a script that has its own loop.

    Args:
        manager: the manager of a plain script. For Fabric and Accelerate, one is created from `settings`.
        tensor_parallel: the number of consecutive ranks that read the same batches.
        settings: the arguments of `ftkit.Manager`, such as `min_replicas`, `job`, `etcd` and `replica_id`.
    """

    def __init__(self, manager: Manager | None = None, *, tensor_parallel: int = 1, **settings: Any) -> None:
        self.manager = manager or Manager(**settings)
        self.tensor_parallel = tensor_parallel
        self._loops = loops_of(self.manager)
        if manager is None:
            passes_of(self.manager).note_framework()
            passes_of(self.manager).note_loop()
        self._replicas: dict[nn.Module, Replica] = {}
        self._numbers: defaultdict[str, Iterator[int]] = defaultdict(count)
        """For each kind of object, the numbers that distinguish their names in the state."""
        self._loaders: list[PreparedLoader] = []
        self._places: list[Any] = []
        """The data positions from a loaded checkpoint, one for each loader.

        A script may load the checkpoint before it prepares its loaders. Each loader then takes its position
        from here.
        """
        self.backed_up: list[Any] = []
        """The objects to back up when a script steps several optimizers on each batch.

        If one update is committed and another fails, these objects are restored before the batch is repeated.
        """
        runtime = adapter_interface(self.manager)
        self._loops.iterations.cover(runtime, lambda: self.backed_up)
        self._loops.on_epoch.append(OptimizerCheck(self.manager).end_epoch)
        self.has_trained = False
        """Whether this process has committed a step on the batches of any loader."""
        self.is_dealing = False
        """Whether the script's latest batch was for training.

        Training batches are divided among the ranks. In evaluation, every rank reads all batches.
        """
        self.needs_equal_ranks = False
        self.spans_epochs: bool | None = None
        """Whether a whole epoch has left a step open, as it would under DDP. It is None before the first."""
        self._attributes = ModelAttributes(lambda: self.backed_up)
        runtime.add_feature(self._attributes)
        # Stored checkpoints name this part after the epoch, which it no longer holds.
        self.manager.register_state_dict_fn("epoch", self._load_epoch, self._save_epoch)
        self.read_ahead = ReadAhead(passes_of(self.manager))
        runtime.add_feature(self.read_ahead)
        self.unread = UnreadLoaders(passes_of(self.manager), refusals_of(self.manager).add)
        runtime.add_feature(self.unread)

    def _save_epoch(self) -> dict[str, Any]:
        return migrations.PREPARED.stamp(
            {
                "ranks": self.manager.settings.group_world_size,
                "attributes": self._attributes.save(),
                "spans_epochs": self.spans_epochs,
            }
        )

    def _load_epoch(self, state: Any) -> None:
        state = migrations.PREPARED.read(state)
        if self.needs_equal_ranks:
            check_ranks(self.manager, state)
        self.spans_epochs = state.get("spans_epochs")
        self._attributes.receive(state["attributes"])
        self._loops.load_entries(state)

    # -- called by the framework -----------------------------------------------------------------------

    def model(self, module: nn.Module, **ddp_options: Any) -> Replica | None:
        """Set up a module so that its gradients are averaged across the replicas.

        Its weights are also sent to replicas that join later. Returns None for a module without trainable
        parameters.
        """
        if module in self._replicas or not any(p.requires_grad for p in module.parameters()):
            return self._replicas.get(module)
        name = f"model{len(self._replicas)}"
        self._replicas[module] = replicate_model(self.manager, module, **ddp_options)
        self.manager.register_state_dict_fn(name, cast(Any, module.load_state_dict), module.state_dict)
        self.backed_up.append(module)
        return self._replicas[module]

    def optimizer(self, optimizer: torch.optim.Optimizer) -> Optimizer:
        """Wrap an optimizer so that `step()` changes the weights only if the replicas commit the step.

        The optimizer's state is also sent to replicas that join later.
        """
        name = f"optimizer{next(self._numbers['optimizer'])}"
        prepared = Optimizer(self.manager, optimizer, name=name)
        self.manager.register_state_dict_fn(name, *part_of(optimizer if is_zero(optimizer) else prepared))
        self.backed_up.append(optimizer)
        return prepared

    def schedule(self, schedule: Any) -> None:
        """Register an LR scheduler, so that a replica that joins receives the scheduler's state.

        If a training step fails, any `scheduler.step()` that follows the failed step is undone.
        """
        name = f"schedule{next(self._numbers['schedule'])}"
        self._loops.small.add(schedule)
        self.backed_up.append(schedule)
        self.manager.register_state_dict_fn(name, schedule.load_state_dict, schedule.state_dict)

    def loader(self, loader: Any, kind: type[PreparedLoader] | None = None, **more: Any) -> PreparedLoader:
        """Wrap a data loader so that its training batches are divided among the replicas.

        A loader that is prepared within an epoch serves for training in that epoch only.
        """
        number = next(self._numbers["data"])
        found = (kind or PreparedLoader)(self, loader, f"data{number}", **more)
        if not adapter_interface(self.manager).joined:
            self._loaders.append(found)
            if number < len(self._places):
                found.batches.load_state_dict(self._places[number])
        return found

    def scaler(self, scaler: torch.amp.GradScaler) -> GradScaler:
        """Return a copy of a gradient scaler whose scale changes only with committed steps."""
        names = (f"grad_scaler{number or ''}" for number in count())
        name = next(name for name in names if name not in state_of(self.manager).names)
        found = GradScaler(self.manager, device_of(scaler), name=name, enabled=scaler.is_enabled())
        found.load_state_dict(scaler.state_dict())
        self.backed_up.append(found)
        return found

    def no_sync(self, module: nn.Module) -> AbstractContextManager[None]:
        """Return a context in which backward passes accumulate gradients without averaging them."""
        replica = self._replicas.get(module)
        return nullcontext() if replica is None else replica.no_sync()

    # -- the script's loop -----------------------------------------------------------------------------

    def epochs(self, number: int) -> Iterator[int]:
        """Join the job and yield the epoch numbers below `number`, starting with the job's current epoch."""
        self.manager.__enter__()
        with suppress(Overtaken):  # the peers are in a later loop of the script
            yield from self._loops.epochs(number)

    def is_training(self) -> bool:
        """Return whether the script is training: gradients are enabled and a model is in training mode."""
        return torch.is_grad_enabled() and self.has_model_in_training()

    def has_model_in_training(self) -> bool:
        """Return True if any prepared trainable model is in training mode, or if none is prepared yet."""
        return any(module.training for module in self._replicas or [nn.Identity()])

    # -- a checkpoint ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the job's step, the epoch, and the position of each data loader, for a checkpoint."""
        data = [loader.batches.state_dict() for loader in self._loaders]
        return migrations.PREPARED_POSITION.stamp(
            {"manager": self.manager.state_dict(), "data": data} | self._loops.position_for_framework()
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a checkpoint; call this before the first step."""
        state = migrations.PREPARED_POSITION.read(state)
        self.manager.load_state_dict(state["manager"])
        self._loops.move_to(state)
        self._places = state["data"]
        for loader, place in zip(self._loaders, self._places, strict=False):
            loader.batches.load_state_dict(place)


class _TrainingBatches:
    """A prepared loader's `BatchSource`. It yields each batch in a list, because a batch may be None."""

    repeats_steps = False

    def __init__(self, prepared: Prepared, batches: Batches, name: str, features: list[Feature]) -> None:
        """`features` is empty unless the loader is new in this epoch, and they are not in the step yet."""
        self._prepared = prepared
        self._batches = batches
        self._name = name
        self._features = features
        self._loops = loops_of(prepared.manager)
        self._epoch = self._loops.script.epoch if self._loops.script.is_in_epoch else None
        self._planned = passes_of(prepared.manager).planned
        self._traces = Traces(prepared.manager) if self._planned.may_take_over else None
        """Undoes the extra parts. Without any, the script gets a batch, and need not call `ftkit.parts`."""
        self.move: Callable[..., Any] | None = None
        self._length: int | None = None
        self._measured_in = -1
        """The epoch for which `_length` is the planned length. A sampler may be slow to compute it."""

    @property
    def name(self) -> str:
        return self._loops.epoch_loaders.name_of(self._batches) if self._features else self._name

    def share_done(self, _epoch: int) -> float:
        return self._batches.index / self._length if self._length else 0.0

    def has_ended(self, _epoch: int) -> bool:
        return self._batches.is_at_end

    def example(self) -> list[Any] | None:
        self._prepared.unread.note_example()
        announce((length_of(self._batches) or 1) - 1)
        return [*islice(self._batches.look(), 1)] or None

    def draw(self, _epoch: int | None) -> list[Any] | None:
        if self._features and self._epoch != self._loops.script.epoch:
            raise ConfigError(_OTHER_EPOCH)
        if self._features:  # The loader's own name counts only the loaders of this process.
            self._batches.name_seeds(f"{self._epoch}/{self.name}")
        self._loops.epoch_loaders.attach(self._features)
        self._prepared.is_dealing = True
        if (drawn := self._batches.draw()) is None:
            return None
        announce(drawn.draw.start.index)
        self._check_length()
        if self._traces is None or not self._planned.may_lack:
            expect_parts(self._open_plain)
            return [drawn.batch]
        self._traces.note_draw()
        return [Parts(self._prepared.manager, drawn, self._traces, self.move)]

    def _open_plain(self) -> AbstractContextManager[None]:
        return passes_of(self._prepared.manager).plain_part()

    def _check_length(self) -> None:
        loops = self._loops
        batches = self._batches
        if not batches.index or self._measured_in != loops.script.epoch:
            self._length, self._measured_in = length_of(batches), loops.script.epoch
        in_epochs = loops.script.counts_only_epochs
        self._prepared.read_ahead.note_draw(self._name, ends=in_epochs and self._length is not None)
        if in_epochs and not self._length and loops.small.schedules() and self._lacks_replicas():
            loops.warn(_NO_LENGTH)

    def _lacks_replicas(self) -> bool:
        manager = self._prepared.manager
        is_short = len(adapter_interface(manager).step_members()) < manager.planned_replicas()
        return manager.iteration_counts() and is_short and self._planned.shrinks


class PreparedLoader(LoaderProxy):
    """Wraps a script's data loader.

    During training, it yields only this rank's share of the batches. During evaluation, it yields all
    batches.
    """

    _is_plain = False

    def __init__(
        self, prepared: Prepared, loader: Any, name: str, splits: Any = None, divided: bool | None = None
    ) -> None:
        """Wrap a loader. `splits` and `divided` have the same meaning as in `Batches`."""
        self._prepared = prepared
        self._loops = loops = loops_of(prepared.manager)
        runtime = adapter_interface(prepared.manager)
        with loops.epoch_loaders.collecting(has_joined=runtime.joined) as features:
            self._batches = Batches(
                prepared.manager,
                loader,
                lambda _: None,
                name=name,
                splits=splits,
                divided=divided,
                restarts=True,
                tensor_parallel=prepared.tensor_parallel,
                is_plain=self._is_plain,
                sets_epoch=lambda: not (self._is_plain and loops.script.is_in_epoch),
                registers=not runtime.joined,
            )
            self._source = _TrainingBatches(prepared, self._batches, name, features)
            prepared.manager.on_commit(self._note_commit)
            prepared.manager.on_vote(self._check_schedules)
            prepared.manager.on_abort(self._note_abort)
        self._loader = real_loader(self._batches)
        redirect_state(loader, self._batches, runtime.in_state_callback)
        self._num_yielded = 0
        self._num_iterations = self._cut_iteration = 0
        """How many training iterations have begun, and the latest one whose epoch another one has ended."""
        self._looked_in: int | None = None
        """The attempt at a step in which an iteration outside of ftkit's loops has drawn its first batch."""
        self._is_open = self._was_left = False
        """Whether a training loop over this loader is running, and whether the script has left it early."""
        self._left_open_in: int | None = None
        """The epoch in which a training loop has ended after a backward pass of the running step."""
        self._has_trained = self._has_ever_evaluated = False
        self._has_evaluated = False
        """Whether the latest pass yielded all batches, or is doing so."""
        self._read_whole: tuple[int, list[Any] | None] | None = None
        """The number of all batches if the script has seen it, and the schedulers that it may have sized."""
        passes_of(prepared.manager).note_loop()
        self._is_of_epoch = runtime.joined
        if not self._is_of_epoch:
            loops.on_epoch.append(self._end_epoch)
            runtime.declare_position(name)
            dataset = getattr(self._loader, "dataset", None)
            prepared.unread.add(name, self._is_used, dataset, is_for_training=self._is_plain)

    def move_parts_with(self, move: Callable[..., Any]) -> None:
        """Name the framework's function that moves a batch to a device, for the items of `planned_batch`."""
        self._source.move = move

    def _is_used(self) -> bool:
        """Return whether the script has done more with this loader than to look at one batch."""
        if not self._num_iterations:  # The job may have trained on it before this process started.
            return self._has_ever_evaluated or self._batches.data_epoch > 0 or self._batches.num_untrained > 0
        return self._has_ever_evaluated or self._batches.index > 0 or self._num_iterations > 1

    @property
    def batches(self) -> Batches:
        """The `Batches` object that yields this rank's training batches."""
        return self._batches

    @property
    def num_skipped(self) -> int:
        """How many batches the job has skipped for good."""
        return self._batches.num_skipped

    def note_whole_length(self, length: int, schedulers: list[Any] | None) -> None:
        """Record that the script may have sized these schedulers, or any, by the number of all batches."""
        self._read_whole = length, schedulers

    def _check_schedules(self) -> None:
        if self._read_whole is not None and self._has_trained and self._batches.index:
            whole, schedulers = self._read_whole
            self._read_whole = None
            schedulers = schedulers or self._loops.small.schedules()
            check_schedules(self._prepared.manager, schedulers, whole, length_of(self._batches) or whole)

    def _note_commit(self) -> None:
        self._left_open_in = None
        if self._is_open and not self._has_trained:
            self._has_trained = self._prepared.has_trained = True
            if self._is_of_epoch:
                self._prepared.unread.stop()
        if self._is_open and self._batches.has_committed_end:
            self._loops.script.commit_last_batch(self._source.name)

    def _note_abort(self) -> None:
        """Handle a failed step that began in a data loop which has ended, and so cannot yield its batches.

        The code since then may have discarded their gradients, or changed the loss. Only a job that has
        chosen the shrinking batch moves them to the next epoch.
        """
        epoch = self._left_open_in
        self._left_open_in = None
        script = self._loops.script
        if epoch is None or not script.is_in_epoch or (self._is_open and epoch == script.epoch):
            return
        planned = passes_of(self._prepared.manager).planned
        if planned.is_on:
            self._loops.abandon_after_error(SPANNING_STEP)
        if not self._is_open:
            self._batches.carry_over()

    def _end_epoch(self) -> None:
        if self._was_left:
            self._batches.skip_rest()
        self._was_left = self._has_evaluated = False

    @property
    def is_at_end(self) -> bool:
        """Whether the current training loop has drawn its last batch from this loader.

        A script that accumulates gradients reads this on all replicas, to step after an epoch's last batch.
        """
        return self._prepared.is_training() and self._loops.is_at_end(self._source)

    def __len__(self) -> int:
        """Return the length under DDP, whatever the model's mode.

        Each rank evaluates on all batches, and the script divides its sums by this length. It is therefore
        the number of all batches from such a pass to the end of the epoch, and for a validation loader.
        """
        is_for_validation = self._prepared.has_trained and not (self._has_trained or self._is_open)
        if (
            self._batches.has_shares
            or self._prepared.is_training()
            or not (self._has_evaluated or is_for_validation)
        ):
            return len(self._batches)
        with unsharded(inner_loader(self._loader)):
            length = len(inner_loader(self._loader))
        if not self._has_trained:
            self.note_whole_length(length, None)
        return length

    def begin_evaluation(self) -> tuple[Any, Callable[..., Any] | None]:
        """Record an evaluation. Return torch's loader if it has all data, and how to move a batch."""
        self._prepared.is_dealing = False
        self._has_evaluated = self._has_ever_evaluated = True
        return None if self._batches.has_shares else inner_loader(self._loader), self._source.move

    def _evaluate(self) -> Iterator[Any]:
        self._prepared.is_dealing = False
        self._has_evaluated = True
        try:
            for batch in self._batches.evaluate():
                adapter_interface(self._prepared.manager).before_validation_batch()
                yield batch
                self._has_ever_evaluated = True
        except GeneratorExit:  # The script has only looked at some batches.
            self._has_evaluated = False
            raise

    def __iter__(self) -> Iterator[Any]:
        """Yield the batches of one epoch.

        During training, fetching a batch begins a training step. If that step fails, its batches are handed
        out again.
        """
        if not self._prepared.is_training():
            yield from self._evaluate()
            return
        self._has_evaluated = False
        loops = self._loops
        script = self._loops.script
        if not self._prepared.read_ahead.admits_thread() and script.is_running:
            yield from self._batches.look()  # An error here would leave the training thread waiting.
            return
        number = self._begin_iteration()
        passes = passes_of(self._prepared.manager)  # At exit, Python clears the module's names first.
        runtime = adapter_interface(self._prepared.manager)
        try:
            found = loops.next_batch(self._source)
            self._looked_in = None if script.is_running or not found else passes.step
            while found:
                self._num_yielded += 1
                yield found.pop()
                if number == self._cut_iteration:
                    raise ConfigError(_NESTED)
                self._is_open = True
                self._was_left = False
                self._prepared.read_ahead.admits_thread()
                found = loops.next_batch(self._source)
            self._batches.end_loop()
            if script.has_yet_to_pass(name := self._source.name):
                yield from takewhile(lambda _: script.has_yet_to_pass(name), self._batches.look())
        except GeneratorExit:
            # A script may keep the iterator of a peek for a long time.
            if number == self._num_iterations and found is not None:
                self._was_left = True
                loops.break_out()
            raise
        finally:
            self._is_open &= number != self._num_iterations
            if passes.num_begun and runtime.in_step and script.is_in_epoch:
                self._left_open_in = script.epoch

    def _begin_iteration(self) -> int:
        """Put back the batches that the script has only looked at, and return the new iteration's number."""
        if (
            self._loops.script.is_running
            and adapter_interface(self._prepared.manager).in_step
            and self._looked_in == passes_of(self._prepared.manager).step
        ):
            self._batches.put_back()
            self._loops.forget_peek()
        self._looked_in = None
        self._prepared.manager.finish_step()
        epoch = None if self._batches.has_committed_end else self._batches.data_epoch
        iter(self._batches)
        if self._batches.data_epoch != epoch:
            self._cut_iteration = self._num_iterations
        if self._num_iterations:
            self._prepared.read_ahead.note_peek()
        self._is_open = True
        self._was_left = False
        self._num_iterations += 1
        return self._num_iterations
