"""Keep the last Python traceback in a rank's output, so that the launcher can show it when it gives up."""

from __future__ import annotations

import re
from collections import deque

from ftkit.core.exits import ASSERTION

_HEADER = "Traceback (most recent call last):"
_RANK = re.compile(r"^\[rank\d+\]: ")
"""The prefix that `torch.distributed` gives each line of a traceback."""
_MOST_LINES = 60
WATCHDOG = "NCCL's watchdog has aborted the process:"
"""The first of `lines` if the last exception is that of torch's watchdog thread, which has no traceback."""
_WATCHDOG_ERROR = re.compile(
    r"(?:watchdog thread terminated with exception:|Aborting process on rank \d+ due to) (.*)"
)
"""The last words of `ProcessGroupNCCL`, and those of `ProcessGroupNCCL2`, which torch uses from 2.15 on."""
_ASSERTION = re.compile(r"block: \[[\d,]+\], thread: \[[\d,]+\] Assertion ")
"""The line that CUDA prints for each thread of a kernel whose assertion has failed."""


class LastTraceback:
    """One thread passes the output to `read`, and any thread may read `lines`."""

    def __init__(self) -> None:
        self._lines: tuple[str, ...] = ()
        self._open: deque[str] | None = None
        self._has_asserted = False

    @property
    def lines(self) -> tuple[str, ...]:
        """The last complete traceback. It ends with the first line of the exception.

        That line also names a kernel's failed assertion, which cuBLAS or NCCL may report as its own error.
        """
        lines = self._lines
        if lines and self._has_asserted and ASSERTION not in lines[-1]:
            return (*lines[:-1], f"{lines[-1]} ({ASSERTION})")
        return lines

    def read(self, line: str) -> None:
        """Take the next line of the output."""
        line = _RANK.sub("", line.rstrip())
        if line.endswith(_HEADER):  # A progress bar may precede it.
            self._open = deque(maxlen=_MOST_LINES)
        elif _ASSERTION.search(line):
            self._has_asserted = True
        elif found := _WATCHDOG_ERROR.search(line):
            self._lines = (WATCHDOG, f"DistBackendError: {found[1]}")
        elif self._open is not None and line:
            self._open.append(line)
            if not line.startswith(" "):
                self._lines = (_HEADER, *self._open)
                self._open = None
