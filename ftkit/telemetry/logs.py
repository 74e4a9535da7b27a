"""Turn a process's log records, uncaught exceptions and printed text into one JSON object per line.

The setting `log_format="json"` turns this on. It applies to the whole process, and cannot be turned off
again.

A trainer converts everything that Python writes to standard error once it has created its `Manager`. Handlers
that write to files keep their formats. Standard output is converted only under ftkit's launchers, because
another program may be parsing it. `ftkit launch` also converts earlier output, and that of C libraries and
child processes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import io
import json
import logging
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from typing import Any, TextIO

_START = '{"time": "'
_FIELDS = frozenset(("time", "level", "source", "message", "job", "replica", "rank", "quorum", "step"))


@dataclasses.dataclass
class Origin:
    """The fields that say which process has written a line. Unknown values are None."""

    source: str
    """The kind of process: `launch`, `trainer` or `keeper`."""
    job: str | None
    replica: str | None = None
    rank: int | None = None
    position: Callable[[], tuple[int | None, int | None]] = lambda: (None, None)
    """A function that returns the current quorum id and step. Any thread may call it."""

    def line(self, message: str, level: str = "INFO", **more: object) -> str:
        """Format a message as one line of JSON, with the time and the fields that identify this process.

        The result is pure ASCII and contains no line break.
        """
        quorum, step = self.position()
        now = datetime.datetime.fromtimestamp(time.time(), datetime.timezone.utc)
        fields = {"time": now.isoformat(timespec="milliseconds"), "level": level, "source": self.source}
        where = {"job": self.job, "replica": self.replica, "rank": self.rank, "quorum": quorum, "step": step}
        return json.dumps({**fields, **where, "message": message, **more})


_origin: Origin | None = None


def json_origin() -> Origin | None:
    """Return the fields that identify this process in JSON logs, or None if JSON logging is off."""
    return _origin


def parse_line(text: str) -> dict[str, Any] | None:
    """Return the fields of a line that `Origin.line` has written, or None for any other text."""
    if text.startswith(_START):
        with contextlib.suppress(ValueError, RecursionError):
            fields: dict[str, Any] = json.loads(text)
            return fields if fields.keys() >= _FIELDS else None
    return None


def use_json(origin: Origin, *, stdout: bool) -> None:
    """Format everything that this process writes to standard error as JSON from now on.

    If `stdout` is True, standard output is formatted too. Logging handlers that write to files keep their
    formats. A second call changes only `origin`, the fields that identify the process in each line.
    """
    global _origin
    is_first = _origin is None
    _origin = origin
    if not is_first:
        return
    streams = (sys.stderr, sys.__stderr__, sys.stdout, sys.__stdout__)
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    for handler in (handler for logger in loggers for handler in getattr(logger, "handlers", ())):
        if isinstance(handler, logging.StreamHandler) and handler.stream in streams:
            handler.setFormatter(_Formatter())
    # A handler on the root logger would make the script's own logging.basicConfig() do nothing.
    logging.lastResort = logging.StreamHandler(sys.stderr)
    logging.lastResort.setFormatter(_Formatter())
    _report_exceptions(sys.stderr)
    sys.stderr = _Lines(sys.stderr, "stderr")
    if stdout:
        sys.stdout = _Lines(sys.stdout, "stdout")


def _line(message: str, level: str = "INFO", **more: object) -> str:
    assert _origin is not None, "use_json has been called"
    return _origin.line(message, level, **more)


class _Formatter(logging.Formatter):
    """A formatter that puts a whole record, including its traceback, on one line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as JSON."""
        more = {"exception": self.formatException(record.exc_info)} if record.exc_info else {}
        more |= {"stack": record.stack_info} if record.stack_info else {}
        return _line(record.getMessage(), record.levelname, logger=record.name, **more)


def _report_exceptions(stderr: TextIO) -> None:
    """Install hooks that write each uncaught exception, with its traceback, as one line of JSON."""
    report = sys.excepthook

    def write(error: BaseException | None, text: str) -> None:
        if text:
            stderr.write(_line(f"{type(error).__name__}: {error}", "ERROR", exception=text.rstrip()) + "\n")
            stderr.flush()

    def in_main_thread(*failure: Any) -> None:
        text = io.StringIO()
        try:
            with contextlib.redirect_stderr(text):
                report(*failure)  # This hook may also set the exit code.
        finally:
            write(failure[1], text.getvalue())

    def in_other_thread(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_type is not SystemExit:
            write(failure.exc_value, "".join(traceback.format_exception(failure.exc_value)))

    sys.excepthook = in_main_thread
    if threading.excepthook is threading.__excepthook__:
        threading.excepthook = in_other_thread


class _Lines:
    """A replacement for `sys.stdout` or `sys.stderr` that wraps each line of text in a JSON object."""

    def __init__(self, stream: TextIO, name: str) -> None:
        self._stream = stream
        self._name = name
        self._unfinished = threading.local()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def isatty(self) -> bool:
        """Return False, so that libraries write no colours."""
        return False

    def write(self, text: str) -> int:
        """Write each complete line of `text` as JSON, and keep an unfinished line for the next call.

        A carriage return also ends a line, because progress bars use it instead of a newline.
        """
        if not isinstance(text, str):  # Some libraries write bytes to find out whether a stream is binary.
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        if text.endswith("\n") and parse_line(text):
            self._send([text[:-1]])
        else:
            *lines, self._unfinished.text = re.split(r"[\r\n]", getattr(self._unfinished, "text", "") + text)
            self._send(_line(line, logger=self._name) for line in lines if line.strip())
        return len(text)

    def writelines(self, texts: Iterable[str]) -> None:
        """Write several texts."""
        self.write("".join(texts))

    def flush(self) -> None:
        """Write any text that is still waiting for its newline, and flush the stream."""
        self.write("\n")
        self._stream.flush()

    def _send(self, lines: Iterable[str]) -> None:
        for line in lines:  # A single write keeps the line apart from those of other processes.
            self._stream.write(line + "\n")
            self._stream.flush()


class PlainFormatter(logging.Formatter):
    """A formatter for text logs that escapes terminal control characters.

    If a message has several lines, all lines after the first are indented.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as text.

        Only the first line starts at the left margin. A later line therefore cannot be mistaken for a new log
        record.
        """
        return "\n  ".join(map(plain, super().format(record).split("\n")))


def plain(text: str) -> str:
    """Replace line breaks and terminal control characters with visible escape codes.

    Text from a user can then be printed without starting a new line or controlling the terminal.
    """
    return text if text.isprintable() else "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in text)
