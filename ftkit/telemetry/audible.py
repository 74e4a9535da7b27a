"""Show ftkit's warnings on the console whatever a script does to `logging`, and pass some on.

A script often silences libraries by accident. `dictConfig` disables all loggers that exist, and most ranks
often log only errors, or only to a file. A warning then also goes to standard error.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from pathlib import Path

_TOOLS = ("cli", "dashboard", "etcd", "lab", "launcher")
"""The packages of ftkit that a trainer does not run."""

PREFIX = "WARNING: "
"""The beginning of a remark that the launcher keeps for its last lines."""

listeners: list[Callable[[logging.LogRecord], object]] = []
"""The functions that receive each warning about the result. Any thread may call them."""


class AboutResult(str):
    """The message of a warning that the job may train another model, or on other data, than the script means.

    The launcher's last lines and `ftkit report` repeat such a warning.
    """


class _AudibleLogger(logging.Logger):
    """A logger whose warnings and errors reach the console, even if it is disabled."""

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802  # It overrides a method.
        """Return whether a record is created."""
        return level >= logging.WARNING or super().isEnabledFor(level)

    def handle(self, record: logging.LogRecord) -> None:
        """Pass a record to the script's handlers if it wants that, and see that a warning is shown."""
        is_wanted = super().isEnabledFor(record.levelno)
        if is_wanted:
            super().handle(record)
        if record.levelno >= logging.WARNING and not (is_wanted and _reaches_console(self, record)):
            (logging.lastResort or logging.StreamHandler()).handle(record)
        for listener in listeners if isinstance(record.msg, AboutResult) else ():
            listener(record)


def _reaches_console(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """Return whether a handler is known to write an enabled record to standard output or standard error."""
    handlers: list[logging.Handler] = []
    holder: logging.Logger | None = logger
    while holder is not None:
        handlers += holder.handlers
        holder = holder.parent if holder.propagate else None
    console = (sys.stderr, sys.stdout, sys.__stderr__, sys.__stdout__)
    return bool(logger.filter(record)) and any(
        getattr(handler, "stream", False) in console
        and handler.level <= record.levelno
        and handler.filter(record)
        for handler in handlers or filter(None, [logging.lastResort])
    )


@cache
def make_audible() -> None:
    """Change the loggers of ftkit's modules for good, also of those that the script imports later."""
    for package in ("ftkit", "transport"):
        root = Path(import_module(package).__path__[0])
        for path in root.rglob("*.py"):
            parts = path.relative_to(root).with_suffix("").parts
            if parts[0] not in _TOOLS and parts[-1] != "__init__":
                logging.getLogger(".".join((package, *parts))).__class__ = _AudibleLogger
