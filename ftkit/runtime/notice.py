"""Keep training after a preemption notice for as long as `core/notice.py` allows, and then leave."""

from __future__ import annotations

import logging
import math
import statistics
import time
from collections import deque

from ftkit.config.deadline import read_deadline
from ftkit.config.settings import launch_pipe
from ftkit.core.notice import Act, Times, decide, handover_left_s
from ftkit.keeper.messages import HasNotice
from ftkit.process.sigterm import discard_unread_output
from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.feature import Feature
from ftkit.runtime.quorum.departure import PREPARE_S
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

_LOOK_S = 1.0
_STANDSTILL_S = 1.5
"""A process whose watchdog has not run for this long was frozen."""
_ENOUGH_STEPS = 5
"""The median of this many steps is not the length of a step that compiled or waited for a replica."""
_TOO_SHORT = (
    "a step and a checkpoint take %.1f s, which does not fit into a preemption notice of %g s. If all "
    "replicas are preempted, the job loses the steps since its last checkpoint. Use faster storage, a longer "
    "notice or a shorter checkpoint_interval"
)


class Notice(Feature):
    """One rank's preemption notice. The watchdog's thread decides, because the script may be in a pause."""

    def __init__(self, step: TrainingStep, checkpoints: Checkpointer | None) -> None:
        self._step = step
        self._checkpoints = checkpoints
        self._pipe = launch_pipe()[0]
        self._length_s = step.quorums.settings.sigterm_notice
        told = read_deadline(self._pipe)
        self._saves_at = told.saves_at
        self._requested_at = time.monotonic()
        self._looks_at = 0.0 if told.usual_s else math.inf
        known = filter(None, [self._length_s, told.usual_s])
        self._warns_above_s = min(known, default=math.inf)
        self._signal = ""
        self._has_told_keeper = False
        self._heard_at = self._saves_since = math.inf
        self._number = 0
        self._stepped_at = math.inf
        self._steps: deque[float] = deque(maxlen=16)
        """The seconds between the latest committed steps, or rounds of local training."""
        self._ticked_at = self._disturbed_at = time.monotonic()
        self._members = 0
        self._took_s: float | None = None
        self._save_s = 0.0
        """How long a checkpoint takes without a fault, or 0 if that is not known."""

    def hear(self, name: str) -> None:
        """Take the signal with this name as a notice. A signal handler may call this method."""
        discard_unread_output()
        self._heard_at = min(self._heard_at, time.monotonic())
        self._signal = self._signal or name
        self._step.has_notice = True
        self._step.quorums.mailbox.wake()
        told = read_deadline(self._pipe)
        if told.at <= self._heard_at or not (self._length_s or told.is_promised or told.answer_s):
            self.leave()

    def leave(self) -> None:
        """Leave the job at the next step boundary."""
        self._heard_at = min(self._heard_at, time.monotonic())
        self._step.signalled = self._signal = self._signal or "SIGTERM"
        self._step.quorums.mailbox.wake()

    def on_tick(self) -> None:
        """Measure the steps, warn once if a notice would be too short, and act on a notice."""
        now = time.monotonic()
        number = self._step.rank.version.step
        if number != self._number:
            if self._number > 0:
                self._steps.append(now - self._stepped_at)
            self._number = number
            self._stepped_at = now
        step_s = min(sorted(self._steps)[-2:], default=None)  # The longest may contain a validation.
        self._warn_if_too_short()
        self._save_on_request(now)
        if self._signal:
            if not self._has_told_keeper:
                self._has_told_keeper = True
                self._step.quorums.tell_keeper(HasNotice())
            discard_unread_output()
            self._act(now, step_s)

    def _warn_if_too_short(self) -> None:
        """Compare a usual step and a checkpoint with the notice. Times that contain a fault do not count."""
        took_s = None if self._checkpoints is None else self._checkpoints.schedule.took_s
        now = time.monotonic()
        members = len(self._step.quorums.members())
        if now - self._ticked_at > _STANDSTILL_S or members < self._members:
            self._disturbed_at = now
        self._ticked_at = now
        self._members = members
        if took_s is not None and took_s != self._took_s:
            # A checkpoint may itself stall the process, so the shorter of two in a row counts in any case.
            is_undisturbed = now - took_s > self._disturbed_at
            self._save_s = took_s if is_undisturbed else min(took_s, self._took_s or 0.0)
            self._took_s = took_s
        if not self._save_s:
            return
        step_s = statistics.median(self._steps) if len(self._steps) >= _ENOUGH_STEPS else 0.0
        needed_s = step_s + self._save_s
        if needed_s > self._warns_above_s:
            logger.warning(_TOO_SHORT, needed_s, self._warns_above_s)
            self._warns_above_s = math.inf

    def _save_on_request(self, now: float) -> None:
        """Request the checkpoint that the launcher wants before an end whose time is uncertain."""
        if now >= self._looks_at:
            self._saves_at = read_deadline(self._pipe).saves_at
            self._looks_at = now + _LOOK_S
        if self._checkpoints is not None and self._requested_at < self._saves_at <= now:
            self._checkpoints.schedule.requested = True
            self._requested_at = now

    def _act(self, now: float, step_s: float | None) -> None:
        schedule = None if self._checkpoints is None else self._checkpoints.schedule
        quorums = self._step.quorums
        num_members = len(quorums.members())
        # gloo connects too fast to justify an earlier exit.
        is_slow = quorums.connections.prepares and not quorums.connections.data.takes_host_tensors
        times = Times(
            step_s=step_s,
            save_s=schedule.alone_s if schedule else 0.0,
            idle_s=now - self._stepped_at,
            tried_s=max(0.0, now - self._saves_since) * num_members,
            handover_s=PREPARE_S if is_slow and num_members > 1 else 0.0,
        )
        is_last = schedule is not None and (num_members == 1 or schedule.all_have_notice)
        told = read_deadline(self._pipe)  # A later signal to the launcher may bring the deadline forward.
        own = math.inf if told.is_promised or not self._length_s else self._heard_at + self._length_s
        left_s = min(told.at, own) - now
        quorums.departure.limit_handover(handover_left_s(left_s, times, is_last=is_last))
        if self._step.signalled or now < self._heard_at + told.answer_s:
            return
        act = decide(left_s if told.is_promised or self._length_s else 0.0, times, is_last=is_last)
        if schedule is not None:
            schedule.hear_notice(holds_back=bool(is_last) and act is not Act.SAVE)
            if act is Act.SAVE and self._saves_since == math.inf:
                schedule.requested = True
                self._saves_since = now
        if act is Act.LEAVE:
            logger.info("leaving %.1f s after %s, with %s", now - self._heard_at, self._signal, times)
            self.leave()
