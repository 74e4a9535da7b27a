"""Estimate what the frozen weights cost a join. A wrong estimate costs only time (invariant I14)."""

from __future__ import annotations

import time

import torch

from ftkit.runtime.state.digest import checksums, plain_tensors
from ftkit.runtime.state.region import MIN_BYTES
from ftkit.runtime.state.registry import StateRegistry
from transport.state.manifest import checksum
from transport.state.tensors import is_ordinary, memory_of, memory_view

_SAMPLES = 64
_TIMED_BYTES = 32 << 20


def frozen_weights(state: StateRegistry) -> list[torch.Tensor]:
    """Return this rank's large dense tensors of the parameters that are not trained."""
    parts = plain_tensors(p for p in dict.fromkeys(state.stored_parameters()) if not p.requires_grad)
    return [part for part in parts if is_ordinary(part) and part.is_contiguous() and part.nbytes >= MIN_BYTES]


def sample_hashes(tensors: list[torch.Tensor]) -> list[int]:
    """Hash a few bytes of each tensor. That tells loaded weights from randomly initialized ones."""
    return checksums(memory_of(one)[:: one.nbytes // _SAMPLES | 1] for one in tensors)


def checksum_s(tensors: list[torch.Tensor]) -> float:
    """Return how long the checksums of these tensors take. Those on a GPU take almost no time."""
    on_host = [one for one in tensors if one.is_cpu]
    if not on_host:
        return 0.0
    timed = memory_of(max(on_host, key=torch.numel))[:_TIMED_BYTES]
    began = time.thread_time()
    checksum([memory_view(timed)])
    return (time.thread_time() - began) / len(timed) * sum(one.nbytes for one in on_host)
