"""Run the batches of all planned ranks on the ranks that are present; see the setting `planned_batch`.

Each rank has one *own* batch of a draw, and may have *extra* ones for absent ranks. It runs the extra batches
first, without averaging, and undoes what they do to the model. Its own batch comes last and averages, so the
first rank's buffers follow the first batch, as under DDP.

In a job's first step, a rank without an extra batch runs a *trial*: a copy of its own batch, as an extra part
that adds zeros to the gradients. What would fail during an absence then fails at the start.

The average divides by the present ranks, and should divide by the planned ones. The gradients are therefore
multiplied by `share` afterwards, and the earlier ones are divided by it beforehand. That commutes with
averaging, so `no_sync`, gradient scalers and FSDP2 need no special code, and no loss is rescaled.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, NoReturn, TypeVar

import torch

from ftkit.algorithms.torch_inside import muted, outside_compiler
from ftkit.data.part_traces import Traces
from ftkit.data.part_watch import PartWatch, marks_of
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, loader_interface, passes_of, wrapper_interface
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.seeds import Generators, restored, seed
from ftkit.runtime.step.planned import SKIPS_BACKWARD

T = TypeVar("T")

_UNOPENED = (
    "with planned_batch, an item of a prepared loader may hold several batches, so it can be read only "
    "within the loop over its parts, `for batch in ftkit.parts(item)`. Read the batch's fields in that loop, "
    "beside the forward and backward pass, or after it. To count the tokens or objects of the whole step, "
    "add them to an ftkit.PlannedSum in such a loop. To look at a batch, call next(iter(loader)) under "
    "torch.no_grad() (docs/planned-batch.md)"
)
_LEFT = "the script has left `ftkit.parts` early, through `break` or an exception"
_END = object()


class _NoAttribute(ConfigError, AttributeError):
    """The script has used a loader's item as a batch. Frameworks probe such an item with `hasattr`."""


class Unloaded(NamedTuple):
    """Stands for a batch that is loaded whenever it runs, so that memory does not grow with the plan."""

    load: Callable[[], Any]


@dataclass
class PlannedPart:
    """One planned rank's batch."""

    batch: Any
    """The batch, or `Unloaded`."""
    slot: int
    """The planned rank."""
    key: str
    """Names the random numbers of its passes."""
    is_filler: bool = False
    """Whether the planned rank has run out of lanes, so that the batch must get no gradient."""
    is_trial: bool = False
    is_moved: bool = False
    """Whether `batch` is on the device already."""
    reached: dict[str, Any] = field(default_factory=dict)
    """The generators' states after its latest pass. A GAN, for example, runs the parts twice."""

    @property
    def counts(self) -> bool:
        """Whether the job trains on this batch."""
        return not (self.is_filler or self.is_trial)

    def loaded(self) -> Any:
        """Return the batch, after loading it if this part does not hold it."""
        return self.batch.load() if type(self.batch) is Unloaded else self.batch


@dataclass(frozen=True)
class PlannedDraw:
    """One rank's parts of a draw."""

    members: list[PlannedPart]
    """The parts, of which the rank's own is the last."""
    key: str
    """Names the random numbers of the code around the parts."""
    share: float
    """The number of present ranks, over the number of planned ranks that have a real batch."""
    generators: Generators
    """The generators that each part seeds."""
    traces: Traces
    is_thorough: bool
    """Whether to run the costly checks of `PartWatch`."""


