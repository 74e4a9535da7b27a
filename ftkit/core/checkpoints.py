"""Decide when the replicas write a checkpoint, and which replicas may still commit one.

The module has no clock, I/O or threads. The replicas agree through a few integers that they add to the commit
vote and to the rendezvous of each quorum. Both exchanges are MAX all-reduces.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from ftkit.core.model import FRESH, Quorum, Seat, Version
from ftkit.core.quorum import View, is_live

RETRY_S = 60.0
"""The longest time between a checkpoint that storage has refused and the next attempt."""

_SHARED, _ALONE = 1, 2


class Schedule:
    """One rank's view of when the next periodic checkpoint begins.

    Any rank may want a checkpoint, but only the combined values set `due`. All members of a quorum therefore
    begin a checkpoint at the same step (C1).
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
        """Whether each member writes a share of the due checkpoint. Otherwise one member writes all of it."""
        return self._agreed == _SHARED

    def ballot(self, step: int, now: float, *, busy: bool, failed: bool) -> list[int]:
        """Return this rank's values for the vote that commits step number `step`.

        `busy` and `failed` describe this rank's part of the previous checkpoint.
        """
        is_multiple = self._every > 0 and step % self._every == 0
        wanted = self.requested or is_multiple or now >= min(self._last_at + self._interval_s, self._retry_at)
        return [wanted * (_SHARED if self.can_share else _ALONE), int(busy), int(failed)]

    def count(self, reduced: Sequence[int]) -> bool:
        """Take the combined values of a committed step. Return whether the previous checkpoint has failed.

        A checkpoint waits until the previous one has ended, so a rank never holds two copies of its share.
        """
        wanted, busy, failed = reduced
        self._agreed = 0 if busy else wanted
        self.requested = self.requested or self.due
        return bool(failed)

    def greeting(self, now: float) -> list[int]:
        """Return this rank's values for the rendezvous of a quorum."""
        return [self._agreed, int(now - self._last_at)]

    def met(self, reduced: Sequence[int], now: float) -> None:
        """Take the combined values of a rendezvous.

        A new replica adopts the age of the last checkpoint. Otherwise the interval would never pass in a job
        whose replicas are replaced often.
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
    """Return whether `view` can show who was excluded after the quorum `quorum_id`.

    An etcd that has lost its data cannot, until the members have written their quorum back (I8).
    """
    return view.quorum is not None and view.quorum.id >= quorum_id


def remaining(view: View, quorum_id: int, seats: Iterable[Seat]) -> list[str]:
    """Return those members of the quorum `quorum_id` that are alive and that no later quorum has excluded.

    A member that leaves in a planned change is not excluded, so it can complete its checkpoint. The answer
    is valid only if `can_tell` is true.
    """
    newest = view.quorum
    later = newest if newest is not None and quorum_id not in (newest.id, newest.after) else None
    kept = None if later is None else {seat[:2] for seat in later.seats}
    return [seat.replica_id for seat in seats if is_live(view, seat) and (kept is None or seat[:2] in kept)]


def is_proven(*, remains: bool, known_age_s: float, lease_ttl: float, is_last: bool) -> bool:
    """Return whether a replica that may still commit steps (I3) may also commit or delete a checkpoint (C2).

    `remains` is the answer of `remaining`. `known_age_s` is the time since etcd or a commit vote last showed
    that the replica is a member. Its peers cannot replace it without its knowledge within one lease.
    `is_last` means that no peer is left to replace it, except through a takeover.
    """
    return remains and (is_last or known_age_s < lease_ttl)


def has_no_state(version: Version, token: int) -> bool:
    """Return whether no member of a quorum has trained since the job was started.

    `version` is the members' newest version, and `token` is their highest token for the directory.
    """
    return version <= FRESH or not token


def may_be_outdated(quorum: Quorum, version: Version) -> bool:
    """Return whether other replicas may have trained since `version`, the newest state in `quorum`."""
    return not quorum.after and quorum.id > version.epoch + 1


def is_newer(stored: Version, version: Version) -> bool:
    """Return whether members that hold `version` should load the checkpoint `stored` (C3).

    One step is not worth a resume, because the members have then missed only the result of a vote.
    """
    return stored > version and stored.step > version.step + 1
