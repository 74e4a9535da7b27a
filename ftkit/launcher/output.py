"""Merge the output of many ranks into one terminal, and prefix each line with its rank's name."""

from __future__ import annotations

import contextlib
import io
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from typing import IO

from ftkit.launcher.json_lines import OWN_LABEL, as_json
from ftkit.launcher.spool import Spool
from ftkit.telemetry.logs import json_origin, plain

_COLOURS = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)
LONGEST_LINE = 64 * 1024
"""The length at which a line is split, so that output without newlines cannot exhaust memory."""


class Console:
    """A thread-safe writer of labelled lines. It drops a line if the write fails, as on a full disk."""

    def __init__(self, out: IO[str], *, colour: bool, width: int) -> None:
        if isinstance(out, io.TextIOWrapper):
            # The terminal's encoding may lack a character that a rank prints.
            out.reconfigure(errors="replace")
        self._out = out
        self._colour = colour
        self._width = width
        self._lock = threading.Lock()

    def line(self, label: str, text: str, index: int = 0) -> None:
        """Write one line with a label as its prefix. The launcher's own lines also get the time of day."""
        head = f"[{label}]"
        if self._colour:
            head = f"\x1b[{_COLOURS[index % len(_COLOURS)]}m{head}\x1b[0m"
        if (origin := json_origin()) is not None:
            text = as_json(origin, label, text)
        else:
            if label == OWN_LABEL:  # A rank's output may have colours, but these messages quote users' texts.
                text = time.strftime("%H:%M:%S ") + "\n".join(map(plain, text.split("\n")))
            text = f"{head}{' ' * max(0, self._width - len(label))} {text}"
        # A write error, as in `ftkit launch … | head`, must not stop training.
        with self._lock, contextlib.suppress(OSError, ValueError):
            self._out.write(f"{text}\n")
            self._out.flush()


@contextlib.contextmanager
def log_file(path: Path | None) -> Iterator[Callable[[str], object]]:
    """Yield a function that appends text to a file, if there is one. It never waits for a stalled disk."""
    if path is None:
        yield lambda text: None
        return

    # The folder is created only once in each start, or it would be in the way of a deployment.
    create_folder = cache(partial(path.parent.mkdir, parents=True, exist_ok=True))

    def append(data: bytes) -> int:
        create_folder()
        with path.open("ab") as file:
            return file.write(data)

    spool = Spool(f"log file {path}", append)
    try:
        yield lambda text: spool.write(text.encode())
    finally:
        spool.finish()


def forward_output(
    output: IO[str],
    console: Console,
    label: str,
    index: int,
    log: Path | None = None,
    watch: Callable[[str], None] = lambda line: None,
) -> None:
    """Copy one rank's output line by line to the console and the optional log file, until end-of-file.

    Open `output` with universal newlines, because progress bars end their lines with a carriage return.
    `watch` receives each line too.
    """

    def for_file(text: str) -> str:
        origin = json_origin()
        return text if origin is None else as_json(origin, label, text.removesuffix("\n")) + "\n"

    with output, log_file(log) as keep:
        keep(for_file(f"--- {label} started {time.strftime('%Y-%m-%d %H:%M:%S')}\n"))
        while line := output.readline(LONGEST_LINE):
            watch(line)
            keep(for_file(line))
            console.line(label, line.removesuffix("\n"), index)