class Parts:
    """Runs one rank's parts of a draw. A prepared loader yields this object, and `ftkit.parts` opens it.

    `move` is a framework's function that moves a batch to a device.
    """

    def __init__(self, manager: Manager, draw: PlannedDraw, move: Callable[..., Any] | None = None) -> None:
        self._manager = manager
        self._passes = passes_of(manager)
        self._draw = draw
        self._move = move
        self._destination: tuple[torch.device, dict[str, Any]] | None = None

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise ConfigError(_UNOPENED)

    def __getattr__(self, name: str) -> NoReturn:
        raise _NoAttribute(_UNOPENED)

    __getitem__ = __setitem__ = __iter__ = __len__ = __reduce__ = keys = _refuse

    def __copy__(self) -> Parts:
        """Allow a shallow copy. `deepcopy` and `torch.save` would read the batch, and call `__reduce__`."""
        copied = Parts(self._manager, self._draw, self._move)
        copied._destination = self._destination
        return copied

    @classmethod
    def __torch_function__(cls, *_: object, **__: object) -> NoReturn:
        raise ConfigError(_UNOPENED)

    def to(self, device: torch.device, **options: Any) -> Parts:
        """Move each batch when it runs. Fabric and Accelerate call this method on each item of a loader."""
        if self._move is None:
            self._refuse()
        self._destination = device, options
        return self

    def _moved(self, part: PlannedPart, batch: Any) -> Any:
        """Return the batch of a part on its device."""
        if self._move is None or self._destination is None:
            return batch
        device, options = self._destination
        is_tensor = isinstance(batch, torch.Tensor)
        return self._move(batch if is_tensor else copy.copy(batch), device, **options)  # Some move in place.

    def open(self) -> Generator[Any, None, None]:
        """Yield the batches to the script's own loop."""
        if self._draw.members[0].is_trial:
            self._passes.planned.show_trial()
        with closing(self.run()) as running:
            for _, batch in running:
                yield batch

    def run(self) -> Generator[tuple[PlannedPart, Any], None, None]:
        """Yield the parts with their batches. The gradients then grow by the mean over the planned ranks."""
        planned = self._passes.planned
        planned.refuse_in_part("another `ftkit.parts`")
        loader_interface(self._manager).start_step()
        if not planned.may_lack:
            [part] = self._draw.members
            with restored(self._draw.generators), ExitStack() as stack:
                yield part, self._enter(part, stack)
            return
        planned.seed.check_draws()
        with planned.own_collectives():
            for replica in self._passes.replicas:
                replica.before_parts()
        try:
            with restored(self._draw.generators):
                yield from self._run_watched()
        except ConfigError:
            raise
        except BaseException:
            self._manager.report_error(FtkitError(_LEFT))
            raise

    def _run_watched(self) -> Iterator[tuple[PlannedPart, Any]]:
        draw = self._draw
        parameters = self._parameters()
        _scale(parameters, 1 / draw.share)
        lacking = [p for p in parameters if p.is_cuda and p.grad is None] if len(draw.members) > 1 else []
        undoing = draw.traces.begin()
        watched = [*parameters, *draw.traces.other_parameters()] if draw.is_thorough else parameters
        begin_watch = partial(PartWatch, watched, self._passes.replicas, is_thorough=draw.is_thorough)
        watch = begin_watch()
        num_backwards = []
        for part in draw.members:
            before = self._passes.num_begun
            is_first = part is draw.members[0]
            is_own = part is draw.members[-1]
            with ExitStack() as stack:
                batch = self._enter(part, stack)
                stack.enter_context(undoing.part(is_own=is_own, counts=part.counts))
                if not part.counts:
                    _mute(parameters, stack)
                with watch.running(mutes=part.is_trial, is_first=is_first):
                    yield part, batch
                if not is_own and (fresh := [p for p in lacking if p.grad is not None]):
                    _take_from_graph(fresh)  # The undoing may write to a graph's memory too.
                    lacking = [p for p in lacking if p.grad is None]
                    watch.accept_gradients()
            num_backwards.append(self._passes.num_begun - before)
            if self._manager.errored() is None:
                watch.check()
            if is_first and not is_own:
                watch = begin_watch()
        self._end_with_average(has_skipped=num_backwards[-1] < max(num_backwards))
        _scale(parameters, draw.share)

    def _end_with_average(self, *, has_skipped: bool) -> None:
        """Average the gradients unless the own part has. `has_skipped` means that it lacks a backward pass.

        A rank cannot know which passes its peers have run. If they wait in one that it has skipped, the step
        therefore fails. From then on, no part averages, and the ranks agree here on the models that need it.
        """
        planned = self._passes.planned
        runtime = wrapper_interface(self._manager)
        due = [int(replica.is_due) for replica in self._passes.replicas]
        if not (due and (planned.averages_late or has_skipped)):
            return
        if runtime.has_peers and not planned.averages_late:
            if any(due) and planned.note_skip():
                self._manager.report_error(FtkitError(SKIPS_BACKWARD))
            return
        with planned.own_collectives():
            agreed = runtime.ask(lambda votes: votes.highest(due)) if runtime.has_peers else due
            for replica in compress(self._passes.replicas, agreed or due):
                replica.average()

    def _parameters(self) -> list[torch.Tensor]:
        optimized = (p for wrapper in self._passes.updates.wrappers for p in parameters_of(wrapper.optimizer))
        wrapped = (p for replica in self._passes.replicas for p in replica.parameters)
        return [*{id(p): p for found in (optimized, wrapped) for p in found}.values()]

    def _enter(self, part: PlannedPart, stack: ExitStack) -> Any:
        """Prepare for one part until `stack` is closed, and return its batch."""
        is_own = part is self._draw.members[-1]
        batch = part.batch if part.is_moved else self._lend(part, stack)
        generators = self._draw.generators
        if not part.reached:
            seed(part.key, generators)
        for name, state in part.reached.items():
            generators[name].set(state)
        stack.callback(lambda: part.reached.update({name: one.get() for name, one in generators.items()}))
        stack.enter_context(
            self._passes.part(is_last=is_own, is_filler=part.is_filler, is_trial=part.is_trial)
        )
        return batch

    def _lend(self, part: PlannedPart, stack: ExitStack) -> Any:
        """Load and move a batch. Keep the result only if it changes, because a later loop must see that."""
        loaded = part.loaded()
        before = marks_of([*tensors_within(loaded)])
        batch = self._moved(part, loaded)
        if batch is not part.batch:
            shown = marks_of([*tensors_within(batch)])

            @stack.callback
            def keep_if_changed() -> None:
                is_spoiled = loaded is part.batch and not before.matches(marks_of([*tensors_within(loaded)]))
                if is_spoiled or not shown.matches(marks_of([*tensors_within(batch)])):
                    part.batch = batch
                    part.is_moved = True

        return batch


