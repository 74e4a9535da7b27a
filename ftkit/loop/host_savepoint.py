"""Keep a savepoint of whole models and optimizers in host memory, without their frozen weights.

A frozen parameter is large, needs no gradient, and has no optimizer state. Scripts write to some such
parameters, so these are copied all the same:

* those that could be a moving average or a target network, because the trained parameters have their shapes;
* those that have changed since an earlier savepoint, which a checksum reveals;
* those that the script unfreezes, just before their first update.

The first write to any other frozen parameter cannot be undone. `restore` warns if it meets such a write.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import ne
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakTensorKeyDictionary

from ftkit.checkpoint.share import CHUNK_BYTES, identity
from ftkit.loop.savepoint import Savepoint, overwrite
from ftkit.runtime.state.digest import checksums, plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from transport.state.boxes import Box, pieces
from transport.state.staging import wait_for_device
from transport.state.tensors import is_ordinary

logger = logging.getLogger(__name__)

_LARGE = 1 << 14
"""The number of elements from which a checksum is cheaper than a copy."""
_NOT_UNDONE = (
    "the script has written to %d frozen parameters for the first time, in an iteration that must be "
    "repeated. ftkit had no copy of them, so that write stays. From now on, it copies them too"
)


class FrozenWeights:
    """Chooses the parameters that each savepoint of a script leaves out."""

    def __init__(self) -> None:
        self._sums: Any = WeakTensorKeyDictionary()
        """The first checksum of each frozen parameter, or None if the script has changed the parameter."""

    def constant(self, parts: Sequence[object]) -> dict[Tensor, int]:
        """Return the frozen parameters that the script has never changed, with their checksums."""
        frozen = [p for p in dict.fromkeys(_frozen(parts)) if self._sums.get(p, 0) is not None]
        for parameter, now in zip(frozen, checksums(frozen), strict=True):
            if self._sums.setdefault(parameter, now) != now:
                self._sums[parameter] = None
        return {p: self._sums[p] for p in frozen if self._sums[p] is not None}

    def forget_values(self) -> None:
        """Accept the next values as unchanged, because a heal replaces the present ones."""
        for parameter in [p for p, first in self._sums.items() if first is not None]:
            del self._sums[parameter]


def _frozen(parts: Sequence[object]) -> Iterator[Tensor]:
    trained: set[Tensor] = set()
    for optimizer in (part for part in parts if isinstance(part, torch.optim.Optimizer)):
        own, state = parameters_of(optimizer), optimizer.state  # A GAN may freeze all until their turn.
        trained.update([p for p in own if p.requires_grad or state.get(p)] or own)
    shapes = Counter(p.shape for p in trained if not is_lazy(p))
    for model in (part for part in parts if isinstance(part, nn.Module)):
        frozen = [p for p in model.parameters() if not (p.requires_grad or p in trained or is_lazy(p))]
        counts = Counter(p.shape for p in frozen)
        yield from (p for p in frozen if p.numel() >= _LARGE and counts[p.shape] > shapes[p.shape])


class HostSavepoint(Savepoint):
    """A savepoint that copies tied tensors once. It can be restored, but not exported or compared."""

    def __init__(self, frozen: dict[Tensor, int], *, pins: bool) -> None:
        """`frozen` holds the parameters to leave out, with their checksums.

        With `pins`, the CPU does not wait for the copies from a GPU. torch keeps the pinned memory until the
        process ends, and reuses it for the next savepoint.
        """
        super().__init__(on_host=True)
        self._frozen = frozen
        self._pins = pins
        self._known = {identity(tensor): tensor for tensor in plain_tensors(frozen)}
        """The memory that is copied or left out."""
        self._tensors: list[tuple[Tensor, Tensor]] = []
        """Each tensor with its memory, which the script could replace through `.data`."""
        self._pieces: list[tuple[Tensor, Tensor]] = []
        """Each slice of that memory with its copy."""

    def _copy(self, value: Any, size: int) -> None:
        if not (torch.is_tensor(value) and is_ordinary(value) and size and all(value.stride())):
            super()._copy(value, size)
            return
        memory = value.detach()
        self._tensors.append((value, memory))
        if self._known.setdefault(identity(memory), memory) is memory:
            self._pieces += ((piece, self._to_host(piece)) for piece in _split(memory))
            self.nbytes += size

    def _to_host(self, piece: Tensor) -> Tensor:
        if self._pins and piece.is_cuda:
            with suppress(RuntimeError):  # No more memory can be pinned.
                return torch.empty_like(piece, device="cpu", pin_memory=True).copy_(piece, non_blocking=True)
        return piece.to("cpu", copy=True)

    def add_unfrozen(self) -> None:
        """Copy the parameters that were left out, but that an optimizer could now update."""
        for parameter in [p for p in self._frozen if p.requires_grad or p.grad is not None]:
            del self._frozen[parameter]
            for tensor in plain_tensors([parameter]):
                self._known.pop(identity(tensor), None)
                self.add(tensor)

    def restore(self) -> None:
        """Restore the states. The device needs room for only one slice of a tensor."""
        for device in {piece.device for piece, _ in self._pieces}:
            wait_for_device(device)
        for piece, content in self._pieces:
            overwrite(piece, content)
        for tensor, memory in self._tensors:
            if identity(tensor) != identity(memory):
                tensor.data = memory
        super().restore()
        if num_changed := sum(map(ne, checksums(self._frozen), self._frozen.values())):
            logger.warning(_NOT_UNDONE, num_changed)


def _split(tensor: Tensor) -> list[Tensor]:
    """Cut a tensor as a checkpoint does, because torch rounds each pinned block up to a power of two."""
    if tensor.nbytes <= CHUNK_BYTES:
        return [tensor]
    whole = Box((0,) * tensor.dim(), tuple(tensor.shape))
    return [tensor[box.within(whole)] for box in pieces(whole, CHUNK_BYTES // tensor.itemsize)]
