"""Keep a savepoint of whole models and optimizers in host memory, without their frozen weights.

A frozen parameter is large, needs no gradient, and has no optimizer state. Scripts write to some such
parameters, so these are copied all the same:

* those that could be a moving average or a target network, because the trained parameters have their shapes;
* those that have changed since an earlier savepoint, which a checksum reveals;
* those that the script unfreezes, just before their first update.

The first write to any other frozen parameter cannot be undone. `is_incomplete` reveals such a write.

A GAN takes a savepoint in every iteration, and the CPU should not wait for a copy to the host. A recurring
savepoint therefore keeps small tensors, and `DEVICE_BYTES` of large ones, on their GPU. It queues the copies
of the others on the current stream. On another stream, they would race with the iteration's first writes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakTensorKeyDictionary

from ftkit.checkpoint.share import CHUNK_BYTES, identity
from ftkit.loop.savepoint import Savepoint, overwrite
from ftkit.runtime.state.digest import QueuedSums, plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from transport.state.boxes import Box, pieces
from transport.state.staging import wait_for_device
from transport.state.tensors import is_ordinary

DEVICE_BYTES = 64 << 20
"""How much of its large tensors a recurring savepoint keeps on the GPU."""
_LARGE = 1 << 14
"""The number of elements from which a checksum is cheaper than a copy."""


class WriteHistory:
    """Remembers which frozen parameters a script has written to, from one savepoint to the next."""

    def __init__(self) -> None:
        self._sums: Any = WeakTensorKeyDictionary()
        """The first checksum of each frozen parameter, or None if the script has changed the parameter."""

    def constant(self, parts: Sequence[object]) -> list[Tensor]:
        """Return the frozen parameters that the script is not known to change."""
        return [p for p in dict.fromkeys(frozen_parameters(parts)) if self._sums.get(p, 0) is not None]

    def has_changed(self, parameter: Tensor, sums: tuple[int, ...]) -> bool:
        """Compare a frozen parameter's checksum with its first one, and remember a difference."""
        if self._sums.setdefault(parameter, sums) != sums:
            self._sums[parameter] = None
        return self._sums[parameter] is None

    def forget_values(self) -> None:
        """Accept the next values as unchanged, because a heal replaces the present ones."""
        for parameter in [p for p, first in self._sums.items() if first is not None]:
            del self._sums[parameter]


def frozen_parameters(parts: Sequence[object]) -> Iterator[Tensor]:
    """Yield the large parameters of these models that these optimizers neither train nor mirror."""
    trained: set[Tensor] = set()
    for optimizer in (part for part in parts if isinstance(part, torch.optim.Optimizer)):
        # A GAN may freeze all until their turn.
        own = parameters_of(optimizer)
        # A joiner that reads `state` waits for its moments, so only a frozen parameter may cause that.
        trained.update([p for p in own if p.requires_grad or optimizer.state.get(p)] or own)
    shapes = Counter(p.shape for p in trained if not is_lazy(p))
    for model in (part for part in parts if isinstance(part, nn.Module)):
        frozen = [p for p in model.parameters() if not (p.requires_grad or p in trained or is_lazy(p))]
        counts = Counter(p.shape for p in frozen)
        yield from (p for p in frozen if p.numel() >= _LARGE and counts[p.shape] > shapes[p.shape])


class HostSavepoint(Savepoint):
    """A savepoint that copies tied tensors once. It can be restored, but not exported or compared."""

    def __init__(self, history: WriteHistory, parts: Sequence[object], *, pins: bool) -> None:
        """`parts` holds the models and optimizers, which tell the frozen parameters from the others.

        `pins` means that the savepoint recurs, so that nothing should wait for its copies from a GPU.
        torch keeps their pinned memory until the process ends, and reuses it for the next savepoint.
        """
        super().__init__(on_host=True)
        self._history = history
        frozen = history.constant(parts)
        self._frozen = set(frozen)
        self._frozen_sums = QueuedSums(frozen)
        self._pins = pins
        self._room = DEVICE_BYTES
        self._known = {identity(tensor): tensor for tensor in plain_tensors(frozen)}
        """The memory that is copied or left out."""
        self._tensors: list[tuple[Tensor, Tensor]] = []
        """Each tensor with its memory, which the script could replace through `.data`."""
        self._pieces: list[tuple[Tensor, Tensor]] = []
        """Each slice of that memory with its copy."""
        if not (pins and any(parameter.is_cuda for parameter in frozen)):
            self.before_update()  # Otherwise the checksums arrive during the forward pass.

    def _copy(self, value: Any, size: int) -> None:
        if not (torch.is_tensor(value) and is_ordinary(value) and size and all(value.stride())):
            super()._copy(value, size)
            return
        memory = value.detach()
        self._tensors.append((value, memory))
        if self._known.setdefault(identity(memory), memory) is not memory:
            return
        self.nbytes += size
        if not (self._pins and memory.is_cuda):
            self._pieces += ((piece, piece.to("cpu", copy=True)) for piece in _split(memory))
        elif not self._copy_on_device(memory):
            self._pieces += _to_pinned(memory)

    def _copy_on_device(self, memory: Tensor) -> bool:
        cost = memory.nbytes if memory.numel() >= _LARGE else 0
        if cost <= self._room:
            with suppress(torch.OutOfMemoryError):
                self._pieces.append((memory, memory.clone()))
                self._room -= cost
                return True
        return False

    def before_update(self) -> None:
        """Copy the parameters that were left out, but that have changed or that an optimizer could update.

        Call this method before each update.
        """
        sums = self._frozen_sums.get()
        for parameter in [*self._frozen]:
            is_unfrozen = parameter.requires_grad or parameter.grad is not None
            if is_unfrozen or self._history.has_changed(parameter, sums[parameter]):
                self._frozen.remove(parameter)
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

    def is_incomplete(self) -> bool:
        """Return whether a frozen parameter still differs after `restore`."""
        before = self._frozen_sums.get()
        now = QueuedSums(before).get()
        return any(now[tensor] != before[tensor] for tensor in before)


def _to_pinned(tensor: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Queue the copies of a tensor's slices on the current stream, and return each slice with its copy."""
    found = []
    for piece in _split(tensor):
        try:
            content = torch.empty_like(piece, device="cpu", pin_memory=True).copy_(piece, non_blocking=True)
        except RuntimeError:  # No more memory can be pinned.
            content = piece.cpu()
        found.append((piece, content))
    return found


def _split(tensor: Tensor) -> list[Tensor]:
    """Cut a tensor as a checkpoint does, because torch rounds each pinned block up to a power of two."""
    if tensor.nbytes <= CHUNK_BYTES:
        return [tensor]
    whole = Box((0,) * tensor.dim(), tuple(tensor.shape))
    return [tensor[box.within(whole)] for box in pieces(whole, CHUNK_BYTES // tensor.itemsize)]
