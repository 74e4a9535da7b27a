"""Decide from which members each healing member downloads the state.

Each source serves at most `FAN_OUT` members. If more members heal, as at the start of a job, they form trees:
a member that has received the whole state forwards it to `FAN_OUT` others. The load on one process is then
constant, and the duration grows with the logarithm of the job's size.

The module has no side effects. Every replica computes the same routes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ftkit.core.heal_plan import Plan
from ftkit.core.model import Record

FAN_OUT = 4
MOST_SOURCES = 16
"""The maximum number of sources of one download. Each costs a thread and a connection."""


class Route(NamedTuple):
    """Where one member gets the state."""

    sources: Sequence[str]
    siblings: Sequence[str]
    """All members with this route. They may exchange chunks."""
    depth: int = 0
    """How many members forward the state on its way to this one."""


def routes_of(plan: Plan, records: Mapping[str, Record]) -> dict[str, Route]:
    """Return the route of each member that heals.

    A member uses sources with its own sharding layout, or else those with the most common layout. It forwards
    the state only to members with its own layout.
    """
    routes: dict[str, Route] = {}
    holders = _by_sharding(plan.sources, records)
    for sharding, healing in _by_sharding(plan.healing, records).items():
        sources = holders.get(sharding) or max(holders.values(), key=len)
        direct = healing[: FAN_OUT * len(sources)]
        count = math.ceil(max(len(sources) / MOST_SOURCES, len(direct) / FAN_OUT))
        for first in range(count):
            siblings = direct[first::count]
            routes |= dict.fromkeys(siblings, Route(sources[first::count], siblings))
        for parent, first in zip(healing, range(len(direct), len(healing), FAN_OUT), strict=False):
            siblings = healing[first : first + FAN_OUT]
            routes |= dict.fromkeys(siblings, Route([parent], siblings, routes[parent].depth + 1))
    return routes


def forwarders(routes: Mapping[str, Route]) -> set[str]:
    """Return the healing members from which other members download."""
    return {route.sources[0] for route in routes.values() if route.depth}


def lenders(trained: Sequence[str], new: Sequence[str]) -> dict[str, str]:
    """Choose for each `new` member of local training the member whose inner optimizer it copies.

    A lender pauses to copy its state, so each takes `FAN_OUT` members before the next one is asked.
    """
    return {name: trained[at // FAN_OUT % len(trained)] for at, name in enumerate(new) if trained}


def _by_sharding(replica_ids: Sequence[str], records: Mapping[str, Record]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for replica_id in replica_ids:
        found.setdefault(records[replica_id].sharding, []).append(replica_id)
    return found
