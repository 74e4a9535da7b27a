"""Run the batches of all planned ranks on the ranks that are present; see the setting `planned_batch`.

Each rank has one *own* batch of a draw, and may have *extra* ones for absent ranks. It runs the extra batches
first, without averaging, and undoes what they do to the model. Its own batch comes last and averages, so the
first rank's buffers follow the first batch, as under DDP.

In a job's first step, a rank without an extra batch runs a *trial*: a copy of its own batch, as an extra part
that adds zeros to the gradients. What would fail during an absence then fails at the start.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from contextvars import ContextVar
from functools import partial
from itertools import compress
from typing import Any, TypeVar, overload
from weakref import WeakMethod

import torch
from torch.utils.data import DataLoader

from ftkit.algorithms.torch_inside import muted, outside_compiler
from ftkit.data.drawn import Drawn, LoadedPart
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, holds_shards, loader_interface, passes_of, wrapper_interface
from ftkit.preparation.evaluation.own_loop import evaluate, is_loader
from ftkit.preparation.parts.origins import Origins
from ftkit.preparation.parts.traces import Traces
from ftkit.preparation.parts.variables import Variables
from ftkit.preparation.parts.watch import PartWatch, marks_of
from ftkit.preparation.torch_inside import map_instances
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.seeds import restored, seed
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

Opener = Callable[[], AbstractContextManager[None]]
_opener: ContextVar[WeakMethod[Opener] | None] = ContextVar("opener", default=None)


def expect_parts(opener: Opener) -> None:
    """Let `ftkit.parts` enter this method's context for a plain batch, which does not know its job."""
    _opener.set(WeakMethod(opener))


class _NoAttribute(ConfigError, AttributeError):
    """The script has used a loader's item as a batch. Frameworks probe such an item with `hasattr`."""


