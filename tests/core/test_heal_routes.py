"""Every member that heals gets a short route to the state, and no member serves many others."""

from __future__ import annotations

from collections import Counter

import pytest

from ftkit.core.heal_plan import plan
from ftkit.core.heal_routes import forwarders, lenders, routes_of
from ftkit.core.model import FRESH, Quorum, QuorumMember, Record, Version


@pytest.mark.parametrize("layouts", [1, 2])
@pytest.mark.parametrize(
    ("holders", "joiners"), [(1, 1), (1, 4), (1, 5), (1, 63), (1, 999), (2, 5), (3, 50), (999, 1), (900, 100)]
)
def test_the_load_of_a_heal_is_bounded_at_any_size(holders: int, joiners: int, layouts: int) -> None:
    versions = [Version(1, 5)] * holders + [FRESH] * joiners
    members = tuple(QuorumMember(f"{i:04d}", "i", version) for i, version in enumerate(versions))
    records = {
        name: Record(replica_id=name, incarnation="i", sharding=str(int(name) % layouts))
        for name, *_ in members
    }
    made = plan(Quorum(id=2, members=members), "0000")
    routes = routes_of(made, records)
    assert routes.keys() == set(made.healing)
    assert max(Counter(name for route in routes.values() for name in route.sources).values()) <= 4 * layouts
    assert not forwarders(routes) or joiners > 4 * (holders // layouts)
    for name, route in routes.items():
        assert 1 <= len(route.sources) <= 16
        assert route.depth <= 4
        assert name in route.siblings
        assert all(routes[sibling] == route for sibling in route.siblings)
        if route.depth:
            (parent,) = route.sources
            assert routes[parent].depth == route.depth - 1
            assert records[parent].sharding == records[name].sharding
        else:
            assert set(route.sources) <= set(made.sources)


def test_joiners_of_local_training_spread_over_as_few_lenders_as_needed() -> None:
    assert Counter(lenders("ABC", "abcdef").values()) == {"A": 4, "B": 2}
    assert Counter(lenders("A", "abcdef").values()) == {"A": 6}
    assert lenders("", "abc") == lenders("ABC", "") == {}
