"""Notice a script that changes gradients or weights within a part, other than through a backward pass.

Clipping or `zero_grad` in a part is harmless while each rank has one part, and trains another model as soon
as a rank has two. The watch does not look for such calls. It compares the tensors before and after the
script's code, so it also finds a change that the script makes by hand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from operator import is_
from typing import Any, NamedTuple

import torch

from ftkit.algorithms.torch_inside import muted, versions
from ftkit.data.torch_inside import around_backward
from ftkit.errors import ConfigError
from ftkit.runtime.state.digest import sums_of
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id
from ftkit.runtime.step.passes import Passes

_GRADIENTS = (
    "with planned_batch, only backward() may change the gradients within a batch's forward and backward "
    "pass, but the script has changed them. Call zero_grad() before `ftkit.parts`, and clip, unscale or edit "
    "the gradients after it. In a framework, use the hook that precedes the optimizer's step"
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


class Marks(NamedTuple):
    """The identities and version counters of some tensors, and optionally the sums of their values."""

    tensors: Sequence[torch.Tensor]
    versions: list[int]
    sums: object

    def matches(self, other: Marks) -> bool:
        """Return whether no tensor was added, replaced or changed between two calls of `marks_of`."""
        return self[1:] == other[1:] and all(map(is_, self.tensors, other.tensors))


def marks_of(tensors: Sequence[torch.Tensor], *, reads: bool = False) -> Marks:
    """Mark tensors. With `reads`, a write through `.data` shows too, but the CPU waits for a GPU."""
    return Marks(tensors, versions(tensors), sums_of(Stacks(tensors)) if reads else None)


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
        self._weights = marks_of(self._trained, reads=is_thorough)
        self._gradients = self._mark_gradients()
        self._has_changed = False

    def _mark_gradients(self) -> Marks:
        gradients = [gradient for p in self._parameters if (gradient := p.grad) is not None]
        return marks_of(gradients, reads=self._is_thorough)

    def accept_gradients(self) -> None:
        """Compare with the present gradients from now on, because ftkit itself has replaced some."""
        self._gradients = self._mark_gradients()

    def _compare_gradients(self) -> None:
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

    @contextmanager
    def running(self, *, mutes: bool, is_first: bool) -> Iterator[None]:
        """Watch the block, which is the script's part.

        With `mutes`, each backward pass begins with zeros. That also reaches the gradients that FSDP2 holds.
        """
        self._mutes = mutes
        self._is_first = is_first
        try:
            with around_backward(self._backward):
                yield
        finally:
            self._compare_gradients()

    def check(self) -> None:
        """Object if the part has changed a gradient or a parameter."""
        planned = self._passes.planned
        if self._has_changed:
            planned.object_to(_GRADIENTS)
        # bitsandbytes casts a frozen bias in its first pass. A new watch checks the parts after the first.
        frozen = [marks for parameter, dtype, marks in self._frozen if parameter.dtype == dtype]
        for before in [self._weights, *frozen]:
            if not before.matches(marks_of(before.tensors, reads=self._is_thorough)):
                if planned.lacks_replicas:  # A repeat of the step would begin with other weights.
                    raise ConfigError(_WEIGHTS)
                planned.object_to(_WEIGHTS)
