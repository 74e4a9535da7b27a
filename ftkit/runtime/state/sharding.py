"""Describe a replica group's sharding layout, so that groups with different layouts can train together.

Such groups must have the same model before sharding. Their optimizer must also update each element in the
same way, regardless of which shard holds the element.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec
import torch
from torch.distributed.tensor import DTensor

from transport.state.boxes import Box
from transport.state.tensors import DistSpec, dist_spec

_ELEMENTWISE = {"Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Rprop"}
_ELEMENTWISE_IN_FLOAT32 = {"ASGD", "RMSprop", "SGD"}
"""Optimizers that give the same result for any sharding, but only in float32 and float64.

They process most elements with vector instructions, and the last few one by one. In 16-bit dtypes, the two
ways round differently.
"""


def _dist(parameter: torch.Tensor) -> DistSpec | None:
    return dist_spec(parameter) if isinstance(parameter, DTensor) else None


def boxes_of(parameters: Sequence[torch.Tensor]) -> list[Box]:
    """Return this rank's shard of each parameter."""
    boxes = []
    for parameter in parameters:
        here = parameter.to_local() if isinstance(parameter, DTensor) else parameter
        dist = _dist(parameter)
        boxes.append(Box((0,) * here.dim() if dist is None else dist.offset or (), tuple(here.shape)))
    return boxes


def sharding_of(parameters: Sequence[torch.Tensor], *, alone: bool) -> str:
    """Return a hash that identifies how this rank's parameters are sharded.

    The hash is empty if the sharding is not fully known. All replica groups must then use the same sharding.
    That happens if a DTensor's shard has no known offset. It also happens if a group with several ranks has a
    parameter that is not a DTensor, because that parameter may differ between the ranks. `alone` is True if
    this group has only one rank.
    """
    dists = [_dist(parameter) for parameter in parameters]
    if any((not alone) if dist is None else dist.offset is None for dist in dists):
        return ""
    data = msgspec.msgpack.encode((dists, boxes_of(parameters)))
    return hashlib.sha256(data).hexdigest()[:32]


def is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is known to give identical results for every sharding layout."""
    kind = type(optimizer)
    if getattr(torch.optim, kind.__name__, None) is not kind:
        return False
    dtypes = {p.dtype for group in optimizer.param_groups for p in group["params"]}
    return kind.__name__ in _ELEMENTWISE or (
        kind.__name__ in _ELEMENTWISE_IN_FLOAT32 and dtypes <= {torch.float32, torch.float64}
    )
