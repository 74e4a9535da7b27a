"""Lay out when each host has trained, for the timeline of the web pages. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import msgspec

from ftkit.dashboard.account import ENDS, Account, with_parts
from ftkit.telemetry.event_log import Event

NUM_HOSTS = 40


class Stay(msgspec.Struct, frozen=True, gc=False):
    """A period in which a host has run a member of the quorum. In JSON, an infinite `end` is null."""

    host: str
    replica: str
    start: float
    end: float


class Chart(msgspec.Struct, frozen=True):
    """The rows and bars of the timeline. Hosts without a fault are hidden first."""

    hosts: Sequence[str] = ()
    num_hidden: int = 0
    stays: Sequence[Stay] = ()
    since: float = 0.0
    """The time before which faults or stays have been left out, or 0."""


def chart(events: Sequence[Event], told: Account, most: int) -> Chart:
    """Return the timeline of at most the last `most` faults. `told` is the account of `events`."""
    since = told.faults[-most - 1].time if len(told.faults) > most else 0.0
    stays = sorted((stay for stay in _stays(events, told) if stay.end > since), key=lambda stay: -stay.end)
    failed = [fault.host for fault in reversed(with_parts(told.faults[-most:])) if fault.host]
    hosts = list(dict.fromkeys([*failed, *(stay.host for stay in stays)]))
    shown = sorted(hosts[:NUM_HOSTS])
    stays = [stay for stay in stays if stay.host in shown]
    limit = most * NUM_HOSTS
    since = max([since, *(stay.end for stay in stays[limit:] if stay.end < math.inf)])
    return Chart(shown, len(hosts) - len(shown), stays[:limit], since)


def _stays(events: Sequence[Event], told: Account) -> Iterator[Stay]:
    ends = {(e.replica, e.incarnation): e.time for e in reversed(events) if e.kind in ENDS}
    ends |= {(f.replica, f.incarnation): f.time for f in with_parts(told.faults) if f.has_ended_replica}
    quorums = [event for event in events if event.kind == "quorum"]
    hosts = {(name, q.members.get(name)): [host] for q in quorums for name, host in q.hosts.items()}
    hosts |= {(e.replica, e.incarnation): e.nodes for e in events if e.nodes}
    entered: dict[tuple[str, str], float] = {}
    for quorum in (*quorums, Event(time=math.inf, kind="quorum")):
        for who in sorted(entered.keys() - quorum.members.items()):
            for host in hosts.get(who, [f"host of {who[0]}"]):  # The log may have lost its oldest events.
                yield Stay(host, who[0], entered[who], min(quorum.time, ends.get(who, math.inf)))
        entered = {who: entered.get(who, quorum.time) for who in quorum.members.items()}
