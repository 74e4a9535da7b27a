"""Let a new replica copy this replica's state while this replica keeps training.

The joiner asks through the transport. At the next step boundary, all ranks of this group collect their state
(invariant H5), and answer with its outline. The joiner then reads the large tensors from their live memory.
`copy_ahead.py` has the joiner's side.
"""

from __future__ import annotations

import logging
import math
import re
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from ftkit.core.model import FRESH, Version
from ftkit.core.rank import Phase
from ftkit.runtime.feature import Feature, Numbers, SaveStatus
from ftkit.runtime.joining.frozen import frozen_weights, sample_hashes
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.live import LiveState, Outline
from ftkit.runtime.state.registry import StateRegistry

logger = logging.getLogger(__name__)

NEXT = "next"
AGAIN = "again"
"""The question for an outline of the next step boundary, and its repetition, which accepts a recent outline.

The number of a step asks for that step's outline.
"""
PACE = "pace"
PROBE = "probe"
"""The questions for the members' `JobPace`, and for zeros that measure the link. Both are answered at once.

`PROBE` is followed by the number of bytes that the joiner lacks.
"""
PROBE_FRACTION, MIN_PROBE, MAX_PROBE = 1 / 32, 1 << 18, 16 << 20
"""The size of the probe as a fraction of that number, and its limits in bytes."""
FIRST_STEPS = 3
"""The slowest of this many steps counts as the first, because a script may train several models in turn."""
LATER = b"later"
"""The answer that tells a joiner to ask again. An empty answer tells it to join without a copy."""
POLL_S = 0.5
KEEP_S = 5.0
"""How many seconds an outline is kept, so that all ranks of a joiner can download it."""
LATE_S = 1.0
LATE_STEPS = 3
"""A source refuses if its last step boundary is this many seconds plus this many usual steps ago."""


class JobPace(NamedTuple):
    """What a rank tells a joiner about the job's steps. `Conditions` explains the fields."""

    num_members: int = 0
    step_s: float = 0.0
    work_s: float = 0.0
    warm_up_s: float = 0.0
    compiles: bool = False
    frozen: tuple[int, ...] = ()
    """The `sample_hashes` of the frozen weights, as they were after this rank's first step."""


class Answer(msgspec.Struct, frozen=True):
    """What a rank tells a joiner about its state at one step boundary."""

    version: Version
    quorum_id: int
    members: tuple[str, ...]
    num_loops_left: int
    outline: Outline


class CopySource(Feature):
    """Collects the state at a step boundary when a joiner has asked for it."""

    in_local_training = False

    def __init__(
        self, live: LiveState, state: StateRegistry, quorums: Quorums, num_loops_left: Callable[[], int]
    ) -> None:
        self._live = live
        self._state = state
        self._rank = quorums.rank
        self._members = quorums.members
        self._timer = quorums.timer
        self._has_one_rank = quorums.settings.group_world_size == 1
        self._num_loops_left = num_loops_left
        self._changed = threading.Condition()
        self._is_asked = self._is_due = False
        self._answer = b""
        self._step = -1
        self._answered_at = -math.inf
        self._boundary_at = self._committed_at = -math.inf
        self._steps_s: deque[float] = deque(maxlen=9)
        self._work_s: deque[float] = deque(maxlen=9)
        """The time for loading data and computing in each of the latest steps."""
        self._first_work_s = 0.0
        self._frozen: tuple[int, ...] = ()

    def may_serve(self) -> bool:
        """Return whether this replica trains with a complete state (invariant I5)."""
        rank = self._rank
        return rank.quorum is not None and rank.held >= FRESH

    def save_status(self) -> SaveStatus:
        """Return whether a joiner waits for an outline of the next step boundary."""
        return SaveStatus.DUE if self._is_asked or self._is_due else SaveStatus.NONE

    def _step_s(self) -> float:
        """Return the median duration of the latest steps, or 0 if it is unknown."""
        return statistics.median_low(self._steps_s.copy() or [0.0])

    def _pace(self) -> JobPace:
        step_s = self._step_s()
        work_s = min(step_s, statistics.median_low(self._work_s.copy() or [0.0]))
        warm_up_s = max(0.0, self._first_work_s - work_s)
        return JobPace(
            len(self._members()), step_s, work_s, warm_up_s, self._timer.has_compiled, self._frozen
        )

    def answer(self, question: str) -> bytes:
        """Wait briefly for the outline that a joiner asks for. This runs on a thread of the server."""
        if question == PACE:
            return msgspec.msgpack.encode(self._pace()) if self.may_serve() else b""
        if probe := re.fullmatch(PROBE + "([0-9]{1,18})", question):
            return bytes(min(max(int(int(probe[1]) * PROBE_FRACTION), MIN_PROBE), MAX_PROBE))
        now = time.monotonic()
        left_s = self._boundary_at + LATE_S + LATE_STEPS * self._step_s() - now

        def has_it() -> bool:
            if question.isdecimal():
                return self._step >= int(question)
            return self._answered_at > now - (0.0 if question == NEXT else POLL_S)

        with self._changed:
            if not has_it() and self.may_serve() and left_s > 0:
                self._is_asked |= not question.isdecimal()
                if not self._changed.wait_for(has_it, min(POLL_S, left_s)):
                    return LATER
            return self._answer if has_it() else b""

    def on_vote(self) -> None:
        """Measure this rank's own work in the step, which may be its rehearsal."""
        self._work_s.append(sum(self._timer.own()))
        if len(self._work_s) <= FIRST_STEPS:
            self._first_work_s = max(self._work_s)

    def ballot(self) -> Numbers | None:
        """Tell the other ranks of this group whether a joiner waits."""
        return None if self._has_one_rank else Numbers(group=[int(self._is_asked)])

    def read_ballot(self, reduced: Numbers) -> None:
        """Learn whether a joiner waits for any rank of this group."""
        self._is_due |= bool(reduced.group[0])

    def on_commit(self) -> None:
        """Measure the usual duration of a step, and sample the frozen weights after the first one."""
        before = self._committed_at
        self._committed_at = time.monotonic()
        if before > -math.inf:
            self._steps_s.append(self._committed_at - before)
        else:
            self._frozen = tuple(sample_hashes(frozen_weights(self._state)))

    def before_step(self) -> None:
        """Answer the joiners that wait, or free an outline that none of them needs any more."""
        self._boundary_at = time.monotonic()
        rank = self._rank
        if not (self._is_asked if self._has_one_rank else self._is_due):
            if self._answer and self._boundary_at > self._answered_at + KEEP_S:
                self._answer = b""
        elif rank.phase is Phase.READY and not rank.loop.place:
            answer = self._collect() if rank.version >= FRESH else b""
            with self._changed:
                self._is_asked = self._is_due = False
                self._answer, self._step, self._answered_at = answer, rank.version.step, time.monotonic()
                self._changed.notify_all()

    @rare_collections()
    def _collect(self) -> bytes:
        try:
            outline = self._live.outline(self._state.save())
        except Exception as error:  # A heal reports the error if it persists.
            logger.info("could not collect the training state for a joining replica: %r", error)
            return b""
        self._live.forget_temporaries()
        assert self._rank.quorum is not None, "a step is about to begin"
        answer = Answer(
            self._rank.version, self._rank.quorum.id, self._members(), self._num_loops_left(), outline
        )
        return msgspec.msgpack.encode(answer)
