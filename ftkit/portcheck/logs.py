"""Notice when a script writes to a file that it keeps open, such as a log. No audit event reports that."""

from __future__ import annotations

import weakref
from contextlib import suppress
from typing import IO, Any


class OpenFiles:
    """The files that this process has opened for writing. It keeps none of them alive."""

    def __init__(self) -> None:
        self._positions: dict[weakref.ref[IO[Any]], int | None] = {}

    def add(self, file: IO[Any]) -> None:
        """Watch a file from the next call of `extended` on, because a header does not make it a log."""
        self._positions[weakref.ref(file)] = None

    def extended(self) -> set[str]:
        """Return the files that this process has written to since the last call, even only to a buffer."""
        found = set()
        for reference in [*self._positions]:
            before = self._positions.pop(reference)
            with suppress(OSError, ValueError):  # The file is closed.
                if file := reference():
                    self._positions[reference] = file.tell()
                    if before not in (None, self._positions[reference]):
                        found.add(file.name)
        return found
