"""A simulated etcd with revisions, transactions, leases, and watches that lag.

The watches of a keeper lag independently, so one watch may show older data than another. Each watch preserves
the order of its own events. A request may be lost, applied twice or applied late, and its response may be
lost. This module does not interpret the values.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from ftkit.core import events as ev
from tests.simulation.world import World

FOR_ALL = (("members",), ("epoch",), ("abort", "control"), ("departed", "finished"))
"""The key sections that every keeper watches. A real keeper uses one watch; here each lags separately."""

FOR_PROPOSERS = (("tickets",),)
"""The key sections that only proposers watch."""


class Client(Protocol):
    """The interface of a keeper that the simulated etcd uses."""

    def linked(self) -> bool:
        """Return whether etcd is serving and packets pass between it and the keeper in both directions."""

    def link_changed(self) -> None:
        """Handle the loss or the recovery of the connection."""

    def lease_lost(self) -> None:
        """Handle the discovery that the lease no longer exists."""


@dataclass(eq=False)
class Lease:
    """A set of keys that are deleted together when their owner stops sending keep-alives."""

    owner: Client
    alive: bool = True
    keys: set[str] = field(default_factory=set)
    round: int = 0
    """A counter that is incremented to cancel all expiries that have been scheduled so far."""
    ended_at: float = math.inf


@dataclass(eq=False)
class Item:
    """The value of a key, with its revision and lease."""

    value: object
    revision: int
    lease: Lease | None


@dataclass
class Weather:
    """The probabilities of the ways in which a request can fail. Faults raise them temporarily."""

    lost: float = 0.0
    unanswered: float = 0.0
    doubled: float = 0.0
    late: float = 0.0


def split(key: str) -> tuple[str, str]:
    """Return a key's section and name."""
    section, _, name = key.partition("/")
    return section, name


class FakeEtcd:
    """The simulated etcd server."""

    def __init__(self, world: World, ttl: float) -> None:
        """Create a running server without keys."""
        self.world, self.ttl = world, ttl
        self.revision = 0
        self.cluster = 1
        self.kv: dict[str, Item] = {}
        self.leases: list[Lease] = []
        self.recent: dict[str, Lease] = {}
        """The lease with which each replica has last registered. Its recent key outlives that lease."""
        self.streams: list[Stream] = []
        self.up = True
        self.weather = Weather()
        self.on_put: Callable[[str, object], None] = lambda key, value: None
        self.num_requests = 0

    # -- the store, called inside a request -------------------------------------------------------

    def get(self, key: str) -> object | None:
        """Return a key's value, or None."""
        item = self.kv.get(key)
        return None if item is None else item.value

    def revision_of(self, key: str) -> int:
        """Return a key's mod revision, 0 when it is absent."""
        item = self.kv.get(key)
        return 0 if item is None else item.revision

    def put(self, key: str, value: object, lease: Lease | None = None) -> None:
        """Write a key."""
        self.revision += 1
        old = self.kv.get(key)
        if old is not None and old.lease is not None:
            old.lease.keys.discard(key)
        self.kv[key] = Item(value, self.revision, lease)
        if lease is not None:
            lease.keys.add(key)
        self._show(key, value)
        self.on_put(key, value)

    def delete(self, key: str) -> None:
        """Delete a key if it is there."""
        item = self.kv.pop(key, None)
        if item is None:
            return
        if item.lease is not None:
            item.lease.keys.discard(key)
        self.revision += 1
        self._show(key, None)

    def _show(self, key: str, value: object | None) -> None:
        section, name = split(key)
        for stream in self.streams:
            if section in stream.sections:
                stream.show(ev.Changed(section, name, value, self.revision))  # type: ignore[arg-type]

    # -- requests ---------------------------------------------------------------------------------

    def request(
        self, client: Client, operation: Callable[[], object], done: Callable[[object], None]
    ) -> None:
        """Run an operation in the server after a delay, unless the request is lost."""
        self.num_requests += 1
        world, weather = self.world, self.weather
        if not client.linked():
            if world.chance(0.1):  # The request waits in a socket buffer until the network recovers.
                world.after(world.between(0.2, 2.5), self._apply, client, operation, None)
            return
        delay = world.rng.expovariate(1 / 0.002)
        if world.chance(weather.late):
            delay += world.between(0.1, 2.0)
        if not world.chance(weather.lost):
            answer = None if world.chance(weather.unanswered) else done
            world.after(delay, self._apply, client, operation, answer)
        if world.chance(weather.doubled):
            world.after(delay + world.between(0.0, 2.0), self._apply, client, operation, None)

    def _apply(
        self, client: Client, operation: Callable[[], object], done: Callable[[object], None] | None
    ) -> None:
        if not self.up:
            return
        result = operation()
        if done is not None:
            self.world.after(self.world.rng.expovariate(1 / 0.002), self._answer, client, done, result)

    def _answer(self, client: Client, done: Callable[[object], None], result: object) -> None:
        if client.linked():
            done(result)

    # -- leases -----------------------------------------------------------------------------------

    def grant(self, owner: Client) -> Lease:
        """Grant a lease."""
        lease = Lease(owner)
        self.leases.append(lease)
        self.link_changed(owner)
        return lease

    def revoke(self, lease: Lease) -> None:
        """Revoke a lease and delete its keys."""
        lease.alive, lease.ended_at = False, min(lease.ended_at, self.world.now)
        if lease in self.leases:
            self.leases.remove(lease)
        for key in sorted(lease.keys):
            self.delete(key)

    def link_changed(self, owner: Client) -> None:
        """Resume or stop a keeper's keep-alives after its connection has recovered or failed."""
        owner.link_changed()
        for lease in [x for x in self.leases if x.owner is owner]:
            lease.round += 1
            if self.up and not owner.linked():
                self.world.after(self.ttl * self.world.between(0.66, 1.0), self._expire, lease, lease.round)
        if owner.linked():
            for stream in self.streams:
                if stream.owner is owner:
                    stream.resume()

    def _expire(self, lease: Lease, round: int) -> None:
        if lease.alive and lease.round == round and self.up:
            self.world.say("etcd", "lease of %s expires", getattr(lease.owner, "name", "?"))
            self.revoke(lease)
            self.tell_lost(lease)

    def tell_lost(self, lease: Lease) -> None:
        """Report a lost lease to its owner if it is connected; otherwise the owner finds out later."""
        self.world.after(self.world.between(0.0, 0.2), self._tell_lost, lease)

    def _tell_lost(self, lease: Lease) -> None:
        if lease.owner.linked():
            lease.owner.lease_lost()

    # -- faults -----------------------------------------------------------------------------------

    def stop(self) -> None:
        """Stop serving."""
        self.up = False
        for lease in self.leases:
            lease.round += 1
        for owner in self._owners():
            owner.link_changed()

    def _owners(self) -> list[Client]:
        return list({id(s.owner): s.owner for s in self.streams}.values())

    def start(self, *, frozen_for: float = 0.0) -> None:
        """Resume serving. A restart renews all leases, but a long suspension lets them expire."""
        self.up = True
        for lease in list(self.leases):
            if frozen_for > self.ttl:
                lease.ended_at = self.world.now - frozen_for + self.ttl
                self.revoke(lease)
                self.tell_lost(lease)
        for owner in self._owners() + [x.owner for x in self.leases if not x.owner.linked()]:
            self.link_changed(owner)

    def wipe(self) -> None:
        """Delete all data and change the cluster id."""
        self.kv.clear()
        self.recent.clear()
        self.revision = self.world.rng.randrange(3)
        self.cluster += 1
        for lease in list(self.leases):
            lease.alive = False
            lease.keys.clear()
            self.tell_lost(lease)
        self.leases.clear()
        for stream in self.streams:
            stream.relist()


