"""Watch the job's keys in etcd and turn changes into events for the protocol state machine.

Every keeper has one watch. Only the few keepers that may propose a quorum also watch `tickets/` (the join
requests), so that a membership change costs O(N) messages instead of O(N²). In a large job, a new quorum
arrives as a delta, so that the bytes are O(N) too. The state machine always receives the whole quorum.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from ftkit.core import events as ev
from ftkit.core.model import Quorum
from ftkit.etcd.channel import Compacted
from ftkit.etcd.client import KV, Etcd, prefix_end
from ftkit.etcd.keys import JobKeys, NewestCheckpoint, decode, is_delta
from ftkit.etcd.watch import Watch, WatchEvent
from ftkit.keeper.records import decode_record


class ConfigSeen(NamedTuple):
    """A notice that the keeper must read the job's shared settings from etcd again.

    The notice is sent when the `config` key changes. It is also sent when the watch reads all keys again,
    because etcd may have lost its data.
    """


class EtcdWatcher:
    """The etcd watches of one keeper. Their threads pass events and errors to `post`."""

    def __init__(
        self,
        etcd: Etcd,
        keys: JobKeys,
        replica_id: str,
        post: Callable[[ev.Event | ConfigSeen | Exception], None],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._replica_id = replica_id
        self._post = post
        self._watches: dict[str, Watch] = {}
        self._quorum: Quorum | None = None
        """The quorum that the watch has delivered last, to which the next delta applies."""
        self.checkpoint: NewestCheckpoint | None = None
        """The value of the key `checkpoint`, which the state machine does not need."""

    def start(self) -> None:
        """Start the watch that every keeper has."""
        # Watching one key range, from `abort` to `members/`, delivers a member's removal and its proof of
        # death in one message. Keys that only some keepers need (tickets, timeline, stats) sort after this
        # range.
        sections: tuple[ev.Section, ...] = ("abort", "control", "departed", "epoch", "finished", "members")
        self._watch("members", self._keys.abort, prefix_end(self._keys.members), sections)

    def watch_tickets(self, on: bool) -> None:
        """Start or stop watching the requests of replica groups to be in the next quorum.

        These requests are stored under `tickets/`. Only a keeper that may propose the next quorum needs them.
        """
        if on and "tickets" not in self._watches:
            self._watch("tickets", self._keys.tickets, prefix_end(self._keys.tickets), ("tickets",))
        elif not on and "tickets" in self._watches:
            self._watches.pop("tickets").close(wait=False)

    def refresh(self) -> None:
        """Ask the watches to catch up with etcd's current state. `is_fresh` reports when they have."""
        for watch in self._watches.values():
            watch.refresh()

    def is_fresh(self) -> bool:
        """Return True if all changes made before the last call to `refresh` have been posted."""
        return all(watch.is_fresh for watch in self._watches.values())

    def close(self) -> None:
        """Close all watches without waiting for their threads."""
        watches = self._watches
        self._watches = {}
        for watch in watches.values():
            watch.close(wait=False)

    @property
    def broken_since(self) -> float | None:
        """The monotonic time since which any watch has been interrupted, or None if all watches work."""
        broken = (watch.broken_since for watch in self._watches.values())
        return min((since for since in broken if since is not None), default=None)

    def _watch(self, name: str, start: str, end: str, sections: tuple[ev.Section, ...]) -> None:
        self._watches[name] = Watch(
            self._etcd,
            start,
            end,
            on_listing=lambda kvs, _: self._listed(kvs, sections),
            on_events=lambda events, _: self._changed(events),
            on_error=self._post,
            listing_end=self._keys.membership + "\0" if "epoch" in sections else "",
        )

    def _listed(self, kvs: list[KV], sections: tuple[ev.Section, ...]) -> None:
        whole = self._keys.whole_quorum({kv.key: kv.value for kv in kvs}.get)
        kvs = [kv._replace(value=whole) if kv.key == self._keys.quorum else kv for kv in kvs]
        found = [
            change for kv in kvs if (change := self._change(kv)) is not None and change.value is not None
        ]
        if "members" in sections:
            stored = next((kv.value for kv in kvs if kv.key == self._keys.checkpoint), None)
            self._see_checkpoint(stored)
            self._post(ConfigSeen())
        for section in sections:
            self._post(ev.Listed(section, tuple(change for change in found if change.section == section)))

    def _changed(self, events: list[WatchEvent]) -> None:
        for event in events:
            if event.key == self._keys.config:
                self._post(ConfigSeen())
            elif event.key == self._keys.checkpoint:
                self._see_checkpoint(event.value)
            change = self._change(event)
            if change is not None:
                self._post(change)

    def _see_checkpoint(self, value: bytes | None) -> None:
        self.checkpoint = None if value is None else decode("checkpoint", self._keys.checkpoint, value)

    def _change(self, kv: KV | WatchEvent) -> ev.Changed | None:
        """Convert a changed etcd key into an event for the state machine.

        Return None if this keeper does not need the key. An example is an operator's request to another
        replica group.
        """
        place = self._keys.locate(kv.key)
        if place is None or (place[0] == "control" and place[1].partition("/")[2] != self._replica_id):
            return None
        if place[0] == "epoch":
            self._quorum = self._read_quorum(kv)
            return ev.Changed(*place, self._quorum, kv.mod_revision)
        if place[0] == "members" and kv.value is not None:
            return ev.Changed(*place, decode_record(kv.key, kv.value, self._keys.token), kv.mod_revision)
        value = None if kv.value is None else decode(place[0], kv.key, kv.value)
        return ev.Changed(*place, value, kv.mod_revision)

    def _read_quorum(self, kv: KV | WatchEvent) -> Quorum | None:
        """Decode the key `epoch`. If it holds a delta that does not fit, make the watch list the keys."""
        if isinstance(kv, KV) or kv.value is None or not is_delta(kv.value):
            return None if kv.value is None else decode("epoch", kv.key, kv.value)
        delta = decode("delta", kv.key, kv.value)
        quorum: Quorum | None = delta and self._quorum and delta.apply(self._quorum)
        if quorum is None:
            raise Compacted("the new quorum does not follow from the previous one")
        return quorum


