"""Tests of replica groups with several ranks, which vote, recover and fail together."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

import pytest

from ftkit.lab.faults.orders import Order
from tests.runtime.cluster import TRAINER, Cluster, Group
from tests.support.ranks import start_group
from tests.timing import limit

MakeCluster = Callable[..., Cluster]


@pytest.mark.slow
def test_the_death_of_a_rank_stops_its_group_and_the_group_heals(cluster: MakeCluster, etcd_url: str) -> None:
    c = cluster(etcd_url)
    a, b = start_group(c, "trainer-0"), start_group(c, "trainer-1")

    def together(groups: list[Group], since: float, n: int) -> None:
        c.wait(lambda: all(len(g.commits(since, n)) >= 5 for g in groups), "commits", groups)

    together([*a, *b], 0.0, 2)
    since = b[1].signal(signal.SIGKILL)
    together(a, since, 1)
    saved = {len(g.events("salvaged")) for g in a}
    assert len(saved) == 1, "all ranks of a group save a step, or none does"
    assert saved == {1} or [r for g in a for r in g.steps(since) if not r["ok"]]
    b[0].process.kill()
    b = start_group(c, "trainer-1")
    together([*a, *b], b[0].started, 2)
    assert all(g.events("healed") for g in b)
    for plane in (0, 1):
        seen: dict[str, str] = {}
        for g in (a[plane], b[plane]):
            for r in g.commits():
                assert seen.setdefault(r["version"], r["hash"]) == r["hash"]
    leaver = time.monotonic()
    for g in b:
        g.signal(signal.SIGTERM)
    together(a, leaver, 1)
    assert [g.process.wait(20) for g in b] == [0, 0]
    assert not [r for g in a for r in g.steps(leaver) if not r["ok"]]


@pytest.mark.slow
def test_a_script_error_on_one_rank_stops_its_group(cluster: MakeCluster, etcd_url: str) -> None:
    """Only the failing rank reports its exit. Neither its sibling nor the peers may wait for more."""
    c = cluster(etcd_url)
    a, b = start_group(c, "trainer-0"), start_group(c, "trainer-1", inside=True)
    c.wait(lambda: all(len(g.commits(0.0, 2)) >= 5 for g in (*a, *b)), "commits", [*a, *b])
    since = time.monotonic()
    c.orders.give("trainer-1", Order(act="raise", phase="forward"))
    c.wait(lambda: all(len(g.commits(since, 1)) >= 5 for g in a), "the other group to go on", a)
    assert sorted(g.process.wait(20) for g in b) == [0, 1], "one fails, the other is asked to leave"


@pytest.mark.slow
def test_no_rank_begins_a_step_that_its_sibling_does_not_begin(cluster: MakeCluster, etcd_url: str) -> None:
    """Otherwise one rank would block in the user's collective while the other waits for a quorum."""
    c = cluster(etcd_url)
    a, b = (start_group(c, name, "--lag-ms", 150) for name in ("trainer-0", "trainer-1"))
    c.wait(lambda: all(len(g.commits(0.0, 2)) >= 3 for g in (*a, *b)), "commits", [*a, *b])
    since = b[0].signal(signal.SIGKILL)
    c.wait(lambda: all(len(g.commits(since, 1)) >= 2 for g in a), "the other group to go on", a)
    assert b[1].process.wait(20) == 1
    assert "trainer-1 has stopped: rank 0: SIGKILL" in b[1].stderr()
    assert "Traceback" not in b[1].stderr(), "no line of the script is to blame"


ONE_IS_IMPATIENT = f"""
import os, runpy
from ftkit.runtime.quorum import quorums

quorums.SAVE_S = (100.0, 0.0)[int(os.environ["RANK"])]
runpy.run_path({str(TRAINER)!r}, run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_the_ranks_of_a_group_abandon_a_step_together(cluster: MakeCluster, etcd_url: str) -> None:
    """A quorum may form after the salvage deadline has passed on one rank, but not on the other.

    The first rank would block in the user's collective, and the second would wait for it in the quorum.
    """
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(ONE_IS_IMPATIENT)
    a, b = (start_group(c, name, "--lag-ms", 1, "--period-ms", 200) for name in ("trainer-0", "trainer-1"))
    c.wait(lambda: all(len(g.commits(0.0, 2)) >= 3 for g in (*a, *b)), "commits", [*a, *b])
    b[0].signal(signal.SIGUSR2)
    c.wait(lambda: not any(g.alive for g in b), "one group to die in its backward pass", a)
    b = start_group(c, "trainer-1", "--lag-ms", 1)
    c.wait(lambda: all(len(g.commits(b[0].started, 2)) >= 3 for g in (*a, *b)), "commits", [*a, *b], 40)


@pytest.mark.slow
@pytest.mark.timing
def test_a_rank_exits_with_its_group_wherever_it_is_blocked(cluster: MakeCluster, etcd_url: str) -> None:
    """A collective within the group would otherwise wait for the dead rank for minutes."""
    c = cluster(etcd_url)
    a, b = start_group(c, "trainer-0"), start_group(c, "trainer-1")
    c.wait(lambda: all(len(g.commits(0.0, 2)) >= 3 for g in (*a, *b)), "commits", [*a, *b])
    b[1].signal(signal.SIGUSR1)  # its training thread sleeps from now on, as if in such a collective
    time_of_death = b[0].signal(signal.SIGKILL)
    assert b[1].process.wait(10) == 1
    assert time.monotonic() - time_of_death < limit(3.0)
    c.wait(lambda: all(len(g.commits(time_of_death, 1)) >= 3 for g in a), "the other group to go on", a)


LOSES_ITS_SIBLING = """
import os, signal, time, ftkit

with ftkit.Manager() as manager:
    manager.join()
    if manager.settings.group_rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.3)
    raise RuntimeError("Connection reset by peer")
"""


@pytest.mark.slow
def test_the_collective_error_caused_by_a_dead_rank_is_not_printed(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Otherwise each surviving rank would print about fifty lines from torch that omit the cause."""
    c = cluster(etcd_url)
    c.train_with(LOSES_ITS_SIBLING)
    _, left = start_group(c, "trainer-0")
    assert left.process.wait(30) == 1
    assert "trainer-0 has stopped: rank 0: SIGKILL" in left.stderr()
    assert "Traceback" not in left.stderr()
