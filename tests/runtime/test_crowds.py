"""Tests of simultaneous events: many joining replicas, spares, and several failures at once."""

from __future__ import annotations

import json
import time
from collections.abc import Callable

import pytest

from ftkit.etcd.embedded import EtcdServer
from tests.runtime.cluster import Cluster, Group

MakeCluster = Callable[..., Cluster]
START_S = 150.0
"""The seconds allowed for five processes to start and receive the state on a busy machine."""


def in_quorum(groups: list[Group], n: int, since: float) -> list[Group]:
    """Return the groups that have committed a step with `n` members after the time `since`."""
    return [g for g in groups if g.commits(since, n)]


@pytest.mark.timeout(2 * START_S + 120)
@pytest.mark.slow
def test_five_replicas_join_at_once_and_the_spare_takes_over(cluster: MakeCluster, etcd_url: str) -> None:
    """A replica in excess of `max_replicas` waits quietly, and replaces the first replica that fails."""
    c = cluster(etcd_url, max_replicas=5, gather_window=1)  # A busy machine staggers the starts.
    words = ("--period-ms", 30)
    first = c.start_all(1, *words)[0]
    since = time.monotonic()
    joiners = [c.start(f"trainer-{i}", *words) for i in range(1, 6)]
    groups = [first, *joiners]
    c.wait(lambda: len(in_quorum(groups, 5, since)) == 5, "five to train", groups, START_S)
    [spare] = [g for g in groups if not g.commits()]
    assert not [r for r in first.steps(since) if not r["ok"]], "joins cost the first one no step"
    healed = [g.events("healed")[0]["epoch"] for g in joiners if g is not spare]
    assert len(set(healed)) <= 3, f"joiners come in few quorums, not one by one: {healed}"

    victim = next(g for g in joiners if g is not spare)
    victim.process.kill()
    died = time.monotonic()
    left = [g for g in groups if g is not victim]
    c.wait(lambda: len(in_quorum(left, 5, died)) == 5, "the spare to take over", left, START_S)
    assert spare.events("healed")
    c.check_versions()


@pytest.mark.long
def test_etcd_is_wiped_while_one_member_dies_and_another_joins(
    cluster: MakeCluster, own_etcd: EtcdServer
) -> None:
    """I8: the death cannot be recorded in etcd, and the new replica may be faster than the old quorum."""
    c = cluster(own_etcd.url, lease_ttl=2)
    groups = c.start_all(3, "--period-ms", 20)
    own_etcd.wipe()
    groups[2].process.kill()
    joiner = c.start("trainer-3", "--period-ms", 20)
    own_etcd.start()
    since = time.monotonic()
    left = [*groups[:2], joiner]
    c.wait(lambda: len(in_quorum(left, 3, since)) == 3, "the survivors and the newcomer", left)
    last = groups[0].commits(n=3)[-1]["step"]
    assert joiner.commits()[0]["step"] > groups[2].commits()[-1]["step"] - 5, "it healed from the survivors"
    steps = sorted({r["step"] for g in groups[:2] for r in g.commits()})
    assert steps == list(range(steps[0], steps[-1] + 1)), json.dumps(steps[-20:])
    assert last >= steps[-1] - 5
    c.check_versions()
