"""Give a joiner the memory format of its source's weights, such as channels_last.

A bucket holds each gradient in the order of its weight's memory. Replicas with different formats would
therefore add unrelated elements (H4). A resume keeps the script's format, unless the replicas differ.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Mapping, Sequence

import torch

from ftkit.runtime.state.structure.specs import is_plain
from ftkit.runtime.state.tree import tensors_in
from transport.state.tensors import contiguous_stride, same_stride

logger = logging.getLogger(__name__)

Optimizers = Sequence[torch.optim.Optimizer]
Strides = dict[str, list[tuple[int, ...]]]
"""By the name of each weight that is not contiguous, its strides and those of its optimizer state."""


def strides_of(weights: Mapping[str, torch.Tensor], optimizers: Optimizers) -> Strides:
    """Describe the memory format of the weights, including frozen ones, which may train later."""
    return {
        name: [tensor.stride() for tensor in _with_state(weight, optimizers)]
        for name, weight in weights.items()
        if is_plain(weight) and not weight.is_contiguous() and 0 not in weight.stride()
    }


def hash_strides(weights: Mapping[str, torch.Tensor]) -> int:
    """Return a number that identifies the memory format of the weights."""
    return zlib.crc32(repr(sorted(strides_of(weights, ()).items())).encode())


def adopt_strides(weights: Mapping[str, torch.Tensor], optimizers: Optimizers, theirs: Strides) -> None:
    """Convert the weights that differ from `theirs`, and their state, which a fused step reads alike.

    The models must already have the source's structure, so that the shapes are equal.
    """
    num_converted = 0
    for name in (theirs.keys() & weights.keys()) | strides_of(weights, optimizers).keys():
        weight = weights[name]
        tensors = _with_state(weight, optimizers)
        strides = theirs.get(name, [contiguous_stride(weight.shape)] * len(tensors))
        if is_plain(weight) and not same_stride(weight.shape, weight.stride(), strides[0]):
            num_converted += 1
            weight.grad = None
            for tensor, stride in zip(tensors, strides, strict=False):
                _convert(tensor, stride)
    if num_converted:
        logger.warning("converted %d weight(s) to the memory format of the other replicas", num_converted)


def align_fused_state(optimizers: Optimizers) -> None:
    """Give the state of fused optimizers the format of its weights, because a checkpoint may have another."""
    for optimizer in optimizers:
        fused = (group for group in optimizer.param_groups if group.get("fused"))
        for weight in filter(is_plain, (weight for group in fused for weight in group["params"])):
            for tensor in _with_state(weight, [optimizer]):
                if not same_stride(weight.shape, tensor.stride(), weight.stride()):
                    _convert(tensor, weight.stride())


def _convert(tensor: torch.Tensor, stride: tuple[int, ...]) -> None:
    tensor.data = tensor.data.new_empty_strided(tensor.shape, stride).copy_(tensor.data)


def _with_state(weight: torch.Tensor, optimizers: Optimizers) -> list[torch.Tensor]:
    state = tensors_in([optimizer.state.get(weight) for optimizer in optimizers])
    return [weight, *(tensor for tensor in state if is_plain(tensor) and tensor.shape == weight.shape)]
