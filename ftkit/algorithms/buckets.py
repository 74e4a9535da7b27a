"""Decide which gradients are reduced together, and in which order.

The plan is a pure function of the model. A replica that joins late must build the same buckets as replicas
that have trained for days, so no measurement at run time may influence it.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

BUCKET_BYTES = 25 * 2**20
"""The default bucket size, as in torch."""

FIRST_BUCKET_BYTES = 2**20
"""The size of the first bucket, which is small so that communication begins early, as in torch."""


def plan_buckets(
    sizes: Sequence[int],
    kinds: Sequence[Hashable],
    *,
    cap: int = BUCKET_BYTES,
    first_cap: int = FIRST_BUCKET_BYTES,
) -> list[list[int]]:
    """Group parameters into buckets, and return the parameter indices of each bucket.

    `sizes` gives each parameter's size in bytes, and `kinds` gives its dtype and device. A bucket holds
    consecutive parameters of one kind. It is full once it holds `cap` bytes. The first bucket of each kind
    uses the limit `first_cap` instead.

    The buckets are returned in the order in which the backward pass should fill them. That order assumes that
    the last parameter gets its gradient first.
    """
    closed: list[list[int]] = []
    opened: dict[Hashable, list[int]] = {}
    filled: dict[Hashable, int] = {}
    limit: dict[Hashable, int] = {}
    for i in range(len(sizes) - 1, -1, -1):
        kind = kinds[i]
        opened.setdefault(kind, []).append(i)
        filled[kind] = filled.get(kind, 0) + sizes[i]
        if filled[kind] >= limit.get(kind, min(first_cap, cap)):
            closed.append(opened.pop(kind)[::-1])
            filled[kind] = 0
            limit[kind] = cap
    closed += [indices[::-1] for indices in opened.values()]
    return sorted(closed, key=lambda indices: -indices[0])
