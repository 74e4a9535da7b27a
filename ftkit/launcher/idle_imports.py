"""Let a standby import its modules while a core is idle, and rest while the training needs all cores.

A lower priority would not do. Only root may raise it again, the threads that a library starts during its
import would keep it, and Linux by default ignores it between sessions.
"""

from __future__ import annotations

import contextlib
import select
import sys
import time
from pathlib import Path

REST = 20
"""How many seconds the imports rest for each second in which they have competed for a core."""
LONGEST_REST_S = 2.0


class IdleImports:
    """A context in which each import first rests, if the previous one has had to wait for a core.

    The rests end as soon as the descriptor `until_readable` has data or is closed.
    """

    def __init__(self, until_readable: int) -> None:
        self._descriptor = until_readable
        self._mark()

    def __enter__(self) -> None:
        sys.meta_path.insert(0, self)

    def __exit__(self, *error: object) -> None:
        sys.meta_path.remove(self)

    def find_spec(self, *_arguments: object, **_options: object) -> None:
        """Rest if necessary, and leave the search for the module to Python's own finders."""
        competed_s = min(_waited_s() - self._waited_s, time.process_time() - self._ran_s)
        if competed_s > 0:
            select.select([self._descriptor], [], [], min(REST * competed_s, LONGEST_REST_S))
            self._mark()

    def _mark(self) -> None:
        self._waited_s = _waited_s()
        self._ran_s = time.process_time()


def _waited_s() -> float:
    """Return for how long the main thread has waited for a core so far, or 0 if the kernel does not tell."""
    with contextlib.suppress(OSError):
        return int(Path("/proc/self/schedstat").read_bytes().split()[1]) / 1e9
    return 0.0
