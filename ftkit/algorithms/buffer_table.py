"""Find a model's buffers, detect which of them have changed, and restore them. Nothing here communicates."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property
from itertools import compress
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import nn

from ftkit.algorithms.torch_inside import copy_all, keeps_running_statistics
from ftkit.checkpoint.torch_inside import version_of
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.torch_inside import buffers_of, is_taken_back

_SMALL_BYTES = 4096
"""The number of bytes at the start of each CPU buffer that are checked for changes in every step.

Comparing this many bytes takes less than a microsecond.
"""

_LAYOUT = attrgetter("shape", "dtype")


class Slot(NamedTuple):
    """A buffer and the module that owns it."""

    module: nn.Module
    key: str
    tensor: torch.Tensor

    @property
    def is_statistic(self) -> bool:
        """Whether the buffer is a running statistic, such as BatchNorm's `running_mean`.

        The output of a training forward pass does not depend on such a buffer.
        """
        return keeps_running_statistics(self.module)

    @property
    def is_small(self) -> bool:
        """Whether the buffer is small enough to be copied in every step at negligible cost."""
        return self.tensor.is_cpu and self.tensor.nbytes <= _SMALL_BYTES


class Mark(NamedTuple):
    """A fingerprint of a buffer at one moment, which is used to detect later changes."""

    tensor: torch.Tensor
    shape: torch.Size
    stamp: tuple[object, ...]
    checksum: int

    def matches(self, tensor: torch.Tensor) -> bool:
        """Return True if `tensor` appears not to have changed since this fingerprint was taken.

        This is a quick check that skips the checksum. It can therefore miss a change in a large buffer.
        """
        return tensor is self.tensor and _stamp(tensor) == self.stamp


def marks_of(tensors: Sequence[torch.Tensor]) -> list[Mark]:
    """Return a fingerprint of each buffer, for detecting later changes."""
    found = zip(tensors, checksums(tensors), strict=True)
    return [quick_mark(tensor, checksum) for tensor, checksum in found]


def quick_mark(tensor: torch.Tensor, checksum: int = 0) -> Mark:
    """Return a fingerprint of a buffer that suffices for `Mark.matches`."""
    return Mark(tensor, tensor.shape, _stamp(tensor), checksum)


class BufferTable:
    """Looks up the dense buffers of a model by name.

    A module may replace, add or delete a buffer at any time. Every lookup therefore reads the modules again.
    """

    def __init__(self, modules: Iterable[tuple[str, nn.Module]], ignored: Set[str]) -> None:
        self._owners = [(f"{name}." if name else "", module, buffers_of(module)) for name, module in modules]
        self._tables = [table for _, _, table in self._owners]
        self._ignored = ignored

    def has_any(self) -> bool:
        """Return True if any module has registered a buffer, even one that is None."""
        return any(self._tables)

    def slots(self) -> dict[str, Slot]:
        """Return the model's current buffers by name, each with the module that owns it."""
        return {
            prefix + key: Slot(module, key, tensor)
            for prefix, module, table in compress(self._owners, self._tables)
            for key, tensor in table.items()
            if tensor is not None and _is_dense(tensor) and prefix + key not in self._ignored
        }


