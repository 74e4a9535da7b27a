"""Show the progress of a fetch as a bar on a terminal, or as periodic lines in a log."""

from __future__ import annotations

import time
from typing import Final, TextIO

from rich import progress as columns
from rich.console import Console

from transport.api import Progress
from transport.closing import Closing

LINE_S: Final = 5.0
"""The number of seconds between two progress lines when the output is not a terminal."""


class Bar(Closing):
    """A progress bar that writes to a stream. As a context manager, it restores the terminal on exit."""

    def __init__(self, stream: TextIO) -> None:
        self._console = Console(file=stream)
        self._bar = columns.Progress(
            *([columns.BarColumn()] if self._console.is_interactive else []),
            columns.TaskProgressColumn(),
            columns.DownloadColumn(),
            columns.TransferSpeedColumn(),
            columns.TimeRemainingColumn(),
            "{task.description}",
            console=self._console,
        )
        self._task = self._bar.add_task("", total=None)
        self._next_line_at = time.monotonic() + LINE_S

    def __call__(self, progress: Progress) -> None:
        """Update the bar, or write a line if one is due."""
        sources = f"{progress.num_sources} source{'s' if progress.num_sources != 1 else ''}"
        self._bar.update(
            self._task, completed=progress.bytes_done, total=progress.bytes_total, description=sources
        )
        if self._console.is_interactive:
            self._bar.start()
        elif time.monotonic() >= self._next_line_at:
            self._next_line_at = time.monotonic() + LINE_S
            self._console.print(self._bar)

    def close(self) -> None:
        """Stop redrawing, and leave the last state of the bar on the terminal."""
        self._bar.live.stop()
