"""Tests of real trainers that transfer their live state over the gradients' process group."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

import pytest

import ftkit
from ftkit.errors import ConfigError
from tests.runtime.cluster import Cluster, Group
from tests.support.equal_states import check_equal
from tests.support.ranks import start_group

MakeCluster = Callable[..., Cluster]
WIDE = ("--width", 60_000, "--peers", "say")
"""Arguments for a model whose 9 MB of state take two messages."""


def received(group: Group) -> int:
    return sum(row["receives"] for row in group.rows() if "receives" in row)


@pytest.mark.slow
def test_a_replica_that_comes_back_receives_its_state_over_the_process_group(
    cluster: MakeCluster, etcd_url: str
) -> None:
    c = cluster(etcd_url, transport="pg")
    groups = c.start_all(3, *WIDE)
    since = groups[1].signal(signal.SIGKILL)
    c.wait_together([groups[0], groups[2]], 2, since)
    groups[1] = c.start("trainer-1", *WIDE)
    c.wait_together(groups, 3, groups[1].started)
    (healed,) = groups[1].events("healed")
    assert received(groups[1]) == healed["detail"]["bytes"] + 1 > 9_000_000
    c.finish(groups)
    c.check_versions()


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_bit_that_flips_on_the_way_is_noticed_after_the_first_step(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """This transport has no checksum, so the vote detects the difference and the replica heals again."""
    c = cluster(etcd_url, transport="pg", digest_every=10**6)
    first = c.start("trainer-1", "--width", 60_000, "--peers", "flip")
    c.wait_together([first], 2)
    groups = [c.start("trainer-0", *WIDE), first]
    c.wait(lambda: all(g.events("drifted") for g in groups), "the difference to be noticed", groups)
    [event] = groups[0].events("drifted")
    assert event["detail"] == {"members": ["trainer-0"], "kept": ["trainer-1"]}
    assert event["step"] == groups[0].events("healed")[0]["step"] + 1
    check_equal(c, groups)


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_source_that_dies_while_it_sends_costs_one_quorum(cluster: MakeCluster, etcd_url: str) -> None:
    """The others abort the quorum at once, and the joiner recovers from the remaining replicas."""
    c = cluster(etcd_url, transport="pg")
    other = c.start("trainer-1", *WIDE)
    c.wait_together([other], 2)
    doomed = c.start("trainer-0", "--width", 60_000, "--peers", "die")  # the first source that is asked
    c.wait_together([doomed, other], 2)
    newcomer = c.start("trainer-2", *WIDE)
    c.wait_together([other, newcomer], 3, newcomer.started)
    assert doomed.process.wait(20) == -signal.SIGKILL
    assert [r for r in doomed.rows() if "killed_at" in r]
    assert received(newcomer) > 0
    c.finish([other, newcomer])
    c.check_versions()


@pytest.mark.slow
def test_each_rank_of_a_group_receives_its_part_over_its_own_process_group(
    cluster: MakeCluster, etcd_url: str
) -> None:
    c = cluster(etcd_url, transport="pg")
    a, b = start_group(c, "trainer-0", *WIDE), start_group(c, "trainer-1", *WIDE)

    def together(groups: list[Group], since: float, n: int) -> None:
        c.wait(lambda: all(len(g.commits(since, n)) >= 5 for g in groups), "commits", groups)

    together([*a, *b], 0.0, 2)
    since = time.monotonic()
    for g in b:
        g.process.kill()
    together(a, since, 1)
    b = start_group(c, "trainer-1", *WIDE)
    together([*a, *b], b[0].started, 2)
    for plane in (0, 1):
        assert received(b[plane]) == b[plane].events("healed")[-1]["detail"]["bytes"] + 1
        seen: dict[str, str] = {}
        for g in (a[plane], b[plane]):
            for r in g.commits():
                assert seen.setdefault(r["version"], r["hash"]) == r["hash"]


def test_an_unknown_transport_is_refused_with_a_list_of_the_valid_ones() -> None:
    with pytest.raises(ConfigError, match="transport=pigeon: must be http, or pg"):
        ftkit.Manager(transport="pigeon")
