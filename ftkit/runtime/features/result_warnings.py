"""Send each warning about the result to the launcher and to the job's event log, which repeat it."""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from ftkit.config import launch_pipe
from ftkit.config.scrub import scrub
from ftkit.keeper.status_pipe import StatusWriter
from ftkit.process.changes import undo_later
from ftkit.runtime.feature import Feature
from ftkit.telemetry.audible import PREFIX, listeners

_MOST_TEXTS = 20
"""How many different texts are sent for one kind of warning. Some warnings recur with other numbers."""


class ResultWarnings(Feature):
    """Listens to this process's warnings until `opened` is closed."""

    def __init__(self, log_event: Callable[[str, str], None], opened: ExitStack) -> None:
        self._log_event = log_event
        self._heard: set[str] = set()
        self._num_texts = Counter[tuple[str, str]]()
        self._unlogged: deque[str] = deque()
        """The warnings that wait for a commit, because the keeper may not be connected during the setup."""
        listeners.append(self._hear)
        undo_later(opened, partial(listeners.remove, self._hear))

    def _hear(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        kind = (record.name, record.msg if record.args else "")
        if text not in self._heard and self._num_texts[kind] < _MOST_TEXTS:
            self._heard.add(text)
            self._num_texts[kind] += 1
            if self._num_texts[kind] == _MOST_TEXTS:
                text += " (further warnings of this kind appear only in the replica's log)"
            self._unlogged.append(text)
            StatusWriter(*launch_pipe()).remark(PREFIX + scrub(text))

    def on_commit(self) -> None:
        """Write the new warnings to the event log."""
        while self._unlogged:
            self._log_event("warning", self._unlogged.popleft())

    before_goodbye = on_commit
