"""Notice a script that uses gradients or changes weights within a part, other than through a backward pass.

Clipping or `zero_grad` in a part is harmless while each rank has one part, and trains another model as soon
as a rank has two. The watch does not look for such calls. It compares the tensors before and after the
script's code, so it also finds a change that the script makes by hand.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from operator import is_
from typing import Any, NamedTuple

import torch

from ftkit.algorithms.torch_inside import muted, versions
from ftkit.data.drawn import LoadedPart
from ftkit.data.torch_inside import around_backward
from ftkit.errors import ConfigError
from ftkit.preparation.torch_inside import map_instances
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.digest import sums_of
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id, uncompiled
from ftkit.runtime.step.passes import Passes

_GRADIENTS = (
    "with planned_batch, only backward() may change the gradients within a batch's forward and backward "
    "pass, but the script has changed them. Call zero_grad() before `ftkit.parts`, and clip, unscale or edit "
    "the gradients after it. In a framework, use the hook that precedes the optimizer's step"
)
_READS = (
    "with planned_batch, a parameter's `.grad` holds the sum of however many batches a rank has run so far, "
    "but the script has read it within a batch's forward and backward pass. Read the gradients after "
    "`ftkit.parts`, or in a framework's hook that precedes the optimizer's step. For the gradient of one "
    "batch, use torch.autograd.grad (docs/planned-batch.md)"
)
_WEIGHTS = (
    "with planned_batch, no parameter may change within a batch's forward and backward pass, because a rank "
    "runs more of these passes while a replica is absent. Update a moving average or a constraint after "
    "`ftkit.parts` or in a framework's hook for the end of a batch, and do not use an Embedding's max_norm"
)
_SHARED_GRAPH = (
    "with planned_batch, a rank may run several batches, but the script's backward pass for one of them has "
    "gone through a tensor of another one, or from outside of `ftkit.parts`. Compute all that needs a "
    "gradient within that loop. For example, let a GAN's generator make new fakes in the loop for its own "
    "update (docs/planned-batch.md)"
)
_FIRST_UPDATES = 3
_MOST_FIRST_STEPS = 16
"""Weights that stay as they are for longer, as with a rate of zero, must not slow down every step."""
_TO_PYTHON = re.compile(r"item|tolist|numpy|equal|allclose|__(bool|float|repr|format|array)__")
"""The functions that read a tensor's values, and return no tensor."""


class Marks(NamedTuple):
    """The identities and version counters of some tensors, and optionally the sums of their values."""

    tensors: Sequence[torch.Tensor]
    versions: list[int]
    sums: Mapping[int, object]

    def matches(self, other: Marks) -> bool:
        """Return whether no tensor was added, replaced or changed between two calls of `marks_of`."""
        return self[1:] == other[1:] and all(map(is_, self.tensors, other.tensors))


def marks_of(tensors: Sequence[torch.Tensor], *, reads: bool = False) -> Marks:
    """Mark tensors. With `reads`, a write through `.data` shows too, but the CPU waits for a GPU."""
    return Marks(tensors, versions(tensors), sums_of(Stacks(tensors)) if reads else {})


class Thoroughness:
    """Chooses the steps in which one process runs the costly checks.

    A teacher that starts equal to its student moves only after an update, and a warm-up may begin with a rate
    of zero. The first steps therefore last until the weights have changed several times.
    """

    def __init__(self) -> None:
        self._step = self._noted_in = -1
        """The latest thorough step, and the latest one whose weights were compared."""
        self._sums: dict[int, object] = {}
        self._num_steps = self._num_updates = 0
        self._has_seen_extra = False

    def is_due(self, step: int, parts: Sequence[LoadedPart]) -> bool:
        """Return whether to check a draw: at first, at each power of two, and at the first extra batch."""
        has_extra = len(parts) > 1 and not parts[0].is_trial
        if (
            (self._num_updates < _FIRST_UPDATES and self._num_steps < _MOST_FIRST_STEPS)
            or step.bit_length() != self._step.bit_length()  # An iteration may make several steps.
            or has_extra > self._has_seen_extra
            or parts[0].is_trial
        ):
            self._step = step
        self._has_seen_extra |= has_extra
        return step == self._step

    def note_weights(self, weights: Marks) -> None:
        """Count an update if a thorough step begins with other weights than the previous one."""
        if self._noted_in != self._step:
            self._noted_in = self._step
            self._num_steps += 1
            self._num_updates += any(self._sums.get(key, new) != new for key, new in weights.sums.items())
            self._sums |= weights.sums