class Stream:
    """One watch of one keeper. It delivers a listing and then each change in order, with a delay."""

    def __init__(
        self, etcd: FakeEtcd, owner: Client, sections: tuple[str, ...], sink: Callable[[ev.Event], None]
    ) -> None:
        """Register with the server and ask for a listing."""
        self.etcd, self.owner, self.sections, self.sink = etcd, owner, sections, sink
        self.lag = 0.004
        self._queue: deque[tuple[float, ev.Event | Callable[[], None]]] = deque()
        self._refreshes: list[Callable[[], None]] = []
        self._due = 0.0
        self._open = False
        self._generation = 0
        etcd.streams.append(self)
        self.relist()

    def close(self) -> None:
        """Stop watching."""
        self._refreshes += [entry for _, entry in self._queue if not isinstance(entry, ev.Event)]
        self._queue.clear()
        self._open = False
        self._generation += 1
        if self in self.etcd.streams:
            self.etcd.streams.remove(self)
        refreshes, self._refreshes = self._refreshes, []
        for on_fresh in refreshes:  # A closed watch has no further changes to wait for.
            on_fresh()

    def relist(self) -> None:
        """Restart a broken watch whose revision is lost: list the keys again, and watch from there."""
        self._refreshes += [entry for _, entry in self._queue if not isinstance(entry, ev.Event)]
        self._queue.clear()
        self._open = False
        self._generation += 1
        self._list_soon()

    def _list_soon(self) -> None:
        self.etcd.world.after(self._some_lag(), self._list, self._generation)

    def _list(self, generation: int) -> None:
        if generation != self._generation:
            return
        if not self.owner.linked():
            return  # `resume` requests the listing again.
        self._open = True
        kv = self.etcd.kv
        for section in self.sections:
            found = [
                ev.Changed(section, split(k)[1], item.value, item.revision)  # type: ignore[arg-type]
                for k, item in kv.items()
                if split(k)[0] == section
            ]
            self.show(ev.Listed(section, tuple(found)))  # type: ignore[arg-type]
        self._show_refreshed()

    def refresh(self, on_fresh: Callable[[], None]) -> None:
        """Call `on_fresh` after all changes that etcd has made so far have been delivered."""
        self._refreshes.append(on_fresh)
        self._show_refreshed()

    def _show_refreshed(self) -> None:
        if self._open:
            refreshes, self._refreshes = self._refreshes, []
            for on_fresh in refreshes:
                self.show(on_fresh)

    def show(self, event: ev.Event | Callable[[], None]) -> None:
        """Queue an event after all earlier events."""
        if not self._open:
            return
        world = self.etcd.world
        self._due = max(self._due, world.now + self._some_lag())
        self._queue.append((self._due, event))
        world.after(self._due - world.now, self._pump, self._generation)

    def _some_lag(self) -> float:
        return self.etcd.world.rng.expovariate(1 / self.lag)

    def resume(self) -> None:
        """Continue the watch from where it stopped, after the connection has recovered."""
        if not self._open:
            self._generation += 1
            self._list_soon()
        elif self._queue:
            self.etcd.world.after(self._some_lag(), self._pump, self._generation)

    def _pump(self, generation: int) -> None:
        while generation == self._generation and self._queue and self._queue[0][0] <= self.etcd.world.now:
            if not self.owner.linked():
                return
            _, event = self._queue.popleft()
            if isinstance(event, ev.Event):
                self.sink(event)
            else:
                event()
