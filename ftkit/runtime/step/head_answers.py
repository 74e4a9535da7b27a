"""Remember what the script's collectives have returned in the head of the current epoch.

The head is the code before an epoch's data loop. A replica that joins or resumes in the middle of the epoch
runs it again, when its peers no longer answer. It receives this record with the state, so that a value such
as a broadcast seed is the job's, and not its own.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

import msgspec

from ftkit.process.exit_code import script_line
from ftkit.runtime.feature import Feature

T = TypeVar("T")

MOST_BYTES = 4 << 20
"""The limit for one epoch's answers. A call whose answer does not fit is refused when it is repeated."""
_TOO_LARGE = (
    f"the collectives before this epoch's data loop have returned more than {MOST_BYTES >> 20} MiB, so a "
    "replica that runs that code again cannot get their results. Move them behind the previous epoch's data "
    "loop, and keep what the script needs of them in a dict in `state`"
)


class HeadAnswers(Feature):
    """The answers of one epoch's head, each under its line in the script and the number of its call."""

    in_local_training = False  # The script has no collectives there.

    def __init__(self, refuse: Callable[[str], None]) -> None:
        self._refuse = refuse
        self._epoch = -1
        self._answers: dict[str, bytes] = {}
        self._nbytes = 0
        self._calls: Counter[str] | None = None
        """How often each line has asked in the running head, or None outside a head."""

    def begin(self, epoch: int) -> None:
        """Record that the script begins the head of `epoch`."""
        if epoch != self._epoch:
            self._epoch = epoch
            self._answers = {}
            self._nbytes = 0
        self._calls = Counter()

    def end(self) -> None:
        """Record that the script has reached its data loop, or has left the epoch."""
        self._calls = None

    on_begin = end

    def settle(self, kind: str, answer: T | None) -> T | None:
        """Return what the job has got from this call. `answer` is the peers' answer now, if they gave one."""
        if self._calls is None:
            return answer
        place = f"{kind} {os.path.basename(script_line())}"
        self._calls[place] += 1
        key = f"{place} {self._calls[place]}"
        if known := self._answers.get(key):
            return cast(T, msgspec.msgpack.decode(known))
        if answer is not None:
            data = msgspec.msgpack.encode(answer)
            self._nbytes += len(data)
            self._answers[key] = data if self._nbytes <= MOST_BYTES else b""
        elif known is not None:
            self._refuse(_TOO_LARGE)
        return answer

    def save_entries(self) -> Mapping[str, object]:
        """Return the answers, if there are any."""
        return {"head_answers": [self._epoch, dict(self._answers)]} if self._answers else {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Take the job's answers."""
        self._epoch, answers = entries.get("head_answers", (self._epoch, {}))
        self._answers = dict(answers)
        self._nbytes = sum(map(len, answers.values()))
