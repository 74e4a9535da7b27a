"""Seed the global random number generators of a checked process, and observe how the script uses them."""

from __future__ import annotations

import threading
import zlib

import torch

from ftkit.runtime.state.generators import find_generators


class Generators:
    """The global generators of this process. The draws in a loader's workers are not observed."""

    def __init__(self) -> None:
        self._states: dict[str, str] = {}
        """The states after the check's last seed."""
        self._is_common = False
        self._last_seed = 0
        self._streams: dict[str, int] = {}
        self._drawn: set[str] = set()

    def seed(self, key: object, *, is_common: bool = True, exactly: int | None = None) -> None:
        """Seed the generators from a key, or as `manager.seed` does for the seed `exactly`.

        `is_common` says that the next states will differ between the processes only if they do so without the
        check. A background thread must not disturb the script's numbers, so it seeds nothing.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        self._look()
        self._last_seed = seed = zlib.crc32(repr(key).encode()) if exactly is None else exactly
        self._is_common = is_common and exactly is None
        torch.cuda.manual_seed_all(seed)
        for name, generator in find_generators({}, lambda: None).items():
            generator.seed(seed % 2**32 if name == "numpy" else seed)
            self._states[name] = generator.state_dict()

    def _look(self) -> None:
        for name, generator in find_generators({}, lambda: None).items():
            state = generator.state_dict()
            if state != self._states.get(name, state):
                self._drawn.add(name)
            if self._is_common:
                self._streams[name] = zlib.crc32(state.encode(), self._streams.get(name, 0))

    def seed_of_script(self) -> int | None:
        """Return the seed that the script has given torch since the check's last one."""
        return None if torch.initial_seed() == self._last_seed else torch.initial_seed()

    def report(self) -> tuple[dict[str, int], set[str]]:
        """Return `Update.streams`, and the generators that have changed since the last call."""
        drawn = self._drawn
        self._drawn = set()
        return dict(self._streams), drawn


GENERATORS = Generators()
