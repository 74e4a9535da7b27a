"""Turn a process's log records, uncaught exceptions and printed text into one JSON object per line.

This is the setting `log_format="json"`. The format applies to the whole process and cannot be turned off.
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
    """`launch`, `trainer` or `keeper`."""
    job: str | None
    replica: str | None = None
    rank: int | None = None
    position: Callable[[], tuple[int | None, int | None]] = lambda: (None, None)
    """A function that returns the current quorum id and step. Any thread may call it."""

    def line(self, message: str, level: str = "INFO", **more: object) -> str:
        """Return one JSON object, which is pure ASCII and contains no line break."""
        quorum, step = self.position()
        now = datetime.datetime.fromtimestamp(time.time(), datetime.timezone.utc)
        fields = {"time": now.isoformat(timespec="milliseconds"), "level": level, "source": self.source}
        where = {"job": self.job, "replica": self.replica, "rank": self.rank, "quorum": quorum, "step": step}
        return json.dumps({**fields, **where, "message": message, **more})


_origin: Origin | None = None


def json_origin() -> Origin | None:
    """Return this process's origin if it logs JSON, and otherwise None."""
    return _origin


def parse_line(text: str) -> dict[str, Any] | None:
    """Return the fields of a line that `Origin.line` has written, or None for any other text."""
    if text.startswith(_START):
        with contextlib.suppress(ValueError, RecursionError):
            fields: dict[str, Any] = json.loads(text)
            return fields if fields.keys() >= _FIELDS else None
    return None


def use_json(origin: Origin, *, stdout: bool) -> None:
    """Write JSON to standard error from now on, and with `stdout` to standard output too.

    A second call only replaces the origin. Handlers that write to files keep their formats.
    """
    global _origin
    is_first, _origin = _origin is None, origin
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
    """Write each uncaught exception as one line."""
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
        self._stream, self._name = stream, name
        self._unfinished = threading.local()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def isatty(self) -> bool:
        """Return False, so that libraries write no colours."""
        return False

    def write(self, text: str) -> int:
        """Write the complete lines. A carriage return also ends a line, because progress bars use it."""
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
        """End the unfinished line, if there is one."""
        self.write("\n")
        self._stream.flush()

    def _send(self, lines: Iterable[str]) -> None:
        for line in lines:  # A single write keeps the line apart from those of other processes.
            self._stream.write(line + "\n")
            self._stream.flush()


class PlainFormatter(logging.Formatter):
    """A formatter for text logs that escapes terminal control characters. It indents further lines."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as text in which no line of a message can pass for another record."""
        return "\n  ".join(map(plain, super().format(record).split("\n")))


def plain(text: str) -> str:
    """Escape line breaks and terminal control characters, so that a user's text is shown as it is."""
    return text if text.isprintable() else "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in text)
