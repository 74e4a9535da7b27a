"""Keep a savepoint of whole models and optimizers in host memory, without their frozen weights.

A frozen parameter is large, needs no gradient, and has no optimizer state. Scripts write to some such
parameters, so these are copied all the same:

* those that could be a moving average or a target network, because the trained parameters have their shapes;
* those that have changed since an earlier savepoint, which a checksum reveals;
* those that the script unfreezes, just before their first update.

The first write to any other frozen parameter cannot be undone. `restore` warns if it meets such a write.

A GAN takes a savepoint in every iteration, and its forward pass should not wait for a copy to the host. A
recurring savepoint therefore keeps small tensors, and `DEVICE_BYTES` of large ones, on their GPU. It copies
the others on a second stream, for which only the first update waits.

That copy is right only if nothing writes to the tensor before that update. Each savepoint therefore compares
checksums from its start and from that update. A tensor takes the second stream once it has passed that check,
and never again after it has failed. Here too, `restore` warns if it meets a first write.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakTensorKeyDictionary

from ftkit.checkpoint.share import CHUNK_BYTES, identity
from ftkit.checkpoint.torch_inside import version_of
from ftkit.loop.savepoint import Savepoint, overwrite
from ftkit.runtime.state.digest import QueuedSums, plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from transport.state.boxes import Box, pieces
from transport.state.staging import beside_training, wait_for_device
from transport.state.tensors import is_ordinary

logger = logging.getLogger(__name__)

DEVICE_BYTES = 64 << 20
"""How much of its large tensors a recurring savepoint keeps on the GPU."""
_LARGE = 1 << 14
"""The number of elements from which a checksum is cheaper than a copy."""
_NOT_UNDONE = (
    "an iteration that must be repeated has written to %d tensors that had been constant, or had changed "
    "only after an update. ftkit had no earlier copy of them, so that write stays. From now on, it copies "
    "them in time"
)


class WriteHistory:
    """Remembers which tensors a script has written to, from one savepoint to the next."""

    def __init__(self) -> None:
        self._sums: Any = WeakTensorKeyDictionary()
        """The first checksum of each frozen parameter, or None if the script has changed the parameter."""
        self._is_quiet: dict[object, bool] = {}
        """Whether each piece of memory has never changed between a savepoint and the first update."""

    def constant(self, parts: Sequence[object]) -> list[Tensor]:
        """Return the frozen parameters that the script is not known to change."""
        return [p for p in dict.fromkeys(_frozen(parts)) if self._sums.get(p, 0) is not None]

    def has_changed(self, parameter: Tensor, sums: tuple[int, ...]) -> bool:
        """Compare a frozen parameter's checksum with its first one, and remember a difference."""
        if self._sums.setdefault(parameter, sums) != sums:
            self._sums[parameter] = None
        return self._sums[parameter] is None

    def is_quiet(self, memory: Tensor) -> bool:
        """Return whether earlier iterations have left this memory alone until their first update."""
        return self._is_quiet.get(identity(memory), False)

    def record(self, memory: Tensor, *, is_quiet: bool) -> None:
        """Remember whether an iteration has left this memory alone until its first update."""
        key = identity(memory)
        self._is_quiet[key] = is_quiet and self._is_quiet.get(key, True)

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
        self._is_before_update = True
        self._large: list[Tensor] = []
        """The tensors that the running call of `add` has yet to copy from a GPU."""
        self._transfers: list[_Transfer] = []
        self._known = {identity(tensor): tensor for tensor in plain_tensors(frozen)}
        """The memory that is copied or left out."""
        self._tensors: list[tuple[Tensor, Tensor]] = []
        """Each tensor with its memory, which the script could replace through `.data`."""
        self._pieces: list[tuple[Tensor, Tensor]] = []
        """Each slice of that memory with its copy."""
        if not (pins and any(parameter.is_cuda for parameter in frozen)):
            self._add_changed()  # Otherwise the checksums arrive during the forward pass.

    def add(
        self, state: Any, load: Callable[[Any], object] | None = None, *, below: float = math.inf
    ) -> Savepoint:
        """Remember a nested state, and return this savepoint."""
        super().add(state, load, below=below)
        for device in {memory.device for memory in self._large}:
            transfer = _Transfer([memory for memory in self._large if memory.device == device], self._history)
            self._transfers.append(transfer)
            self._pieces += transfer.pieces
        self._large = []
        return self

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
        elif not self._is_before_update:
            self._pieces += _to_pinned([memory])
        elif not self._copy_on_device(memory):
            self._large.append(memory)

    def _copy_on_device(self, memory: Tensor) -> bool:
        cost = memory.nbytes if memory.numel() >= _LARGE else 0
        if cost <= self._room:
            with suppress(torch.OutOfMemoryError):
                self._pieces.append((memory, memory.clone()))
                self._room -= cost
                return True
        return False

    def before_update(self) -> None:
        """Complete the savepoint. Call this method before each update."""
        for transfer in self._transfers:
            transfer.finish()
        self._is_before_update = False
        self._add_changed()

    def _add_changed(self) -> None:
        """Copy the parameters that were left out, but that have changed or that an optimizer could update."""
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
        for transfer in self._transfers:
            transfer.finish()
        for device in {piece.device for piece, _ in self._pieces}:
            wait_for_device(device)
        for piece, content in self._pieces:
            overwrite(piece, content)
        for tensor, memory in self._tensors:
            if identity(tensor) != identity(memory):
                tensor.data = memory
        super().restore()
        lost = _differing(self._frozen_sums)
        for transfer in self._transfers:
            for memory in _differing(transfer.sums):
                self._history.record(memory, is_quiet=False)
                lost.append(memory)
        if lost:
            logger.warning(_NOT_UNDONE, len(lost))


class _Transfer:
    """Copies large tensors from one GPU, and finds those that change before the first update."""

    def __init__(self, tensors: list[Tensor], history: WriteHistory) -> None:
        self._history = history
        self._device = tensors[0].device
        self._versions = {memory: version_of(memory) for memory in tensors}
        """They reveal a write that the script takes back, which the checksums miss."""
        self.sums = QueuedSums(tensors)
        self._later_sums: QueuedSums | None = None
        self.pieces = _to_pinned([memory for memory in tensors if not history.is_quiet(memory)])
        ready = torch.cuda.current_stream(self._device).record_event()
        with beside_training(self._device):
            torch.cuda.current_stream().wait_event(ready)
            self.pieces += _to_pinned([memory for memory in tensors if history.is_quiet(memory)])
            self._arrived = torch.cuda.current_stream().record_event()

    def finish(self) -> None:
        """Make the training stream wait for the copies.

        Only the next call compares the checksums. It follows another backward pass, so they have arrived.
        """
        if self._later_sums is None:
            self._later_sums = QueuedSums(self._versions)
            torch.cuda.current_stream(self._device).wait_event(self._arrived)
            for memory, version in self._versions.items():
                if version_of(memory) != version:
                    self._history.record(memory, is_quiet=False)
        elif self._versions:
            before, after = self.sums.get(), self._later_sums.get()
            for memory in self._versions:
                self._history.record(memory, is_quiet=before[memory] == after[memory])
            self._versions = {}


def _differing(sums: QueuedSums) -> list[Tensor]:
    """Return the tensors that no longer have these sums."""
    before = sums.get()
    now = QueuedSums(before).get()
    return [tensor for tensor in before if now[tensor] != before[tensor]]


def _to_pinned(tensors: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Queue the copies of the tensors' slices on the current stream, and return each slice with its copy."""
    found = []
    for piece in (piece for tensor in tensors for piece in _split(tensor)):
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
