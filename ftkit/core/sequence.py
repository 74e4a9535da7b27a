"""Decide which all-reduces the members must compare before they start them (invariant I19).

Mismatched all-reduces make gloo abort the process, and NCCL hang or corrupt memory. All members of a quorum
have started the same all-reduces so far, so all of them predict the same next one. A member starts the
predicted all-reduce at once, and any other only after a comparison. A regular loop therefore compares nothing
after its first two steps. The module does no I/O.
"""

from __future__ import annotations

_MOST = 1 << 16
"""The number of predictions after which all are forgotten, because sizes may differ in every step."""


class Predictor:
    """Predicts each all-reduce of one quorum from its index in the step and from its predecessor."""

    def __init__(self) -> None:
        self._following: dict[tuple[int, int], int] = {}
        self._last = 0
        self.unconfirmed = 0
        """A hash of the all-reduces that must wait for a comparison, or 0 if none must."""
        self.is_surprise = False
        """Whether one of those contradicts a prediction, instead of only lacking one."""

    def add(self, index: int, signature: int) -> None:
        """Record the next all-reduce. `signature` is a hash of what must be equal on all members."""
        predicted = self._following.get((index, self._last))
        if self.unconfirmed or predicted != signature:
            self.unconfirmed = hash((self.unconfirmed, index, signature)) >> 2 or 1
            self.is_surprise |= predicted not in (None, signature)
            if len(self._following) >= _MOST:
                self._following.clear()
            self._following[index, self._last] = signature
        self._last = signature

    def confirm(self) -> None:
        """Record that all members have the same value of `unconfirmed`."""
        self.unconfirmed = 0
        self.is_surprise = False
