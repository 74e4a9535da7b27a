"""Watch the job's keys in etcd and turn what changes into events for the core.

Each keeper has one watch; the few that may propose a quorum have another one, of `tickets/`, so that a change
of membership costs O(N) messages and not O(N²).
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
    """The job's config has changed, or the keys were listed anew: then etcd may have lost its data."""


class EtcdWatcher:
    """The watches of one keeper. `post` gets what they show, from their threads."""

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
        # One range of keys, from `abort` to `members/`, brings a death and its proof in one message. What
        # only some need (tickets, the timeline, stats) comes later in the alphabet.
        sections: tuple[ev.Section, ...] = ("abort", "control", "departed", "epoch", "finished", "members")
        self._watch("members", self._keys.abort, prefix_end(self._keys.members), sections)

    def watch_tickets(self, on: bool) -> None:
        """Start or end the watch of `tickets/`."""
        if on and "tickets" not in self._watches:
            self._watch("tickets", self._keys.tickets, prefix_end(self._keys.tickets), ("tickets",))
        elif not on and "tickets" in self._watches:
            self._watches.pop("tickets").close(wait=False)

    def refresh(self) -> None:
        """Have every change brought that etcd has made by now; see `is_fresh`."""
        for watch in self._watches.values():
            watch.refresh()

    def is_fresh(self) -> bool:
        """Say whether all has been posted that etcd had when `refresh` was called last."""
        return all(watch.is_fresh for watch in self._watches.values())

    def close(self) -> None:
        """End all watches; does not wait for them."""
        watches, self._watches = self._watches, {}
        for watch in watches.values():
            watch.close(wait=False)

    @property
    def broken_since(self) -> float | None:
        """Monotonic time since when one of the watches is interrupted; None when all work."""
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
        """Decode it; None if we need it not, as an operator's request to another member."""
        place = self._keys.locate(kv.key)
        if place is None or (place[0] == "control" and place[1].partition("/")[2] != self._replica_id):
            return None
        value = None if kv.value is None else decode(place[0], kv.key, kv.value)
        return ev.Changed(*place, value, kv.mod_revision)


class StalenessDetector:
    """Decide when what the watches have shown is old news (I3). Pure: ages and times go in.

    It is once etcd has not answered for as long as a lease lives, be it that etcd was away or that this
    process stood still. It is news again when etcd answers *and* the watches have been refreshed: the changes
    of the meantime may still be on their way.
    """

    def __init__(self, lease_ttl_s: float) -> None:
        self._ttl_s = lease_ttl_s
        self.stale = False
        self._checked = math.inf
        """When `check` was called last: a process that stood still finds a renewed lease, but old news."""
        self._refreshing = False

    def check(
        self, answer_age_s: float, now: float, *, refresh: Callable[[], None], is_fresh: Callable[[], bool]
    ) -> ev.Silence | None:
        """Return what to tell the core, or None; call `refresh` when it is time for that."""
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
