"""Decide whether a replica group hangs, which means that it makes no progress while its peers wait for it.

Slowness alone is not a hang, because all replicas may be equally slow, for example during evaluation. A peer
must also have been held up (`Member.complaint`). Either the peer waited a long time in a quorum that then
failed, or the peer has continued without this group.

A hung group is first excluded from the quorum. If it recovers, it copies a peer's state and rejoins. If it
still makes no progress, it is killed. The module does no I/O, and the caller passes in the time.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

PATIENCE = 0.75
"""A wait for peers counts as long once it exceeds this fraction of the collective's timeout.

The fraction is below 1 because most members never reach the full timeout. The first member that times out
ends the wait for all of them.
"""


class Activity(NamedTuple):
    """A snapshot of what the training threads of a replica group are doing, used to detect a hang."""

    progress: object
    """A value that changes whenever one of the threads makes progress."""
    waits: bool
    """Whether any training thread is waiting for other replica groups."""
    asks: bool
    """Whether all training threads are waiting for a quorum."""
    allowed_s: float = 0.0
    """The time limit, in seconds, of the `Manager.section` block that the script is in.

    The block cannot count as a hang before this time has passed. The value is 0 outside such a block.
    """


class Verdict(Enum):
    """The action to take when a replica group starts to hang, stays hung or recovers."""

    HANGS = "exclude the group"
    IS_BACK = "let the group join again"
    STAYS_HUNG = "kill the group"


class HangDetector:
    """A tracker of how long a replica group has made no progress, and whether peers are waiting for it."""

    def __init__(self, patience_s: float, grace_s: float) -> None:
        """Set the time limits for a group that makes no progress.

        `patience_s` is the idle time after which the group is excluded from the quorum. `grace_s` is the time
        from the exclusion until the group is killed.
        """
        self._patience_s = patience_s
        self._grace_s = grace_s
        self.hangs = False
        self.idle_s = 0.0
        """The seconds in which the group has neither made progress nor waited for other groups."""
        self._excluded_s = 0.0
        self._progress: object = None
        self._complaint = 0
        self._is_awaited = False

    def observe(self, activity: Activity, complaint: int, passed_s: float) -> Verdict | None:
        """Check the replica group for a hang, and return the action to take, or None.

        Call this method periodically. `passed_s` is the number of seconds since the previous call.
        `complaint` is the id of the newest quorum in which the group kept its peers waiting, or 0.
        """
        has_moved, self._progress = activity.progress != self._progress, activity.progress
        is_new, self._complaint = complaint != self._complaint, complaint
        if has_moved or (activity.waits and not self.hangs):
            self.idle_s, self._excluded_s, self._is_awaited = 0.0, 0.0, False
        else:
            self.idle_s += passed_s
        if self.hangs:
            # One rank may continue up to its next collective while another rank still hangs.
            if activity.asks:
                self.hangs = False
                return Verdict.IS_BACK
            self._excluded_s += passed_s
            is_due = self._excluded_s >= self._grace_s and self.idle_s >= activity.allowed_s
            return Verdict.STAYS_HUNG if is_due else None
        if not complaint:
            self._is_awaited = False
        elif (
            is_new and self.idle_s >= self._patience_s / 2
        ):  # otherwise the peer has waited for another group
            self._is_awaited = True
        self.hangs = self._is_awaited and self.idle_s >= max(self._patience_s, activity.allowed_s)
        return Verdict.HANGS if self.hangs else None
