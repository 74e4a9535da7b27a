"""Decide when the replicas write a checkpoint, and which replicas may still complete one.

The replicas agree by adding a few integers to two existing MAX all-reduces. One is the commit vote, which
ends each step. The other is the rendezvous, which runs whenever a new set of replicas (a quorum) connects.

The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from ftkit.core.model import FRESH, Quorum, Seat, Version
from ftkit.core.quorum import View, is_live

RETRY_S = 60.0
"""After a storage error, the next checkpoint is attempted within this many seconds."""

_SHARED, _ALONE = 1, 2


class Schedule:
    """Decides when the next periodic checkpoint begins. Each rank has its own instance.

    Any rank may ask for a checkpoint, but `due` becomes True only after the requests have been all-reduced.
    All replicas therefore begin a checkpoint at the same step (C1).
    """

    def __init__(self, every: int, interval_s: float, now: float) -> None:
        """Plan a checkpoint every `every` steps and every `interval_s` seconds; 0 turns either off."""
        self._every = every
        self._interval_s = interval_s or math.inf
        self._last_at = now
        self._retry_at = math.inf
        self._agreed = 0
        self.requested = False
        """Whether this rank wants a checkpoint as soon as possible."""
        self.can_share = True
        """Whether the replicas' states have the same tensors, so that each replica can write a part."""

    @property
    def due(self) -> bool:
        """Whether all members begin a checkpoint before their next step."""
        return self._agreed > 0

    @property
    def is_shared(self) -> bool:
        """Whether the replicas split the work of writing the checkpoint that is due.

        If False, one replica writes the whole checkpoint.
        """
        return self._agreed == _SHARED

    def ballot(self, step: int, now: float, *, busy: bool, failed: bool) -> list[int]:
        """Return the integers that this rank adds to the all-reduce at the end of step `step`.

        They say whether this rank wants a checkpoint. `busy` is True if this rank is still writing the
        previous checkpoint. `failed` is True if that write has failed.
        """
        is_multiple = self._every > 0 and step % self._every == 0
        wanted = self.requested or is_multiple or now >= min(self._last_at + self._interval_s, self._retry_at)
        return [wanted * (_SHARED if self.can_share else _ALONE), int(busy), int(failed)]

    def count(self, reduced: Sequence[int]) -> bool:
        """Update the schedule from `reduced`, the all-reduced result of `ballot`.

        Return whether the previous checkpoint has failed on any rank.

        No checkpoint becomes due while a rank is still writing the previous one. A rank therefore never holds
        two checkpoint copies in memory.
        """
        wanted, busy, failed = reduced
        self._agreed = 0 if busy else wanted
        self.requested = self.requested or self.due
        return bool(failed)

    def greeting(self, now: float) -> list[int]:
        """Return the integers that this rank adds to the all-reduce when a new set of replicas connects.

        They say whether a checkpoint is due, and how many seconds ago the last one began.
        """
        return [self._agreed, int(now - self._last_at)]

    def met(self, reduced: Sequence[int], now: float) -> None:
        """Update the schedule from `reduced`, the all-reduced result of `greeting`.

        This tells a new replica how old the last checkpoint is. Otherwise each new replica would restart the
        timer, and a job whose replicas are replaced often would never reach `interval_s`.
        """
        self._agreed, age_s = reduced
        self._last_at = min(self._last_at, now - age_s)

    def begin(self, now: float) -> None:
        """Record that a checkpoint has begun."""
        self._agreed, self.requested, self._last_at, self._retry_at = 0, False, now, math.inf

    def retry_later(self, now: float) -> None:
        """Record that storage has refused a checkpoint."""
        self._retry_at = now + RETRY_S


def can_tell(view: View, quorum_id: int) -> bool:
    """Return whether the etcd snapshot `view` is recent enough to pass to `remaining`.

    The snapshot must contain the quorum `quorum_id` or a later one. After etcd has lost its data, this is
    false until the replicas have written their quorum back (I8).
    """
    return view.quorum is not None and view.quorum.id >= quorum_id


def remaining(view: View, quorum_id: int, seats: Iterable[Seat]) -> list[str]:
    """Return the ids of the replicas in `seats` that are still part of the job.

    `seats` holds members of the quorum `quorum_id`. A replica is dropped if it has died, or if a later quorum
    has excluded it. Leaving in a planned change does not count as exclusion, so such a replica can finish its
    checkpoint.

    The result is valid only if `can_tell` returns True.
    """
    newest = view.quorum
    later = newest if newest is not None and quorum_id not in (newest.id, newest.after) else None
    kept = None if later is None else {seat[:2] for seat in later.seats}
    return [seat.replica_id for seat in seats if is_live(view, seat) and (kept is None or seat[:2] in kept)]


def is_proven(*, remains: bool, known_age_s: float, lease_ttl: float, is_last: bool) -> bool:
    """Return whether it is safe for this replica to complete or delete a checkpoint (C2).

    That is safe only if the replica is certainly still in the job. The caller must already have checked that
    the replica may commit steps (I3).

    `remains` is True if `remaining` lists the replica. `known_age_s` is the time since etcd or a commit vote
    last confirmed the replica's membership. The confirmation is good for `lease_ttl` seconds, because the
    peers cannot replace the replica unnoticed in that time.

    `is_last` means that no peer is left that could replace the replica, except through a takeover. The age of
    the confirmation is then ignored.
    """
    return remains and (is_last or known_age_s < lease_ttl)


def has_no_state(version: Version, token: int) -> bool:
    """Return whether none of the replicas has trained since the job was started.

    `version` identifies the newest training state that any of the replicas holds. `token` is the number with
    which this start of the job has claimed the checkpoint directory. It is 0 if none of the replicas has such
    a number yet.
    """
    return version <= FRESH or not token


def may_be_outdated(quorum: Quorum, version: Version) -> bool:
    """Return whether replicas outside `quorum` may have trained further than its members.

    `version` identifies the newest training state that the members hold. Others may have trained if a quorum
    id lies between that state's quorum and this one. The answer is always False for a quorum that was planned
    in advance.
    """
    return not quorum.after and quorum.id > version.epoch + 1


def is_newer(stored: Version, version: Version) -> bool:
    """Return whether the replicas should replace their state in memory with a checkpoint (C3).

    `stored` is the checkpoint's version, and `version` is that of the state in memory. A checkpoint that is
    only one step ahead is not worth loading. In that case the replicas have merely missed the result of one
    commit vote.
    """
    return stored > version and stored.step > version.step + 1