class Backup:
    """Copies of some of a model's buffers, taken before the first forward pass of a training step.

    A forward pass can change buffers, such as BatchNorm's statistics. If the step fails, the buffers are
    restored from these copies.
    """

    def __init__(self, slots: Mapping[str, Slot], *, unknown: Set[nn.Module] = frozenset()) -> None:
        """Copy the buffers in `slots`.

        `unknown` lists the modules whose behavior has not been observed yet. Such a module may change its
        buffers in every step, or may only initialize them once.
        """
        self.names = slots.keys()
        self._copies = [(slot, slot.tensor.detach().clone()) for slot in slots.values()]
        self._scalars = {
            slot.module: _scalars(slot.module) for slot in slots.values() if not slot.is_statistic
        }
        self._unknown = unknown

    @cached_property
    def _in_place(self) -> tuple[list[torch.Tensor], list[torch.Tensor], list[torch.Tensor]] | None:
        """The buffers, their aliases that autograd does not watch, and the copies, if all are ordinary."""
        tensors = [slot.tensor for slot, _ in self._copies]
        if not all(one.is_contiguous() and not (one.is_conj() or one.is_neg()) for one in tensors):
            return None
        return tensors, [tensor.data for tensor in tensors], [copy for _, copy in self._copies]

    def restore_quickly(self) -> None:
        """Restore the buffers without waiting for a GPU. The caller has undone any assignment of a buffer."""
        if (in_place := self._unmoved()) is None:
            self.restore(compares=False)
        else:
            with torch.inference_mode():
                copy_all(*in_place)

    def _unmoved(self) -> tuple[list[torch.Tensor], list[torch.Tensor]] | None:
        """Return the aliases and the copies, if each buffer still has its memory and its layout."""
        with suppress(RuntimeError):  # A CUDA graph has taken back the memory of a buffer.
            if self._in_place is not None:
                tensors, aliases, copies = self._in_place
                addresses = torch.Tensor.data_ptr
                is_alike = [*map(addresses, tensors)] == [*map(addresses, aliases)]
                if is_alike and [*map(_LAYOUT, tensors)] == [*map(_LAYOUT, copies)]:
                    return aliases, copies
        return None

    def restore(self, *, compares: bool = True) -> None:
        """Restore the buffers from the copies. `compares` spares unchanged ones, but waits for a GPU.

        A module may initialize or resize a buffer and record that in a Python attribute. The buffers of such
        a module are not restored, because they would no longer match that attribute.
        """
        doubtful = set(self._unknown)
        for (module, key, _), copy in self._copies:
            now = buffers_of(module).get(key)
            if now is None or now.shape != copy.shape:
                doubtful.add(module)
        skipped = {m for m in doubtful if m in self._scalars and _scalars(m) != self._scalars[m]}
        for (module, key, tensor), copy in self._copies:
            if module in skipped:
                continue
            if is_taken_back(tensor):
                buffers_of(module)[key] = copy.clone()
                continue
            buffers_of(module)[key] = tensor
            if (tensor.shape, tensor.dtype, tensor.device) != (copy.shape, copy.dtype, copy.device):
                tensor.data = copy
            elif not (compares and tensor.equal(copy)):
                overwrite([tensor], [copy])


class ExtraStates:
    """A backup of the extra state of a model's modules, for undoing a failed training step.

    PyTorch lets a module keep arbitrary state through `get_extra_state` and `set_extra_state`. A forward pass
    may change that state. The backup is therefore taken before the first forward pass of each step.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self.modules = [
            module
            for module in modules
            if type(module).get_extra_state is not nn.Module.get_extra_state
            and type(module).set_extra_state is not nn.Module.set_extra_state
        ]
        self._step = 0
        self._before = Savepoint()

    def save(self, step: int) -> None:
        """Back up the result of each module's `get_extra_state()`, at most once per training step."""
        if self.modules and step != self._step:
            self._step, self._before = step, Savepoint()
            for module in self.modules:
                self._before.add(module.get_extra_state(), module.set_extra_state)

    def restore(self, step: int) -> None:
        """Restore each module's extra state from the backup, if `save` was called for the same `step`."""
        if step == self._step:
            self._before.restore()


def overwrite(buffers: Sequence[torch.Tensor], values: Sequence[torch.Tensor]) -> None:
    """Copy `values` into `buffers` without autograd noticing the write.

    A normal in-place copy increments the tensor's version counter. A later backward pass that needs the
    buffer would then raise an error.
    """
    into = []
    sources = []
    for buffer, value in zip(buffers, values, strict=True):
        if buffer.is_conj() or buffer.is_neg():  # `copy_all` refuses such a view.
            buffer.data.copy_(value)
        elif buffer.is_contiguous() or 0 not in buffer.stride():
            into.append(buffer.data)
            sources.append(value)
        else:  # the elements of an expanded tensor share memory
            buffer.data = value.to(buffer, copy=True)
    with torch.inference_mode():  # an evaluation may have replaced a buffer with an inference tensor
        copy_all(into, sources)


def _is_dense(tensor: torch.Tensor) -> bool:
    if type(tensor) is not torch.Tensor and hasattr(tensor, "__tensor_flatten__"):
        return False
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_meta)


def _stamp(tensor: torch.Tensor) -> tuple[object, ...]:
    version = version_of(tensor)
    address = tensor.data_ptr()
    size = tensor.nbytes
    is_readable = address and tensor.is_cpu and tensor.is_contiguous()
    return version, address, size, ctypes.string_at(address, min(size, _SMALL_BYTES)) if is_readable else None


def _scalars(module: nn.Module) -> dict[str, object]:
    return {k: v for k, v in vars(module).items() if isinstance(v, bool | int) and k != "training"}
