"""Decide whether a replica group hangs, which means that its peers wait for it while it makes no progress.

The module is pure, and time is an argument. A long phase alone is never a hang, because it may be equally
long on all replicas. A group hangs only if a peer has also *complained*: the peer has waited for a long time
in a quorum that then failed, or has continued without this group (`Member.complaint`).

A hung group is first excluded, which it can recover from by healing. It is killed only if it then stays
without progress.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

PATIENCE = 0.75
"""The share of a collective's time limit from which a wait counts as long.

It is less than 1, because the members begin to wait at different times, and the first timeout ends all waits.
"""


class Activity(NamedTuple):
    """What the training threads of a group are doing."""

    progress: object
    """A value that changes whenever one of the threads makes progress."""
    waits: bool
    """Whether one of them waits for other groups."""
    asks: bool
    """Whether all of them wait for a quorum."""
    allowed_s: float = 0.0
    """How long the current section may keep the peers waiting; 0 outside of a section."""


class Verdict(Enum):
    """A change in the state of a group."""

    HANGS = "exclude the group"
    IS_BACK = "let the group join again"
    STAYS_HUNG = "kill the group"


class HangDetector:
    """The record of how long one group has been without progress, and whether a peer has complained."""

    def __init__(self, patience_s: float, grace_s: float) -> None:
        """A group is excluded after `patience_s` at the earliest, and is killed `grace_s` later."""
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
        """Record the activity `passed_s` seconds after the last call, and return what to do, if anything."""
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