class StalenessDetector:
    """A detector for periods in which a keeper's copy of the etcd keys may be out of date.

    The copy becomes stale when etcd has not answered for one lease TTL. Either etcd was unreachable, or this
    process was suspended.

    A new answer from etcd does not end that period, because missed changes may still be on their way. The
    watches must also catch up. This helps to prevent a split brain (invariant I3).

    The class reads no clock. The caller passes in all times.
    """

    def __init__(self, lease_ttl_s: float) -> None:
        self._ttl_s = lease_ttl_s
        self.stale = False
        self._checked = math.inf
        """The time of the last `check`. A long gap between checks shows that this process was suspended."""
        self._refreshing = False

    def check(
        self, answer_age_s: float, now: float, *, refresh: Callable[[], None], is_fresh: Callable[[], bool]
    ) -> ev.Silence | None:
        """Return an event if the copy of the etcd keys has just become stale or up to date.

        Otherwise return None. `answer_age_s` is the time since etcd last answered.

        When etcd answers again after a gap, this method calls `refresh` to make the watches catch up. Later
        checks call `is_fresh` to see whether they have.
        """
        stood_still = now > self._checked + self._ttl_s
        self._checked = now
        if answer_age_s > self._ttl_s or stood_still:
            was_stale = self.stale
            self.stale = True
            self._refreshing = False
            return None if was_stale else ev.Silence(True, stood_still)
        if self.stale and not self._refreshing:
            self._refreshing = True
            refresh()
        elif self.stale and is_fresh():
            self.stale = False
            return ev.Silence(False)
        return None
