"""Remember the state at the start of code that a receiver runs again, such as the tail of an epoch.

A checkpoint or a heal in that code carries the remembered state, so the code has one effect on the receiver.
The script's own objects are never changed.

Copying the whole state in each epoch would be too costly. The largest tensors are therefore only watched,
until the code has once changed them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from typing import Any

import torch

from ftkit.errors import FtkitError
from ftkit.runtime.state.digest import has_same_bits, plain_tensors, sketch
from ftkit.runtime.state.tree import memory_of, tensors_in
from transport.state.subclasses import clone

MOST_BYTES = 2**30
"""How many bytes of tensors are copied to host memory, smallest first, before any is known to change."""
MOST_TRAINED_BYTES = 2**24
"""The same limit for the trained models and their optimizers, which normally change only in a step."""

_TOO_LARGE = (
    "the script has changed large tensors at the end of this epoch, of which ftkit has no earlier copy, so "
    "the state cannot be saved or sent until the epoch has ended"
)


class Rewind:
    """The state of one rank at the start of the running tail or validation."""

    def __init__(
        self, save: Callable[[], dict[str, object]], trained: Callable[[], Iterable[torch.Tensor]]
    ) -> None:
        """`save` returns the parts of the state that the script may change."""
        self._save = save
        self._trained = trained
        self._changing: set[object] = set()
        """The places of the large tensors that earlier tails have changed."""
        self.clear()

    def clear(self) -> None:
        """Forget the remembered state."""
        self._parts: dict[str, object] = {}
        self._copies: dict[object, tuple[torch.Tensor, torch.Tensor]] = {}
        """Each copied tensor by its place, with the copy. Holding it keeps that place from being reused."""
        self._sketches: dict[object, tuple[torch.Tensor, torch.Tensor]] = {}
        self._is_repeated: Callable[[], bool] = bool
        self._error: Exception | None = None
        self.is_interrupted = False
        """Whether this replica saves during a validation, or has done so since the mark."""

    def is_repeated(self) -> bool:
        """Return whether a replica that received the state now would continue from the mark."""
        return self._is_repeated()

    def mark(self, is_repeated: Callable[[], bool]) -> None:
        """Remember the current state. All ranks of the group must call this method (invariant H5)."""
        self.clear()
        self._is_repeated = is_repeated
        try:
            self._parts = _copy(self._save(), _alias)
        except Exception as error:  # As in a heal or a checkpoint, a failing callback does not stop training.
            self._error = error
            return
        trained = set(map(memory_of, plain_tensors(self._trained())))
        tensors = {memory_of(tensor): tensor for tensor in plain_tensors(tensors_in(self._parts))}
        room = {False: MOST_BYTES, True: MOST_TRAINED_BYTES}
        for place, tensor in sorted(tensors.items(), key=lambda item: item[1].nbytes):
            room[place in trained] -= tensor.nbytes
            if room[place in trained] >= 0 or place in self._changing:
                self._copies[place] = tensor, tensor.to("cpu", copy=True)
            else:
                self._sketches[place] = tensor, sketch(tensor)

    def end(self) -> None:
        """Learn which large tensors the code has changed, and forget the remembered state."""
        self._changing |= self.lost()
        self.clear()

    def lost(self) -> set[object]:
        """Return the places of the tensors that have changed since the mark, and have no copy."""
        return {place for place, (tensor, old) in self._sketches.items() if not sketch(tensor).equal(old)}

    def applied(self, state: Any) -> Any:
        """Return what a receiver needs in place of the live `state`. Unchanged tensors are not copied."""
        if not self.is_repeated():
            return state
        if self._error is not None:
            raise FtkitError(f"could not copy the state at the start of this code: {self._error!r}")
        if self.lost():
            raise FtkitError(_TOO_LARGE)
        before = _copy(self._parts, self._before)
        return {name: before.get(name, part) for name, part in state.items()}

    def _before(self, tensor: torch.Tensor) -> torch.Tensor:
        inner = [*plain_tensors([tensor])]
        copies = [self._copies.get(memory_of(one), (one, one))[1] for one in inner]
        if all(old is one or has_same_bits(old, one) for old, one in zip(copies, inner, strict=True)):
            return tensor
        if type(tensor) is torch.Tensor:  # The GPU may have no room for a large one.
            return copies[0] if tensor.nbytes > 2**20 else copies[0].to(tensor.device)
        found = clone(tensor)
        for one, old in zip(plain_tensors([found]), copies, strict=True):
            one.copy_(old)
        return found


def _alias(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor that keeps this memory if the script assigns `.data`. A sparse one is copied."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        return tensor
    is_dense = tensor.layout is torch.strided and not tensor.is_quantized
    return tensor.detach() if is_dense else tensor.detach().clone()


def _copy(state: dict[str, object], replace: Callable[[torch.Tensor], torch.Tensor]) -> dict[str, Any]:
    return copy.deepcopy(state, {id(tensor): replace(tensor) for tensor in tensors_in(state)})
