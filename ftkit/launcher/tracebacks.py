"""Keep the last Python traceback in a rank's output, so that the launcher can show it when it gives up."""

from __future__ import annotations

import re
from collections import deque

_HEADER = "Traceback (most recent call last):"
_RANK = re.compile(r"^\[rank\d+\]: ")
"""The prefix that `torch.distributed` gives each line of a traceback."""
_MOST_LINES = 60
WATCHDOG = "NCCL's watchdog has aborted the process:"
"""The first of `lines` if the last exception is that of torch's watchdog thread, which has no traceback."""
_WATCHDOG_ERROR = re.compile(r"watchdog thread terminated with exception: (.*)")


class LastTraceback:
    """One thread passes the output to `read`, and any thread may read `lines`."""

    def __init__(self) -> None:
        self.lines: tuple[str, ...] = ()
        """The last complete traceback. It ends with the first line of the exception."""
        self._open: deque[str] | None = None

    def read(self, line: str) -> None:
        """Take the next line of the output."""
        line = _RANK.sub("", line.rstrip())
        if line.endswith(_HEADER):  # A progress bar may precede it.
            self._open = deque(maxlen=_MOST_LINES)
        elif found := _WATCHDOG_ERROR.search(line):
            self.lines = (WATCHDOG, f"DistBackendError: {found[1]}")
        elif self._open is not None and line:
            self._open.append(line)
            if not line.startswith(" "):
                self.lines = (_HEADER, *self._open)
                self._open = None
