"""Decide which all-reduces the members must compare before they start them (invariant I19).

Mismatched all-reduces make gloo abort the process, and NCCL hang or corrupt memory. All members of a quorum
have started the same all-reduces so far, so all of them predict the same next one. A member starts the
predicted all-reduce at once, and any other only after a comparison. A regular loop therefore compares nothing
after its first two steps.

The predictions need not be right, but they must be equal on all members. A new quorum keeps them if its
members hold the same ones, and a member without any receives them at the end of the heal. The buckets of the
quorum's first steps then overlap with the backward pass. The module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

_MOST = 1 << 16
"""The number of predictions after which all are forgotten, because sizes may differ in every step."""

_MOST_KEPT = 1 << 12
"""The most predictions that a new quorum keeps. They must fit into one vote."""

_LOWEST = -(1 << 62)


class Predictor:
    """Predicts each all-reduce from its index in the step and from its predecessor."""

    def __init__(self) -> None:
        self._following: dict[int, int] = {}
        self._last = 0
        self._committed = 0
        """The signature of the last all-reduce of the last committed step."""
        self.heal_ballot: list[int] = []
        """This member's part of a MAX all-reduce after a heal, whose result goes to `adopt`."""
        self.unconfirmed = 0
        """A hash of the all-reduces that must wait for a comparison, or 0 if none must."""
        self.is_surprise = False
        """Whether one of those contradicts a prediction, instead of only lacking one."""

    def add(self, index: int, signature: int) -> None:
        """Record the next all-reduce. `signature` is a 32-bit hash of what must be equal on all members."""
        key = index << 32 | self._last
        predicted = self._following.get(key)
        if self.unconfirmed or predicted != signature:
            self.unconfirmed = hash((self.unconfirmed, index, signature)) >> 2 or 1
            self.is_surprise |= predicted not in (None, signature)
            if len(self._following) >= _MOST:
                self._following.clear()
            self._following[key] = signature
        self._last = signature

    def confirm(self) -> None:
        """Record that all members have the same value of `unconfirmed`."""
        self.unconfirmed = 0
        self.is_surprise = False

    def commit(self) -> None:
        """Record that the step is committed. A new quorum continues from here."""
        self._committed = self._last

    def _encode(self) -> list[int]:
        """Return the predictions as non-negative integers, or [] if there are none or too many."""
        if not 0 < len(self._following) <= _MOST_KEPT:
            return []
        return [self._committed, *(number for item in sorted(self._following.items()) for number in item)]

    def greeting(self) -> list[int]:
        """Return this member's part of a MAX all-reduce, whose result goes to `met`."""
        own = self._encode()
        digest = hash(tuple(own)) >> 2
        return [len(own), False, digest, -digest] if own else [0, True, _LOWEST, _LOWEST]

    def met(self, reduced: Sequence[int]) -> None:
        """Keep the predictions if all members hold them. Pass them on if some members hold none."""
        length, is_lacking, highest, lowest = reduced
        common = (self._encode() or [0] * length) if highest == -lowest else []
        self.adopt([] if is_lacking else common)
        self.heal_ballot = common if is_lacking else []

    def adopt(self, numbers: Sequence[int]) -> None:
        """Replace the predictions with those that `numbers` encodes."""
        self._last = self._committed = numbers[0] if numbers else 0
        self._following = dict(zip(numbers[1::2], numbers[2::2], strict=True))
        self.confirm()
