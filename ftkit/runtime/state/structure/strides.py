"""Give a joiner the memory format of its source's weights, such as channels_last.

A bucket holds each gradient in the order of its weight's memory. Replicas with different formats would
therefore add unrelated elements (H4). A resume keeps the script's format instead.
"""

from __future__ import annotations

import logging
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
    """Describe the memory format of the trainable weights."""
    return {
        name: [tensor.stride() for tensor in _with_state(weight, optimizers)]
        for name, weight in weights.items()
        if weight.requires_grad and is_plain(weight) and not weight.is_contiguous()
    }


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
                tensor.data = tensor.data.new_empty_strided(weight.shape, stride).copy_(tensor.data)
    if num_converted:
        logger.warning("converted %d weight(s) to the memory format of the other replicas", num_converted)


def _with_state(weight: torch.Tensor, optimizers: Optimizers) -> list[torch.Tensor]:
    state = tensors_in([optimizer.state.get(weight) for optimizer in optimizers])
    return [weight, *(tensor for tensor in state if is_plain(tensor) and tensor.shape == weight.shape)]
