"""Spare a worker the work that has no bearing on the verdict of a job."""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache, lru_cache
from types import SimpleNamespace

import numpy as np

from ftkit.process import private_names
from ftkit.runtime import engine
from ftkit.runtime.state.generators import RandomGenerator


def take_shortcuts() -> None:
    """Change this process for good. No shortcut may affect a decision of the loops, loaders or adapters."""
    os.fsync = lambda descriptor: None  # No fault loses the page cache.
    _remember_numpy_state()
    engine.warm_up = cache(engine.warm_up)
    if registry := sys.modules.get("lightning.fabric.utilities.registry"):
        registry.entry_points = cache(registry.entry_points)
    if memory := sys.modules.get("accelerate.utils.memory"):
        memory.gc = SimpleNamespace(collect=lambda: 0)
    find_missing = cache(private_names._missing_from)
    private_names._missing_from = lambda place, names: find_missing(place, tuple(names))


def _remember_numpy_state() -> None:
    """Read NumPy's global generator only when its memory has changed, because NumPy reads it slowly."""
    address = np.random.get_bit_generator().ctypes.state_address
    common = np.random.get_state.__self__

    def remember(read):
        remembered = lru_cache(lambda memory, *arguments: read(*arguments))
        # The memory holds a Mersenne Twister's words and its position.
        return lambda *arguments: remembered(ctypes.string_at(address, 4 * 625), *arguments)

    def for_common(method):
        remembered = remember(lambda *arguments: method(RandomGenerator(common), *arguments))
        return lambda self, *rest: remembered(*rest) if self.generator is common else method(self, *rest)

    RandomGenerator.state_dict = for_common(RandomGenerator.state_dict)
    RandomGenerator.get = for_common(RandomGenerator.get)
    np.random.get_state = remember(common.get_state)
    np.random.get_state.__self__ = common
