"""Measure how far two undisturbed runs drift apart, and derive each value's tolerance. This does no I/O."""

from __future__ import annotations

import math
from collections import defaultdict

from ftkit.portcheck.records import GRADIENTS, WEIGHTS, Fingerprint, Value, Values

LIMIT = 0.01
"""The largest relative tolerance with which a value counts as compared."""
_FACTOR = 30
"""A tolerance is this multiple of the noise, because one pair of runs is a small sample."""
_EPSILON = 1e-7


def numbers(value: Value) -> list[float]:
    """Return a number, or the sketch of a tensor. Only tensors of floating-point numbers have one."""
    return [*value.sketch] if isinstance(value, Fingerprint) else [*map(float, value.split())]


def size(value: Value) -> float:
    """Return the length of a value's numbers."""
    return math.hypot(*numbers(value))


def distance(one: Value, other: Value) -> float:
    """Return the distance between two values, which is infinite if they differ in no measurable way."""
    if len({value.checksum if isinstance(value, Fingerprint) else value for value in (one, other)}) == 1:
        return 0.0
    ours, theirs = numbers(one), numbers(other)
    found = math.dist(ours, theirs) if ours and len(ours) == len(theirs) else math.inf
    return found if math.isfinite(found) else math.inf


def error(one: Value, other: Value) -> float:
    """Return the distance between two values, relative to the larger one."""
    found = distance(one, other)
    return found / (max(size(one), size(other)) or 1) if 0 < found < math.inf else found


class Noise:
    """The largest differences that undisturbed runs have shown up to some update."""

    def __init__(self) -> None:
        self._spread: dict[str, float] = defaultdict(float)
        self._size: dict[str, float] = defaultdict(float)
        self._relative: dict[str, float] = defaultdict(float)
        self.too_large: set[str] = set()
        """The values whose tolerance has exceeded `LIMIT`."""

    @property
    def of_training(self) -> float:
        """The relative noise of the gradients, which is 0 if the training is deterministic."""
        return self._relative[GRADIENTS]

    def add(self, usual: Values, repeated: Values) -> None:
        """Measure the values of one update in two undisturbed runs."""
        for name in usual.keys() & repeated.keys():
            if (found := distance(usual[name], repeated[name])) or self._spread[name]:
                self._spread[name] = max(self._spread[name], found)
                self._size[name] = max(self._size[name], size(usual[name]))
                self._relative[name] = self._spread[name] / (self._size[name] or 1)
        # A value that varies in a deterministic training is something like a time, which a fault changes.
        limit = LIMIT / _FACTOR if self.of_training else 0
        self.too_large = {name for name, noise in self._relative.items() if noise > limit}

    def allows(self, name: str, usual: Value, value: Value) -> bool:
        """Return whether noise can explain a difference.

        A tensor that is too noisy for an "ok" can still differ by far more than its noise.
        """
        is_tensor = isinstance(usual, Fingerprint)
        if name in self.too_large and not (is_tensor and self.of_training):
            return True
        # A value may have been equal by chance. Tensors follow the weights, and numbers such as a loss vary
        # as the gradients do.
        inherited = min(self.of_training, self._relative[WEIGHTS] if is_tensor else math.inf, LIMIT / _FACTOR)
        floor = max(inherited, _EPSILON) * size(usual) if self.of_training else 0
        return distance(usual, value) <= _FACTOR * max(self._spread[name], floor)

    @property
    def tolerance(self) -> float:
        """The relative tolerance of the gradients."""
        return _FACTOR * max(self.of_training, _EPSILON) if self.of_training else 0
