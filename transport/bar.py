"""Show the progress of a fetch as a bar on a terminal, or as periodic lines in a log."""

from __future__ import annotations

import shutil
import time
from typing import Final, TextIO

from transport.api import Progress
from transport.closing import Closing

LINE_S: Final = 5.0
"""The number of seconds between two progress lines when the output is not a terminal."""


def megabytes(count: float) -> str:
    """Format a number of bytes with a suitable unit."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.2f} GiB"


class Bar(Closing):
    """A progress bar that writes to a stream. As a context manager, it writes a final newline on exit."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._tty = stream.isatty()
        self._next = time.monotonic() + (0.0 if self._tty else LINE_S)
        self._width = 0

    def __call__(self, progress: Progress) -> None:
        """Update the progress display. Calls that follow the last update too closely are ignored."""
        done = progress.bytes_done == progress.bytes_total
        now = time.monotonic()
        if now < self._next and not (done and self._tty):
            return
        self._next = now + (0.1 if self._tty else LINE_S)
        text = self.text(progress)
        if not self._tty:
            self._stream.write(f"{text}\n")
        else:
            columns = shutil.get_terminal_size().columns
            room = columns - len(text) - 4
            if room >= 10:
                fraction = progress.bytes_done / max(1, progress.bytes_total)
                filled = int(min(room, 40) * fraction)
                text = f"[{'#' * filled}{'.' * (min(room, 40) - filled)}] {text}"
            text = text[: columns - 1]
            self._stream.write("\r" + text.ljust(self._width))
            self._width = len(text)
        self._stream.flush()

    def text(self, progress: Progress) -> str:
        """Return the percentage, bytes, rate, remaining time and number of sources as one line."""
        left = progress.bytes_total - progress.bytes_done
        percent = 100 * progress.bytes_done // max(1, progress.bytes_total) if left else 100
        parts = [f"{percent:3d} %", f"{megabytes(progress.bytes_done)} of {megabytes(progress.bytes_total)}"]
        if progress.rate > 0:
            parts.append(f"{megabytes(progress.rate)}/s")
            if left:
                parts.append(f"{left / progress.rate:.0f} s left")
        parts.append(f"{progress.num_sources} source{'s' if progress.num_sources != 1 else ''}")
        return ", ".join(parts)

    def close(self) -> None:
        """End the line that the bar is drawn on."""
        if self._width:
            self._stream.write("\n")
            self._stream.flush()