def _mute(parameters: Sequence[torch.Tensor], stack: ExitStack) -> None:
    """Let a part add zeros to the gradients, also of a parameter that the loss uses without the model."""
    for parameter in parameters:
        if parameter.requires_grad:
            stack.callback(parameter.register_hook(muted).remove)  # type: ignore[no-untyped-call]


def _take_from_graph(parameters: Sequence[torch.Tensor]) -> None:
    """Copy new gradients. They may be in a CUDA graph's memory, which its next run overwrites."""
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.grad = parameter.grad.clone()


@torch.no_grad()
def _scale(parameters: Sequence[torch.Tensor], factor: float) -> None:
    if factor != 1:
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(factor)


_advance: Callable[..., Any] = outside_compiler(next)


def parts(batch: T) -> Iterator[T]:
    """Yield the batches that this rank must run forward and backward for one item of a prepared loader.

    With `planned_world_size` or `planned_batch`, the ranks that are present train on the batches of all
    planned ranks::

        for batch in loader:
            optimizer.zero_grad()
            for x, y in ftkit.parts(batch):
                loss_of(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

    The body of the inner loop gets the random numbers of its batch, whichever rank runs it. This rank's own
    batch comes last, so the variables after the loop belong to that batch. ftkit undoes what the other
    batches do to the models' buffers and attributes, and to the objects in `state`. A script may loop over
    the same item again, for example once for each optimizer.

    In a job's first step, a rank with only one batch runs that batch twice, and the first gradient is
    dropped. Use `ftkit.PlannedSum` to add up numbers, because it leaves that trial out.

    Without those settings, or during an evaluation, this function yields `batch` once.

    Raises:
        ConfigError: the body of the loop changes gradients other than through `backward()`, changes a
            parameter, steps an optimizer, or runs a collective. Leaving the loop early fails the step.
    """
    if not isinstance(batch, Parts):
        yield batch
        return
    with closing(batch.open()) as running:
        while (part := _advance(running, _END)) is not _END:
            yield part