class Parts:
    """Runs one rank's parts of a draw. A prepared loader yields this object, and `ftkit.parts` opens it.

    `move` is a framework's function that moves a batch to a device.
    """

    def __init__(
        self, manager: Manager, drawn: Drawn, traces: Traces, move: Callable[..., Any] | None = None
    ) -> None:
        self._manager = manager
        self._passes = passes_of(manager)
        self._drawn = drawn
        self._traces = traces
        self._move = move
        self._origins = Origins(self._passes.planned.object_to)
        self._variables = Variables(self._passes.planned)
        self._destination: tuple[torch.device, dict[str, Any]] | None = None
        self._is_thorough: bool | None = None

    def _read(self) -> Any:
        """Return the own batch to a script that uses this item as a batch, unless it has set a plan."""
        self._passes.planned.object_to(_UNOPENED)
        own = self._drawn.parts[-1]
        if not own.is_moved:
            own.batch = self._moved(own, own.loaded())
            own.is_moved = True
        return own.batch

    def __getattr__(self, name: str) -> Any:
        if not (self._passes.planned.is_default and hasattr(self._drawn.parts[-1].loaded(), name)):
            raise _NoAttribute(_UNOPENED)
        return getattr(self._read(), name)

    def __getitem__(self, key: Any) -> Any:
        return self._read()[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._read()[key] = value

    def __iter__(self) -> Iterator[Any]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def __reduce__(self) -> Any:
        return copy.copy, (self._read(),)

    def keys(self) -> Any:
        """Return the keys of the own batch, for `**item`."""
        return self._read().keys()

    def __copy__(self) -> Parts:
        """Allow a shallow copy. `deepcopy` and `torch.save` would read the batch, and call `__reduce__`."""
        copied = Parts(self._manager, self._drawn, self._traces, self._move)
        copied._destination = self._destination
        return copied

    @classmethod
    def __torch_function__(cls, run: Any, _types: object, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = map_instances(Parts, Parts._read, (args, kwargs or {}))
        return run(*args, **kwargs)

    def to(self, device: torch.device, *more: Any, **options: Any) -> Any:
        """Move each batch when it runs. Fabric and Accelerate call this method on each item of a loader."""
        if self._move is None or more:
            return self._read().to(device, *more, **options)
        self._destination = device, options
        return self

    def _moved(self, part: LoadedPart, batch: Any) -> Any:
        """Return the batch of a part on its device."""
        if self._move is None or self._destination is None:
            return batch
        device, options = self._destination
        is_tensor = isinstance(batch, torch.Tensor)
        return self._move(batch if is_tensor else copy.copy(batch), device, **options)  # Some move in place.

    def open(self) -> Generator[Any, None, None]:
        """Yield the batches to the script's own loop."""
        with closing(self.run()) as running:
            if self._passes.planned.may_lack and self._watches_thoroughly():
                yield from self._variables.watch(running)
            else:
                for _, batch in running:
                    yield batch

    def _watches_thoroughly(self) -> bool:
        """Return whether the costly checks run. All loops over one draw get the same answer."""
        if self._is_thorough is None:
            step = loader_interface(self._manager).current_step()
            self._is_thorough = self._traces.thoroughness.is_due(step, self._drawn.parts)
        return self._is_thorough

    def run(self) -> Generator[tuple[LoadedPart, Any], None, None]:
        """Yield the parts with their batches. The gradients then grow by the mean over the planned ranks."""
        planned = self._passes.planned
        planned.refuse_in_part("another `ftkit.parts`")
        loader_interface(self._manager).start_step()
        if not planned.may_lack:
            [part] = self._drawn.parts
            with restored(self._drawn.generators), ExitStack() as stack:
                yield part, self._enter(part, stack)
            return
        planned.seed.check_draws(planned.object_to)
        with planned.own_collectives():
            for replica in self._passes.replicas:
                replica.before_parts()
        try:
            parameters = self._parameters()
            with (
                restored(self._drawn.generators),
                self._passes.scaling.applying(self._drawn.draw.scale, parameters),
            ):
                yield from self._run_watched(parameters)
        except ConfigError:
            raise
        except BaseException:
            self._manager.report_error(FtkitError(_LEFT))
            raise

    def _run_watched(self, parameters: list[torch.Tensor]) -> Iterator[tuple[LoadedPart, Any]]:
        drawn = self._drawn
        lacking = [p for p in parameters if p.is_cuda and p.grad is None] if len(drawn.parts) > 1 else []
        undoing = self._traces.begin()
        is_thorough = self._watches_thoroughly()
        watched = [*parameters, *self._traces.other_parameters()] if is_thorough else parameters
        begin_watch = partial(PartWatch, watched, self._passes, is_thorough=is_thorough)
        watch = begin_watch()
        if is_thorough:
            self._traces.thoroughness.note_weights(watch.weights)
        num_backwards = []
        self._origins.begin_loop()
        for part in self._parts_to_run():
            before = self._passes.num_begun
            is_first = part is drawn.parts[0]
            is_own = part is drawn.parts[-1]
            with ExitStack() as stack:
                batch = self._enter(part, stack)
                stack.enter_context(undoing.part(is_own=is_own, counts=part.counts))
                if len(drawn.parts) > 1 and not drawn.parts[0].is_trial:  # A trial has the own batch.
                    for replica in self._passes.replicas:
                        stack.enter_context(replica.observed(partial(self._origins.note_pass, part.slot)))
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

    def _parts_to_run(self) -> Iterator[LoadedPart]:
        """Yield the parts, but go on to the own one once the step is lost and will be repeated."""
        *extra, own = self._drawn.parts
        may_skip = self._passes.planned.note_loop(is_again=bool(own.reached))
        runtime = loader_interface(self._manager)
        for part in extra:
            if part is not extra[0]:
                skips = may_skip and self._manager.errored() is not None
                # The ranks of a sharded model hear of a failure at different times, and need equal passes.
                if holds_shards(self._manager):
                    skips = b"1" in runtime.gather_in_group(b"%d" % skips)
                if skips:
                    break
            yield part
        yield own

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

    def _enter(self, part: LoadedPart, stack: ExitStack) -> Any:
        """Prepare for one part until `stack` is closed, and return its batch."""
        is_own = part is self._drawn.parts[-1]
        batch = part.batch if part.is_moved else self._lend(part, stack)
        generators = self._drawn.generators
        if not part.reached:
            seed(part.key, generators)
        for name, state in part.reached.items():
            generators[name].set(state)
        stack.callback(lambda: part.reached.update({name: one.get() for name, one in generators.items()}))
        stack.enter_context(
            self._passes.part(is_last=is_own, is_filler=part.is_filler, is_trial=part.is_trial)
        )
        return batch

    def _lend(self, part: LoadedPart, stack: ExitStack) -> Any:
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


_advance: Callable[..., Any] = outside_compiler(next)


@overload
def parts(batch: DataLoader[Any]) -> Iterator[Any]: ...
@overload
def parts(batch: T) -> Iterator[T]: ...
def parts(batch: Any) -> Iterator[Any]:
    """Yield the batches that this rank must run forward and backward for one item of a prepared loader.

    The ranks that are present then train on the batches of all planned ranks::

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

    If the script sets a plan, a rank with only one batch runs that batch twice in the job's first step, and
    the first gradient is dropped. Use `ftkit.PlannedSum` to add up numbers, because it leaves that trial out.

    With `planned_batch=False`, or during an evaluation, this function yields `batch` once.

    To divide an evaluation among the ranks, pass the loader itself, under `torch.no_grad()`. Each rank then
    gets only some of its batches, and each `PlannedSum` covers all of them after the loop. While the job
    runs, all ranks must run that loop at the same place.

    Raises:
        ConfigError: the body of the loop reads gradients, changes them other than through `backward()`,
            changes a parameter, adds to a variable, steps an optimizer, or runs a collective. A job that has
            set no plan waits for absent replicas instead. Leaving the loop early fails the step.
    """
    if is_loader(batch):
        yield from evaluate(batch)
        return
    if hasattr(type(batch), "set_postfix") and is_loader(batch.iterable):  # It is a progress bar of tqdm.
        with patched(batch, iterable=evaluate(batch.iterable)):
            yield from batch
        return
    if not isinstance(batch, Parts):
        is_training = torch.is_grad_enabled() and not torch.compiler.is_compiling()
        if is_training and (found := _opener.get()) and (opener := found()):
            with opener():
                yield batch
        else:
            yield batch
        return
    with closing(batch.open()) as running:
        while (part := _advance(running, _END)) is not _END:
            yield part
