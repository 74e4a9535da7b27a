"""Spare a worker the work that has no bearing on the verdict of a job."""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache
from types import SimpleNamespace

import numpy as np

from ftkit.runtime import engine, private_names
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
    """Encode NumPy's global generator only when its memory has changed, because NumPy reads it slowly."""
    address = np.random.get_bit_generator().ctypes.state_address
    encode, common = RandomGenerator.state_dict, np.random.get_state.__self__
    remembered = cache(lambda memory: encode(RandomGenerator(common)))

    def state_dict(self: RandomGenerator) -> str:
        if self.generator is not common:
            return encode(self)
        return remembered(ctypes.string_at(address, 4 * 625))  # a Mersenne Twister's words and its position

    RandomGenerator.state_dict = state_dict
