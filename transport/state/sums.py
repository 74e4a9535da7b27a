"""Compute checksums on the device that holds a tensor, so that a comparison copies no tensor to the host.

The memory is read as 32-bit words. Each word is multiplied by a pseudo-random 64-bit weight that depends on
its position, and the products are added modulo 2**64. Two such sums with different weights form a checksum.
Integer arithmetic gives the same result on all devices, including the CPU. The formula is part of the
protocol; see the route `sums`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
import xxhash

from transport.state.staging import beside_training

WINDOW: Final = 8 << 20
"""The number of bytes that one kernel reads. The temporary memory is about eight times as large."""


def device_sums(memories: Sequence[torch.Tensor]) -> list[bytes]:
    """Return a checksum of each non-empty flat uint8 tensor. The host waits once for each device."""
    found = [xxhash.xxh3_128() for _ in memories]
    for device in {memory.device for memory in memories}:
        mine = (n for n, memory in enumerate(memories) if memory.device == device)
        windows = [
            (n, memories[n][at : at + WINDOW]) for n in mine for at in range(0, len(memories[n]), WINDOW)
        ]
        with beside_training(device):
            weights = _weights(-(-max(len(window) for _, window in windows) // 4), device)
            sums = torch.stack([_sums(window, weights) for _, window in windows]).cpu().numpy()
        for (n, _), pair in zip(windows, sums, strict=True):
            found[n].update(pair.tobytes())
    return [one.digest() for one in found]


def _weights(count: int, device: torch.device) -> torch.Tensor:
    """Return two rows of odd weights. A column does not depend on `count`."""
    weights = torch.arange(1, 2 * count + 1, device=device).view(-1, 2).t().contiguous()
    for factor in (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D, 0x369DEA0F31A53F85):
        weights *= factor
        weights ^= weights >> 31
    return weights.bitwise_or_(1)


def _sums(window: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    if window.storage_offset() % 4 or len(window) % 4:
        window = torch.cat([window, window.new_zeros(-len(window) % 4)])
    words = window.view(torch.int32)
    return (words * weights[:, : len(words)]).sum(1)
