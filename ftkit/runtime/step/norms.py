"""Measure the norm of this rank's own gradients before they are averaged, without waiting for a GPU."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import cast

import torch

from ftkit.runtime.state.host_copy import HostCopy
from ftkit.runtime.state.torch_inside import norms

_Passes = list[list[tuple[float | HostCopy, float]]]
"""For each backward pass of a step, the norms of its pieces, each with the number that has divided it."""

_SLICE = 1 << 20
"""The number of elements that are converted at once, which take at most 8 MB."""


def _norm_of(flat: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return a tensor's norm in `dtype`. torch converts it by a copy, except to float32 on a GPU."""
    if len(flat) > _SLICE and dtype != flat.dtype and (flat.is_cpu or dtype != torch.float32):
        flat = torch.stack([_norm_of(part, dtype) for part in torch.split(flat, _SLICE)])
    return cast(torch.Tensor, torch.linalg.vector_norm(flat, dtype=dtype))


class Norms:
    """The norms of the current step's gradients, one for each backward pass that is averaged."""

    def __init__(self) -> None:
        self._read_scale: Callable[[], float] | None = None
        """A function that reads the scale, if a scaler skips the updates whose gradients are not finite."""
        self._unread: deque[_Passes] = deque()
        self.begin()

    def follow(self, scaler: torch.amp.GradScaler | None) -> None:
        """Read the loss scale from `scaler`, if there is one and it is enabled."""
        if scaler is not None and scaler.is_enabled():
            self._read_scale = scaler.get_scale

    def note_unknown_scaler(self) -> None:
        """Record a scaler whose scale ftkit cannot read. All its overflows count as ordinary."""
        self._read_scale = self._read_scale or (lambda: 1.0)

    def loss_scale(self, *, reads: bool) -> float | None:
        """Return the scale, or None without a scaler. Without `reads`, return 0 and do not wait for a GPU."""
        if self._read_scale is None or self.withholds:  # torch's scaler is noticed within a step.
            return None
        return self._read_scale() if reads else 0.0

    def begin(self, *, is_exact: bool = False, withholds: bool = False) -> None:
        """Forget the previous step. `is_exact` means that the norms decide whether this one commits."""
        self.is_exact = is_exact
        self.withholds = withholds and not self._read_scale
        """Whether zeros are averaged in place of a tensor whose norm is not finite.

        The vote refuses that step anyway (I20), but a script that checks the averages would raise before the
        vote, on all replicas. A scaler must see its overflows.
        """
        self._passes: _Passes = [[]]

    def add(self, gradients: torch.Tensor, *, divided_by: float = 1, last: bool = True) -> None:
        """Measure a tensor before its all-reduce starts. `last` ends the pass.

        On a GPU, the result reaches the host ahead of that all-reduce, for which the step waits anyway.
        """
        flat = gradients if gradients.dim() == 1 else gradients.reshape(-1)
        if flat.is_cpu and flat.dtype is torch.float32 and math.isfinite(squares := flat.dot(flat).item()):
            norm: float | HostCopy = math.sqrt(squares)
        else:  # A scaler would apply finite values whose squares overflow, so their norm must stay finite.
            least = torch.float64 if self.is_exact and self._read_scale else torch.float32
            measured = _norm_of(flat, torch.promote_types(flat.dtype, least))
            norm = HostCopy(measured)
            if self.withholds and divided_by and not (flat.is_cpu and measured < math.inf):
                gradients.masked_fill_(~(measured < math.inf), 0)
        self._passes[-1].append((norm, divided_by))
        if last:
            self._passes.append([])

    def add_all(self, gradients: Sequence[torch.Tensor]) -> None:
        """Measure all gradients of a pass that has no all-reduce, and leave them as they are."""
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for norm in norms(gradients):
            by_device.setdefault(norm.device, []).append(norm)
        for found in by_device.values():
            self.add(torch.stack(found), last=False)
        self._passes.append([])

    def add_shared(self, tensor: torch.Tensor) -> None:
        """Check that a tensor is finite before it enters the peers' passes and spoils their gradients."""
        if self.is_exact and tensor.is_floating_point():
            self.add(tensor.detach(), divided_by=0)  # Zero times infinity is NaN. The tensor stays as it is.

    def read(self) -> list[float]:
        """Return the norm of each pass."""
        self._unread.clear()
        return _read(self._passes)

    def read_arrived(self) -> tuple[list[float], int] | None:
        """Return the norms of a step that the GPU has finished, and how many steps have followed it.

        That is the first such step with a norm that is not finite, or else the latest one. The result is
        None if the GPU has finished no step since the last call. Call this once in each step.
        """
        self._unread.append(self._passes)
        found: list[float] | None = None
        while self._unread and _has_arrived(self._unread[0]) and all(map(math.isfinite, found or ())):
            found = _read(self._unread.popleft())
        return None if found is None else (found, len(self._unread))


def _has_arrived(passes: _Passes) -> bool:
    return all(isinstance(norm, float) or norm.is_ready() for parts in passes for norm, _ in parts)


def _read(passes: _Passes) -> list[float]:
    return [
        math.hypot(*[(norm if isinstance(norm, float) else float(norm.get())) * by for norm, by in parts])
        for parts in passes
        if parts
    ]
