"""Copy gradients into flat buckets and copy the averages back, for plain parameters and for shards.

`Parameter.grad` keeps this group's own gradients until all averages have arrived. The all-reduce can
therefore be repeated after a peer dies, and a failed step leaves the gradients unchanged. This module
installs no hooks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, nullcontext
from operator import attrgetter, eq
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from ftkit.algorithms.buckets import BUCKET_BYTES, FIRST_BUCKET_BYTES, plan_buckets
from ftkit.algorithms.sparse import restore_sparse
from ftkit.algorithms.torch_inside import copy_all, is_unused, stored_values
from ftkit.manager import Manager, passes_of, wrapper_interface
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.host_copy import HostCopy
from ftkit.runtime.step.collectives import Collective
from transport.state.tensors import contiguous_stride

Flag = Callable[[], bool]
"""A function that returns whether any replica has set the flag in a gradient bucket.

The flag is one extra element that is all-reduced with the gradients. Reading it may wait for the GPU.
"""

_NOTHING = nullcontext()


def _flagged() -> bool:
    return True


def _not_flagged() -> bool:
    return False


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return the part of a tensor that is stored on this rank."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def _elements(grad: torch.Tensor) -> torch.Tensor:
    """Return this rank's elements of a gradient, without waiting for a GPU."""
    return stored_values(grad) if grad.is_sparse else local(grad)


def _is_part(parameter: torch.Tensor, grad: torch.Tensor) -> bool:
    """Return True if the gradient of an unsharded parameter is a view of a larger buffer.

    The script may read or clip the gradients through that buffer. The result is False for FSDP2's gradients:
    they are views too, but no other code uses their buffer.
    """
    return not isinstance(parameter, DTensor) and grad.untyped_storage().nbytes() > grad.nbytes


def _sum_dtype(parameter: torch.Tensor, dtype: torch.dtype | None) -> torch.dtype:
    """Return the dtype to use for the all-reduce of this parameter's gradient.

    The result is `dtype` if one is given. A complex parameter always keeps its own dtype.
    """
    return parameter.dtype if dtype is None or parameter.is_complex() else dtype


def _are_plain(grads: list[Any]) -> bool:
    """Return whether all these real gradients exist, and can be copied as they are."""
    is_dense = {*map(type, grads)} == {torch.Tensor} and {*map(attrgetter("layout"), grads)} == {
        torch.strided
    }
    return is_dense and not any(map(torch.Tensor.is_neg, grads))


def _make_dense(parameters: Iterable[torch.Tensor]) -> None:
    for parameter in parameters:
        grad = parameter.grad
        if isinstance(grad, DTensor) and isinstance(parameter, DTensor):
            if grad.placements != parameter.placements:
                # Tensor parallelism leaves partial sums. Its ranks reduce them here, in the same order,
                # and not in `refill`, which a rank may have to call alone.
                parameter.grad = grad.redistribute(placements=parameter.placements)
        elif grad is None:
            continue
        elif grad.layout is not torch.strided:
            parameter.grad = grad.to_dense()
        elif grad.is_conj() or grad.is_neg():  # such a view would apply its sign to the average as well
            parameter.grad = grad.resolve_conj().resolve_neg()


def _form(parameter: torch.Tensor) -> object:
    return parameter.dtype, parameter.device, parameter.shape, parameter.stride()


def _not_recorded() -> AbstractContextManager[object]:
    """Return `torch.no_grad()`, or a cheaper no-op context if autograd is already disabled."""
    return torch.no_grad() if torch.is_grad_enabled() else _NOTHING