class _Shown(torch.Tensor):
    """Stands for a gradient between the backward passes. It forwards each call, and reports a read."""

    gradient: torch.Tensor
    on_read: Callable[[], None]

    @classmethod
    @uncompiled
    def __torch_function__(cls, run: Any, _types: object, args: Any = (), kwargs: Any = None) -> Any:
        found: list[_Shown] = []

        def unwrap(shown: _Shown) -> torch.Tensor:
            found.append(shown)
            return shown.gradient

        args, kwargs = map_instances(_Shown, unwrap, (args, kwargs or {}))
        result = run(*args, **kwargs)
        if result is found[0].gradient:  # `model.to(device)` passes each gradient through such a call.
            return found[0]
        is_attribute = run.__name__ == "__get__"
        name = getattr(run.__self__ if is_attribute else run, "__name__", "")
        # The compiler looks at the private attributes of each gradient.
        is_metadata = name.startswith("_") if is_attribute else re.fullmatch(r"\w+_like|new_\w+", name)
        if not is_metadata and ([*tensors_within(result)] or _TO_PYTHON.fullmatch(name)):
            found[0].on_read()
        return result


class PartWatch:
    """Watches the parameters and their gradients during some parts. A thorough watch reads the values."""

    def __init__(self, parameters: Sequence[torch.Tensor], passes: Passes, *, is_thorough: bool) -> None:
        self._parameters = parameters
        self._passes = passes
        self._is_thorough = is_thorough
        self._mutes = False
        self._is_first = True
        frozen = [p for p in parameters if not p.requires_grad] if is_thorough else []
        self._frozen = [(p, p.dtype, marks_of([p], reads=True)) for p in frozen]
        self._trained = [p for p in parameters if p.requires_grad] if is_thorough else parameters
        self.weights = marks_of(self._trained, reads=is_thorough)
        self._gradients = self._mark_gradients()
        self._has_changed = self._has_read = False

    def _mark_gradients(self) -> Marks:
        gradients = [gradient for p in self._parameters if (gradient := p.grad) is not None]
        return marks_of(gradients, reads=self._is_thorough)

    def accept_gradients(self) -> None:
        """Compare with the present gradients from now on, because ftkit itself has replaced some."""
        self._gradients = self._mark_gradients()

    def _note_read(self) -> None:
        self._has_read |= self._passes.planned.in_part and backward_id() == OUTSIDE

    def _show_gradients(self) -> None:
        """In a thorough watch, let the script's code find a stand-in for each dense gradient."""
        for parameter in self._parameters if self._is_thorough else ():
            if type(gradient := parameter.grad) is torch.Tensor and gradient.layout is torch.strided:
                shown = gradient.detach().as_subclass(_Shown)
                shown.gradient, shown.on_read = gradient, self._note_read
                with suppress(RuntimeError):  # The script has cast or moved only the parameter.
                    parameter.grad = shown

    def _compare_gradients(self) -> None:
        for parameter in self._parameters if self._is_thorough else ():
            if isinstance(shown := parameter.grad, _Shown):
                parameter.grad = shown.gradient
        self._has_changed |= not self._gradients.matches(self._mark_gradients())

    def _backward(self, run: Callable[..., Any], outputs: Any, roots: Any, *args: Any, **kwargs: Any) -> Any:
        # Reentrant checkpointing runs one pass within another, and the compiler traces one on fake tensors.
        if backward_id() != OUTSIDE or torch.compiler.is_compiling():
            return run(outputs, roots, *args, **kwargs)
        self._compare_gradients()
        self._gradients = marks_of(())  # The backward pass may free them.
        if self._mutes and kwargs.get("accumulate_grad"):
            roots = tuple(map(muted, roots))
        try:
            with self._passes.scaling.backward_from(next(iter(outputs), None)), ExitStack() as stack:
                for replica in self._passes.replicas:  # ftkit reads and scales the gradients after this pass.
                    replica.finish_reductions(stack)
                return run(outputs, roots, *args, **kwargs)
        except RuntimeError as error:
            # In the first part, the same pass would fail in plain torch, whose message is right then.
            if self._is_first or "backward through the graph a second time" not in str(error):
                raise
            self._passes.planned.object_to(_SHARED_GRAPH)
            if not kwargs.get("accumulate_grad"):  # The script needs the result.
                raise ConfigError(_SHARED_GRAPH) from error
            return ()
        finally:
            self._gradients = self._mark_gradients()
            self._show_gradients()

    @contextmanager
    def running(self, *, mutes: bool, is_first: bool) -> Iterator[None]:
        """Watch the block, which is the script's part.

        With `mutes`, each backward pass begins with zeros. That also reaches the gradients that FSDP2 holds.
        """
        self._mutes = mutes
        self._is_first = is_first
        self._show_gradients()
        try:
            with around_backward(self._backward):
                yield
        finally:
            self._compare_gradients()

    def check(self) -> None:
        """Object if the part has used a gradient or changed a parameter."""
        planned = self._passes.planned
        if self._has_changed:
            planned.object_to(_GRADIENTS)
        # bitsandbytes casts a frozen bias in its first pass. A new watch checks the parts after the first.
        frozen = [marks for parameter, dtype, marks in self._frozen if parameter.dtype == dtype]
        for before in [self.weights, *frozen]:
            if not before.matches(marks_of(before.tensors, reads=self._is_thorough)):
                if planned.lacks_replicas:  # A repeat of the step would begin with other weights.
                    raise ConfigError(_WEIGHTS)
                planned.object_to(_WEIGHTS)
        if self._has_read:
            planned.object_to(_READS)
