"""Show the warnings about the result on the console whatever a script does to `logging`, and pass them on.

A script often silences libraries by accident. `dictConfig` disables all loggers that exist, and most ranks
often log only errors, or only to a file. A warning about the result then also goes to standard error, unless
a filter of its own logger rejects it. All other records obey the script's configuration.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

PREFIX = "WARNING: "
"""The beginning of a remark that the launcher keeps for its last lines."""

listeners: list[Callable[[logging.LogRecord], object]] = []
"""The functions that receive each warning about the result. Any thread may call them."""


class AboutResult(str):
    """The message of a warning that the job may train another model, or on other data, than the script means.

    The launcher's last lines and `ftkit report` repeat such a warning.
    """


class ResultLogger:
    """The logger of a module that may warn about the result. It forwards every call to the real logger."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._logger, name)

    def warning(self, text: object, *args: object, **options: Any) -> None:
        """Log a warning. If it is `AboutResult`, see that it is shown, and tell the listeners."""
        logger = self._logger
        logger.warning(text, *args, stacklevel=2, **options)
        if not isinstance(text, AboutResult):
            return
        record = logger.makeRecord(logger.name, logging.WARNING, "", 0, text, args, None)
        is_shown = logger.isEnabledFor(logging.WARNING) and _reaches_console(logger, record)
        if not is_shown and logger.filter(record):
            (logging.lastResort or logging.StreamHandler()).handle(record)
        for listener in listeners:
            listener(record)


def _reaches_console(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """Return whether a handler is known to write an enabled record to standard output or standard error."""
    handlers: list[logging.Handler] = []
    holder: logging.Logger | None = logger
    while holder is not None:
        handlers += holder.handlers
        holder = holder.parent if holder.propagate else None
    console = (sys.stderr, sys.stdout, sys.__stderr__, sys.__stdout__)
    return any(
        getattr(handler, "stream", False) in console
        and handler.level <= record.levelno
        and handler.filter(record)
        for handler in handlers or filter(None, [logging.lastResort])
    )