class Bucket:
    """A set of gradients that are copied into one flat tensor and averaged with a single all-reduce.

    The flat tensor is normally created again for each backward pass, and then becomes the memory of the
    gradients. Only a small first bucket reuses its tensor.
    """

    def __init__(self, parameters: list[torch.Tensor], dtype: torch.dtype, *, is_first: bool) -> None:
        """Compute where each parameter's gradient goes in the flat tensor.

        `dtype` is the dtype of the all-reduce. `is_first` marks the first bucket of a model. If that bucket
        is small, its memory is reused between backward passes.
        """
        self.parameters = parameters
        self.ids = set(map(id, parameters))
        self._forms = [*map(_form, parameters)]
        self.is_complete = False
        """Whether all parameters had a gradient when the bucket was last filled."""
        self.has_flag = False
        """Whether the flat tensor ends with one extra element that holds `flag`.

        After the all-reduce, the element is nonzero if any replica has set `flag`. This sends a yes-or-no
        signal without a separate collective.
        """
        self.flag = False
        self._dtype = dtype
        self._device = parameters[0].device
        self.copied_late = any(
            isinstance(p, DTensor) and p.device.type != p.device_mesh.device_type for p in parameters
        )
        """Whether FSDP2 offloads these gradients to the CPU.

        Offloaded gradients are not ready until the backward pass ends, so the bucket cannot be sent earlier.
        """
        self._layout: list[tuple[torch.Size, tuple[int, ...], int]] = []
        self._size = 0
        for parameter in parameters:
            # Use the parameter's memory layout, so that copies read and write sequentially.
            own = local(parameter.detach())
            packed = own
            if own.stride() != contiguous_stride(own.shape):  # operations on meta tensors are slow
                packed = torch.empty_like(torch.empty_strided(own.shape, own.stride(), device="meta"))
            self._layout.append((packed.size(), packed.stride(), self._size))
            self._size += packed.numel()
        self.nbytes = self._size * dtype.itemsize
        self._keeps_memory = is_first and self.nbytes <= FIRST_BUCKET_BYTES and self._device.type == "cpu"
        """Whether the flat tensor is reused in the next backward pass.

        Reuse means that the averages must be copied out of the tensor. For a small bucket, that copy is
        faster than a new allocation.
        """
        self._flat = torch.empty(0)
        self._is_free = False
        """Whether the flat tensor from the previous backward pass can be filled again.

        This is False while an all-reduce may still be using the tensor.
        """
        self._lent: torch.UntypedStorage | None = None
        """The host memory that the last pass's gradients use, and that the next pass reuses if they are gone.

        torch caches the memory of a GPU, but not of the host, where each new page costs a page fault.
        """
        self._lends = False
        """Whether `_lent` is used, which it is on the host from the second pass on, or after `reserve`.

        Once glibc has seen a block of this size freed, it also keeps the memory of autograd's own gradients.
        torch's DDP has the same effect when it rebuilds its buckets after the first pass.
        """
        self.views: list[torch.Tensor] = []
        """For each parameter, the view of the flat tensor that holds its gradient.

        The list is empty while the flat tensor is not allocated.
        """

    def fits(self) -> bool:
        """Return whether the parameters still have the devices, dtypes and layouts of the plan."""
        return all(map(eq, map(_form, self.parameters), self._forms))

    def carry_flag(self, has_flag: bool) -> None:
        """Set whether the flat tensor has the extra element, from the next `fill` on."""
        self._is_free &= has_flag == self.has_flag
        self.has_flag = has_flag

    def reserve(self) -> None:
        """Allocate and touch the host memory of the next pass, as torch's DDP does in its constructor."""
        if self._device.type == "cpu" and self._lent is None and not self._keeps_memory:
            size = self._size + 1  # The heal decides whether there is a flag.
            torch.empty(size, dtype=self._dtype, device=self._device)  # This frees a block; see `_lends`.
            touched = torch.zeros(size, dtype=self._dtype, device=self._device)
            self._lent = touched.untyped_storage()
            self._lends = True

    def release(self) -> None:
        """Free the host memory that is kept for the next pass."""
        self._lent = None

    def fill(self, divisor: float = 1) -> torch.Tensor:
        """Copy this replica group's gradients into the flat tensor, and return that tensor.

        Each gradient is divided by `divisor`. A missing gradient becomes zeros.
        """
        if not self._is_free:
            self._flat = flat = self._allocate()
            self.views = [flat.as_strided(size, stride, offset) for size, stride, offset in self._layout]
        self._is_free = False
        grads: list[Any] = [*map(attrgetter("grad"), self.parameters)]
        if self._dtype.is_complex or not _are_plain(grads):
            _make_dense(self.parameters)
            self._copy(divisor)
        else:
            self._write(self.views, grads, divisor)
        return self._flat

    def _allocate(self) -> torch.Tensor:
        lent = self._lent
        self._lent = None
        size = self._size + self.has_flag
        if lent is not None and is_unused(lent):
            empty = torch.empty(0, dtype=self._dtype, device=self._device)
            return empty.set_(lent, 0, (size,), (1,))
        return torch.empty(size, dtype=self._dtype, device=self._device)

    @property
    def gradients(self) -> torch.Tensor:
        """The flat tensor without the flag."""
        return self._flat[:-1] if self.has_flag else self._flat

    def read_flag(self) -> Flag:
        """Start reading the bucket's extra element, which shows whether any replica has set `flag`.

        Call this after the all-reduce and before `free`.
        """
        if not self.has_flag:
            return _not_flagged
        if not self._flat.is_cuda:
            return _flagged if self._flat[-1] else _not_flagged
        copy = HostCopy(self._flat[-1])
        return lambda: bool(copy.get())

    def refill(self) -> None:
        """Copy this replica group's gradients into the flat tensor again.

        An interrupted all-reduce leaves partial sums in the tensor. They must be overwritten before a retry.
        """
        self._copy(1)

    def _copy(self, divisor: float) -> None:
        into = []
        own = []
        with _not_recorded():
            for parameter, view in zip(self.parameters, self.views, strict=True):
                if (grad := parameter.grad) is None:
                    view.zero_()
                else:
                    into.append(view)
                    own.append(grad if type(grad) is torch.Tensor else local(grad))
        self._write(into, own, divisor)

    def _write(self, into: list[torch.Tensor], own: list[torch.Tensor], divisor: float) -> None:
        self.is_complete = len(own) == len(self.parameters)
        with _not_recorded():
            if divisor == 1:
                copy_all(into, own)
            else:
                for view, grad in zip(into, own, strict=True):
                    if type(grad) is torch.Tensor:
                        torch.mul(grad, 1 / divisor, out=view)
                    else:  # a subclass may not support `out=`
                        view.copy_(grad).mul_(1 / divisor)
            if self.has_flag:
                self._flat[-1].fill_(self.flag)  # an assignment would wait for the GPU

    def hand_out(self, *, copies: bool = True) -> None:
        """Store the averages in the parameters' `.grad`, as copies or as views of the bucket.

        Pass `copies=True` if other code, such as torch's DDP, owns the memory of the gradients.
        """
        into = []
        averages = []
        copies = copies or self._keeps_memory
        grads: list[Any] = [p.grad for p in self.parameters if p.requires_grad] if copies else []
        with _not_recorded():
            if len(grads) == len(self.views) and {*map(type, grads)} == {torch.Tensor}:
                copy_all(grads, self.views)
                return
            for parameter, view in zip(self.parameters, self.views, strict=True):
                # Frozen since the pass began; a gradient would cause weight decay.
                if not parameter.requires_grad:
                    continue
                if (grad := parameter.grad) is None:
                    grad = parameter.grad = torch.empty_like(parameter)
                grad = grad if type(grad) is torch.Tensor else local(grad)
                if (
                    copies
                    or type(grad) is not torch.Tensor
                    or (grad.dtype, grad.device) != (self._dtype, self._device)
                    or _is_part(parameter, grad)
                ):
                    into.append(grad)
                    averages.append(view)
                else:
                    grad.set_(view)  # type: ignore[call-overload]
            copy_all(into, averages)
        if self._lends and not into:
            self._lent = self._flat.untyped_storage()
        self._lends = self._flat.is_cpu

    def free(self, *, is_lost: bool) -> None:
        """Release the bucket's memory, or keep it for reuse if the bucket is small.

        After a failed step (`is_lost`), the memory is never reused, because a collective may still write to
        it. Host memory that `hand_out` has given to the gradients stays allocated for the next pass.
        """
        self._is_free = self._keeps_memory and not is_lost
        if self._is_free:
            return
        if self.views and self._device.type == "cuda":
            # The memory belongs to the stream that filled it, but the current stream may still read it.
            self.views[0].record_stream(torch.cuda.current_stream(self._device))
        self.views, self._flat = [], torch.empty(0)


