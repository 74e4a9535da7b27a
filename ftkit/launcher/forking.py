"""Let a standby fork its successor, unless its imports have left something that two processes must not share.

The successor must be as good as a new process that has run the same imports. It therefore gets new seeds, and
it is not forked if a module has started a thread, opened a file or a GPU, or made a generator of its own.
"""

from __future__ import annotations

import os
import random
import socket
import sys
import time
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

_HARMLESS = {"/dev/null", "/dev/urandom", "jemalloc_bg_thd"}
"""The files and threads that a fork may leave behind. pyarrow's allocator copes without its thread."""
_UNSEEDED = "datasets.fingerprint"
"""This module's generator only names cache files and is never seeded, so a successor seeds it anew."""
_FEW_DRAWS = 100


class ForkCheck:
    """Compares this process with what it was before the imports."""

    def __init__(self) -> None:
        self._resources = _resources()
        self._generators: set[object] = set()
        self._states: list[object] = []
        self._python = random.Random()

    def note_generators(self) -> None:
        """Record the global generators. Call this between torch's import and those of the user's modules."""
        self._generators = {one for name in [*sys.modules] for one in _generators_of(name)}
        self._states = _states()
        self._python.setstate(random.getstate())

    def objection(self) -> str:
        """Return why this process must not be forked, or ""."""
        if _states() != self._states or not _leads_to(self._python, random.getstate()):
            return "an import has seeded or used a global random generator"
        for name in sorted(sys.modules.keys() - {_UNSEEDED}):
            if not self._generators.issuperset(_generators_of(name)):
                return f"{name} has created a random generator"
        if pid := _fork():  # OpenBLAS ends its threads before a fork, and starts them again when needed.
            os.waitpid(pid, 0)
        else:
            os._exit(0)
        left = {what for _, what in _resources() - self._resources} - _HARMLESS
        return f"an import has left these threads or open files: {', '.join(sorted(left))}" if left else ""


def fork_successor(descriptors: Sequence[int]) -> bool:
    """Leave a copy of this process to the launcher, and return True in that copy.

    `descriptors` become the copy's standard streams. It writes its process id to the first one.
    """
    launcher = os.getppid()
    sys.stdout.flush()
    if pid := _fork():
        os.waitpid(pid, 0)
        return False
    between = os.getpid()
    if _fork():
        os._exit(0)
    os.setsid()
    while os.getppid() == between:
        time.sleep(0.001)
    if os.getppid() != launcher:  # A launcher can wait only for its own children.
        os._exit(0)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
    sys.modules["torch"].default_generator.seed()  # Python has given `random` a new seed itself.
    sys.modules["numpy.random"].seed()
    for generator in _generators_of(_UNSEEDED):
        generator.seed()
    with suppress(OSError), socket.socket(fileno=os.dup(0)) as orders:
        orders.send(b"%d" % os.getpid())
    return True


def _fork() -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python counts the harmless threads too.
        return os.fork()


def _resources() -> set[tuple[str, str]]:
    """Return the place in /proc and the name of each thread and open file."""
    found = set()
    for path in (*Path("/proc/self/task").iterdir(), *Path("/proc/self/fd").iterdir()):
        with suppress(OSError):
            name = os.readlink(path) if path.is_symlink() else (path / "comm").read_text().strip()
            found.add((str(path), name))
    return {(path, name) for path, name in found if path != f"/proc/self/task/{os.getpid()}"}


def _states() -> list[object]:
    numpy_state = sys.modules["numpy.random"].get_state()
    return [numpy_state[1].tolist(), numpy_state[2], sys.modules["torch"].get_rng_state().tolist()]


def _leads_to(earlier: random.Random, state: object) -> bool:
    """Return whether a few draws from `earlier` give `state`. Libraries such as Lightning draw an id."""
    for _ in range(_FEW_DRAWS):
        if earlier.getstate() == state:
            return True
        earlier.getrandbits(32)
    return False


def _generators_of(name: str) -> list[Any]:
    """Return a module's variables that are random generators with a state."""
    numpy = sys.modules["numpy.random"]
    kinds = random.Random, numpy.Generator, numpy.RandomState, sys.modules["torch"].Generator
    values = [*getattr(sys.modules.get(name), "__dict__", {}).values()]
    return [one for one in values if issubclass(type(one), kinds) and type(one) is not random.SystemRandom]
