"""Decide whether a replica group hangs, which means that it makes no progress while its peers wait for it.

Slowness alone is not a hang, because all replicas may be equally slow, for example during evaluation. A peer
must also have been held up (`Member.complaint`). Either the peer waited a long time in a quorum that then
failed, or the peer has continued without this group.

A hung group is first excluded from the quorum. If it recovers, it copies a peer's state and rejoins. If it
still makes no progress, it is killed. An exclusion is cheap and a kill is not (invariant I16). A group that
is between two steps may be evaluating or saving, so it gets much more time, unless it has been told to
leave. The last holder of the newest state is never killed. The module does no I/O, and the caller passes in
the time.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from enum import Enum
from typing import NamedTuple

PATIENCE = 0.75
"""A wait for peers counts as long once it exceeds this fraction of the collective's timeout.

The fraction is below 1 because most members never reach the full timeout. The first member that times out
ends the wait for all of them.
"""

SECTION_TIMEOUTS = 10
"""The time limit of work that is expected to be slow, as a multiple of the `timeout` setting.

The limit applies to the script's work between two steps, and by default to a `Manager.section` block.
"""


class Activity(NamedTuple):
    """A record of what the training threads of a replica group are doing, used to detect a hang."""

    progress: Mapping[int, object]
    """For each rank, a value that changes whenever its training thread makes progress."""
    waits: bool
    """Whether the group is waiting for other replica groups."""
    asks: bool
    """Whether all training threads are waiting for a quorum."""
    allowed_s: float = 0.0
    """The time limit, in seconds, of the `Manager.section` block that the script is in.

    The block cannot count as a hang before this time has passed. The value is 0 outside such a block.
    """
    between_steps: Collection[int] = ()
    """The ranks that may be running the script's own work between two steps, such as an evaluation."""


class HangAction(Enum):
    """The action to take when a replica group starts to hang, stays hung or recovers."""

    HANGS = "exclude the replica"
    IS_BACK = "let the replica join again"
    STAYS_HUNG = "kill the replica"


class HangDetector:
    """A tracker of how long a replica group has made no progress, and whether peers are waiting for it."""

    def __init__(self, patience_s: float, grace_s: float, between_steps_s: float) -> None:
        """Set the time limits for a group that makes no progress.

        `patience_s` is the idle time after which the group is excluded from the quorum. `grace_s` is the time
        from the exclusion until the group is killed. `between_steps_s` is the time for which the peers must
        have missed a group that is between two steps before that group is killed.
        """
        self._patience_s = patience_s
        self._grace_s = grace_s
        self._between_steps_s = between_steps_s
        self.hangs = False
        self.is_awaited = False
        """Whether peers have waited for this group, and the group has not resumed since."""
        self.is_spared = False
        """Whether the group would have been killed by now if another group held its state."""
        self._activity = Activity({}, waits=False, asks=False)
        self._idle_s: dict[int, float] = {}
        self._excluded_s = 0.0
        self._missed_s = 0.0
        self._complaint = 0

    @property
    def idle_s(self) -> float:
        """The most seconds for which a rank has neither made progress nor waited for other groups."""
        return max(self._idle_s.values(), default=0.0)

    @property
    def grace_s(self) -> float:
        """The seconds from the group's exclusion until it is killed, in its current place in the script.

        A rank that has stopped much later than another one only waits for that rank, so its place is ignored.
        """
        least_s = self.idle_s - self._patience_s / 2
        may_evaluate = any(self._idle_s[rank] >= least_s for rank in self._activity.between_steps)
        return max(self._grace_s, self._between_steps_s - self._patience_s if may_evaluate else 0.0)

    @property
    def longest_s(self) -> float:
        """The seconds for which the group's current phase may last if it is slow but healthy."""
        return max(self._grace_s, self._between_steps_s, self._activity.allowed_s)

    @property
    def busy_left_s(self) -> float:
        """The seconds that remain for the script's work between two steps, or 0 if it is elsewhere."""
        activity = self._activity
        if self.hangs or activity.waits or not activity.between_steps:
            return 0.0
        return max(0.0, self.longest_s - self.idle_s)

    def observe(
        self,
        activity: Activity,
        complaint: int,
        passed_s: float,
        *,
        is_last_holder: bool,
        leave_within_s: float = math.inf,
    ) -> HangAction | None:
        """Check the replica group for a hang, and return the action to take, or None.

        Call this method periodically. `passed_s` is the number of seconds since the previous call.
        `complaint` is the id of the newest quorum in which the group kept its peers waiting, or 0.
        `is_last_holder` means that no other group is known to hold this group's state or a newer one.
        `leave_within_s` shortens the time from the exclusion to the kill, for a group that is told to leave.
        """
        has_moved = self._count_idle_time(activity, passed_s)
        is_new = complaint != self._complaint
        self._complaint = complaint
        self.is_spared = self.hangs and is_last_holder and self.idle_s >= self._patience_s + self.grace_s
        if self.hangs:
            # One rank may continue up to its next collective while another rank still hangs.
            if activity.asks:
                self.hangs = self.is_awaited = False
                return HangAction.IS_BACK
            self._excluded_s = 0.0 if has_moved or is_last_holder else self._excluded_s + passed_s
            is_due = (
                self._excluded_s >= min(self.grace_s, leave_within_s) and self.idle_s >= activity.allowed_s
            )
            return HangAction.STAYS_HUNG if is_due else None
        # If this group was idle only briefly, the peer has waited for another group.
        self.is_awaited = (
            bool(complaint) and (is_new or self.is_awaited) and self.idle_s >= self._patience_s / 2
        )
        self.hangs = self.is_awaited and self.idle_s >= max(self._patience_s, activity.allowed_s)
        self._excluded_s = 0.0
        return HangAction.HANGS if self.hangs else None

    def section_left_s(self, passed_s: float, *, is_missed: bool) -> float:
        """Return for how many more seconds the peers must wait for this group's section, or 0 (I16).

        Call this after `observe`. `is_missed` means that the group's quorum has ended, with or without a
        complaint. The peers wait `between_steps_s` unasked, so the result is 0 for half of that time.
        """
        self._missed_s = self._missed_s + passed_s if is_missed else 0.0
        left_s = self._activity.allowed_s - self.idle_s
        return left_s + self._patience_s if left_s > 0 and self._missed_s > self._between_steps_s / 2 else 0.0

    def _count_idle_time(self, activity: Activity, passed_s: float) -> bool:
        """Update the idle time of each rank, and return whether any rank has made progress.

        Each rank has its own clock, because the failure of a quorum releases the ranks that waited for a hung
        rank. Their progress must not hide the hang. A section, in contrast, accounts for the time of all
        ranks, because the other ranks wait for the rank that is in the section.
        """
        before = self._activity
        self._activity = activity
        moved = {rank for rank, mark in activity.progress.items() if mark != before.progress.get(rank)}
        has_section = bool(before.allowed_s or activity.allowed_s)
        is_excused = (activity.waits and not self.hangs) or (bool(moved) and has_section)
        self._idle_s = {
            rank: 0.0 if is_excused or rank in moved else self._idle_s[rank] + passed_s
            for rank in activity.progress
        }
        return bool(moved)
