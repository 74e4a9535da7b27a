"""Show the progress of a long state transfer in the receiving replica's log and in `ftkit status`."""

from __future__ import annotations

import logging
from collections.abc import Callable

from transport import Progress

logger = logging.getLogger(__name__)

LONG_S = 1.0
"""The seconds after which a transfer counts as long. Shorter transfers report nothing."""

WARN_S = 10.0
"""The longest pause between two progress lines in the log, in seconds.

Once a transfer has run for this long, its progress is logged as warnings. Python hides lower log levels by
default, so the script would otherwise look hung.
"""


class TransferReport:
    """Reports one transfer. Use it as a context manager, and pass `update` to the transport."""

    def __init__(self, what: str, show: Callable[[int, int], None]) -> None:
        """Create the report.

        `what` describes the transfer, and is the start of each log line. `show` is called with the number of
        bytes that are done and the total number of bytes. When a long transfer ends, `show` is called with
        two zeros.
        """
        self._what = what
        self._show = show
        self._next_line_s = 2 * LONG_S
        self.last: Progress | None = None
        """The transport's latest report."""

    def __enter__(self) -> TransferReport:
        return self

    def __exit__(self, *error: object) -> None:
        if self.last is not None and self.last.elapsed_s >= LONG_S:
            self._show(0, 0)

    def update(self, progress: Progress) -> None:
        """Record the transport's progress, and log it if a line is due."""
        self.last = progress
        elapsed_s = progress.elapsed_s
        done = progress.bytes_done
        total = progress.bytes_total
        if elapsed_s < LONG_S:
            return
        self._show(done, total)
        if elapsed_s >= self._next_line_s and done < total:
            self._next_line_s = elapsed_s + min(elapsed_s, WARN_S)
            rest = f", about {(total - done) / progress.rate:.0f} s left" if progress.rate else ""
            level = logging.WARNING if elapsed_s >= WARN_S else logging.INFO
            figures = (100 * done // total, total / 1e6, elapsed_s, progress.rate / 1e6)
            logger.log(level, "%s: %d %% of %.0f MB after %.0f s (%.0f MB/s%s)", self._what, *figures, rest)
