"""Run the state machine `Rank` under a lock, because several threads report events to it."""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

from ftkit.core.rank import Rank


class LockedRank(Rank):
    """A `Rank` whose methods hold `lock`. Other code may read single attributes, but assigns none.

    Direct calls of the parts `loop`, `drift` and `dispute` take no lock.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.lock = threading.RLock()
        """Hold this lock to make several calls atomic. Take no other lock meanwhile, and do no I/O."""
        super().__init__(*args, **kwargs)


def _locked(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def call(self: LockedRank, *args: object, **kwargs: object) -> object:
        with self.lock:
            return method(self, *args, **kwargs)

    return call


for _name, _method in inspect.getmembers(Rank, inspect.isfunction):
    # `leaves_now` only reads, and is called under the mailbox's lock, which a signal handler may need.
    # `compares` only reads too.
    if not _name.startswith("_") and _name not in ("leaves_now", "compares"):
        setattr(LockedRank, _name, _locked(_method))