def make_buckets(
    parameters: list[torch.Tensor],
    *,
    dtype: torch.dtype | None = None,
    cap: int = BUCKET_BYTES,
    by_whole: bool = False,
) -> list[Bucket]:
    """Group parameters into buckets.

    `dtype` is the dtype in which gradients are summed; the default is each parameter's own dtype. With
    `by_whole`, buckets are planned from the full parameter sizes instead of the sizes of this rank's shards.
    """
    dtypes = [_sum_dtype(p, dtype) for p in parameters]
    planned = plan_buckets(
        [
            (p if by_whole else local(p.detach())).numel() * kind.itemsize
            for p, kind in zip(parameters, dtypes, strict=True)
        ],
        [(kind, p.device) for p, kind in zip(parameters, dtypes, strict=True)],
        cap=cap,
    )
    return [
        Bucket([parameters[i] for i in indices], dtypes[indices[0]], is_first=indices is planned[0])
        for indices in planned
    ]


def hand_out(
    manager: Manager,
    buckets: list[Bucket],
    averages: list[Collective],
    *,
    copies: bool = True,
) -> Flag:
    """Wait for all buckets to be averaged, and store the averages in the parameters' `.grad`.

    If the step has failed, all gradients stay unchanged (invariant H3). The result is a function that tells
    whether any replica has set the last bucket's `flag`.
    """
    for average in averages:
        average.wait()
    is_lost = manager.errored() is not None
    is_flagged = buckets[-1].read_flag() if buckets and not is_lost else _not_flagged
    for bucket in buckets:
        if not is_lost:
            bucket.hand_out(copies=copies)
        bucket.free(is_lost=is_lost)
    return is_flagged


