"""A new replica never replaces a live member that returns in time from an outage of etcd.

The member's keys expire during the outage. The replica's setup may begin before, in or after the outage.
"""

import math
import random

from ftkit.core import quorum as core
from ftkit.core.quorum import RETURN_S, Wait, decide
from tests.support.quorums import POLICY, V, quorum, ticket, view

SEEDS = range(2000)


def is_replaced(seed):
    """Simulate an outage from time 0 on, and return whether the takeover precedes the member's return."""
    uniform = random.Random(seed).uniform
    ends_at = uniform(0.5, 3) * POLICY.takeover_after
    returns_at = ends_at + uniform(0, RETURN_S)
    now = ends_at + uniform(0, RETURN_S)
    asked_at = now - 10 ** uniform(-1, 2.5)
    known = {"gone_since": {"a": now}, "reached_at": math.inf if 0 < asked_at < ends_at else asked_at}
    seen = view("b", [ticket("b", 8)], quorum(7, {"a": V(6, 9)}), trusts_recent_keys=True, **known)
    while isinstance(decision := decide(seen, POLICY, now), Wait):
        now = decision.until
    return max(now, POLICY.takeover_after if decision.unless_recent else 0) < returns_at


def test_a_member_that_returns_in_time_keeps_the_job():
    assert not [*filter(is_replaced, SEEDS)]


def test_the_check_finds_a_replica_that_trusts_a_contact_from_before_the_outage(monkeypatch):
    def early_at(seen, *_):
        return min(seen.reached_at, seen.gone_since["a"]) + RETURN_S

    monkeypatch.setattr(core, "_early_takeover_at", early_at)
    assert any(map(is_replaced, SEEDS))
