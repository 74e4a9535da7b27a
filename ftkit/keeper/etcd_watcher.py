"""Watch the job's keys in etcd and turn changes into events for the protocol state machine.

Every keeper has one watch. Only the few keepers that may propose a quorum also watch `tickets/` (the join
requests), so that a membership change costs O(N) messages instead of O(N²).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from ftkit.core import events as ev
from ftkit.etcd.client import KV, Etcd, prefix_end
from ftkit.etcd.keys import JobKeys, decode
from ftkit.etcd.watch import Watch, WatchEvent


class ConfigSeen(NamedTuple):
    """A notice that the job's config in etcd must be checked again, because it changed or may be lost."""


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

    def start(self) -> None:
        """Start the watch that every keeper has."""
        # Watching one key range, from `abort` to `members/`, delivers a member's removal and its proof of
        # death in one message. Keys that only some keepers need (tickets, timeline, stats) sort after this
        # range.
        sections: tuple[ev.Section, ...] = ("abort", "control", "departed", "epoch", "finished", "members")
        self._watch("members", self._keys.abort, prefix_end(self._keys.members), sections)

    def watch_tickets(self, on: bool) -> None:
        """Start or stop watching `tickets/`."""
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
        watches, self._watches = self._watches, {}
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
        )

    def _listed(self, kvs: list[KV], sections: tuple[ev.Section, ...]) -> None:
        found = [
            change for kv in kvs if (change := self._change(kv)) is not None and change.value is not None
        ]
        if "members" in sections:
            self._post(ConfigSeen())
        for section in sections:
            self._post(ev.Listed(section, tuple(change for change in found if change.section == section)))

    def _changed(self, events: list[WatchEvent]) -> None:
        for event in events:
            if event.key == self._keys.config:
                self._post(ConfigSeen())
            change = self._change(event)
            if change is not None:
                self._post(change)

    def _change(self, kv: KV | WatchEvent) -> ev.Changed | None:
        """Decode a key change. Return None if it is irrelevant, such as a request to another member."""
        place = self._keys.locate(kv.key)
        if place is None or (place[0] == "control" and place[1].partition("/")[2] != self._replica_id):
            return None
        value = None if kv.value is None else decode(place[0], kv.key, kv.value)
        return ev.Changed(*place, value, kv.mod_revision)


class StalenessDetector:
    """The logic that decides when a keeper's view of etcd is stale (I3). Ages and times are arguments.

    The view becomes stale when etcd has not answered for one lease TTL, either because etcd was unreachable
    or because this process was suspended. It becomes current again when etcd answers *and* the watches have
    been refreshed, because changes from the gap may still be in transit.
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
        """Return an event if the staleness changed, otherwise None. Call `refresh` once etcd is back."""
        stood_still = now > self._checked + self._ttl_s
        self._checked = now
        if answer_age_s > self._ttl_s or stood_still:
            was_stale, self.stale, self._refreshing = self.stale, True, False
            return None if was_stale else ev.Silence(True, stood_still)
        if self.stale and not self._refreshing:
            self._refreshing = True
            refresh()
        elif self.stale and is_fresh():
            self.stale = False
            return ev.Silence(False)
        return None