def keep_in_place(
    manager: Manager,
    parameters: Collection[torch.Tensor],
    sparse: Collection[torch.Tensor],
    dtype: torch.dtype | None,
) -> None:
    """End a backward pass of the job's only copy of the model, whose gradients are their own averages.

    They get the form that averaging would give them, and are rounded to the `dtype` of the all-reduce. The
    gradients of the parameters in `sparse` stay sparse.
    """
    grads: list[Any] = [grad for grad in map(attrgetter("grad"), parameters) if grad is not None]
    with _not_recorded():
        is_plain = _are_plain(grads) and not any(map(torch.Tensor.is_conj, grads))
        if not is_plain:
            _make_dense(p for p in parameters if p not in sparse)
            grads = [_elements(p.grad) for p in parameters if p.grad is not None]
        for grad in grads if dtype is not None else ():
            if grad.dtype != _sum_dtype(grad, dtype):
                grad.copy_(grad.to(dtype))
        passes_of(manager).note_own_gradients(grads if is_plain else [*plain_tensors(grads)])


def average_gradients(manager: Manager, parameters: torch.Tensor | Iterable[torch.Tensor]) -> None:
    """Average the current gradients over the replicas, between the last backward pass and the update.

    Use this in a third-party training loop whose model cannot be wrapped or given hooks.
    `DistributedDataParallel` and `replicate` are faster, because they average during the backward pass. All
    replicas must pass the same parameters. A replica that has no gradient for a parameter contributes zeros.
    If the step fails, the gradients stay unchanged and the step is not committed.
    """
    given = [parameters] if isinstance(parameters, torch.Tensor) else parameters
    runtime = wrapper_interface(manager)
    trained = list(dict.fromkeys(p for p in given if p.requires_grad))
    buckets = make_buckets(trained)
    own = [p.grad for p in trained]
    if buckets:
        buckets[-1].carry_flag(True)
        buckets[-1].flag = any(grad is not None and grad.is_sparse for grad in own)
        runtime.need_step()
    averages = []
    for bucket in buckets:
        flat = bucket.fill()
        last = bucket is buckets[-1]
        runtime.measure(bucket.gradients, last=last)
        averages.append(runtime.reduce_bucket(flat, bucket.refill, last))
    is_flagged = hand_out(manager, buckets, averages)
    if is_flagged():
        restore_sparse(manager, trained, own)
    passes_of(manager).note_averaged(math.inf)
