"""Tests of network partitions, using network namespaces whose switch silently drops packets."""

from __future__ import annotations

import itertools
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ftkit.keeper.processes import process_state
from ftkit.lab.faults.netns import Machines, missing
from ftkit.lab.faults.orders import Order
from tests.runtime.cluster import Cluster, Group
from tests.support.host_etcd import etcd_on

MakeCluster = Callable[..., Cluster]


@pytest.fixture
def machines(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    """Four machines for trainers and one for etcd, in one network."""
    why_not = missing()
    if why_not:
        pytest.skip(why_not)
    monkeypatch.setenv("FTKIT_TOKEN", "the token of this test")
    with Machines(("etcd", *(f"trainer-{i}" for i in range(4)))) as made:
        yield made


def start(
    c: Cluster, machines: Machines, names: list[str], *args: object, inside: bool = False
) -> list[Group]:
    c.wrap = machines.command
    groups = []
    for name in names:
        address = machines.address(name)
        groups.append(c.start(name, *args, inside=inside, bind=address, advertise=address))
    c.wait_together(groups)
    return groups


@pytest.mark.long
def test_only_one_side_of_a_partition_commits(
    cluster: MakeCluster, machines: Machines, tmp_path: Path
) -> None:
    """I3: with `min_replicas=1` either side could train, so the side without etcd must pause."""
    names = [f"trainer-{i}" for i in range(4)]
    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, lease_ttl=2, min_replicas=1)
        groups = start(c, machines, names, "--period-ms", 20)
        machines.part(("etcd", *names[:2]), names[2:])
        since = time.monotonic()
        near, far = groups[:2], groups[2:]
        c.wait(lambda: all(len(g.commits(since, 2)) >= 20 for g in near), "one side", groups)
        until = time.monotonic()
        assert not [r for g in far for r in g.commits(since + 0.5) if r["t"] < until]
        machines.join()
        c.wait_together(groups, since=time.monotonic())
        assert all(any(e["at"] > since for e in g.events("healed")) for g in far)
        c.check_versions()
        c.end()


@pytest.mark.slow
def test_only_one_side_commits_if_both_sides_reach_etcd(
    cluster: MakeCluster, machines: Machines, tmp_path: Path
) -> None:
    """I6: no lease expires, but the replicas that reach each other must not wait for the rest."""
    names = [f"trainer-{i}" for i in range(4)]
    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, lease_ttl=2, min_replicas=1, timeout=6)
        groups = start(c, machines, names, "--period-ms", 20)
        machines.part(names[:2], names[2:])
        since = time.monotonic()
        sides = (groups[:2], groups[2:])
        c.wait(
            lambda: any(all(len(g.commits(since + 1.0, 2)) >= 20 for g in side) for side in sides),
            "one side",
            groups,
        )
        assert not all(g.commits(since + 1.0) for g in groups)
        machines.join()
        c.wait_together(groups, since=time.monotonic())
        c.check_versions()
        c.end()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("one", "others"),
    [
        pytest.param(0, (1, 2), id="the first host"),
        pytest.param(0, (2,), id="a link of the first host", marks=pytest.mark.extended),
        pytest.param(1, (2,), id="a link without votes", marks=pytest.mark.extended),
    ],
)
def test_a_failed_network_between_replicas_is_noticed_long_before_the_timeout(
    cluster: MakeCluster, machines: Machines, tmp_path: Path, one: int, others: tuple[int, ...]
) -> None:
    """All leases stay alive, so without the probe the job would pause for ten minutes."""
    names = [f"trainer-{i}" for i in range(3)]
    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, min_replicas=1, timeout=600, rendezvous_timeout=600)
        groups = start(c, machines, names, "--period-ms", 20)
        repair = machines.cut([names[one]], [names[i] for i in others])
        since = time.monotonic()
        c.wait(lambda: sum(len(g.commits(since, 2)) >= 5 for g in groups) == 2, "two to go on", groups)
        assert any("has had no answer from the host of" in g.stderr() for g in groups)
        repair()
        c.wait_together(groups, since=time.monotonic())
        c.check_versions()
        c.end()


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_member_that_holds_the_gil_for_long_is_not_taken_for_unreachable(
    cluster: MakeCluster, machines: Machines, tmp_path: Path
) -> None:
    """The member accepts no connection meanwhile, and its backlog here is full after two of them."""
    names = ["trainer-0", "trainer-1"]
    small_backlog = "echo 1 > /proc/sys/net/core/somaxconn"  # The setting belongs to the namespace.
    subprocess.run(machines.command(names[1], "sh", "-c", small_backlog), check=True)
    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, expected_replicas=2)
        c.wrap = machines.command
        waiting = c.start(names[0], bind=machines.address(names[0]))
        busy = c.start(names[1], "--hold-gil-at", 20, "--hold-gil-s", 16, bind=machines.address(names[1]))
        c.wait_together([waiting, busy], commits=40)
        times = [row["t"] for row in waiting.commits()]
        assert max(later - earlier for earlier, later in itertools.pairwise(times)) > 15
        assert not waiting.events("abort")
        c.end()


def ballot_waits(machines: Machines, host: str, peer: str) -> bool:
    """Return True if a host has unread data from a peer, not counting keeper traffic."""
    ask = ("ss", "--tcp", "--numeric", "--no-header", "state", "established", "dst", machines.address(peer))
    table = subprocess.run(machines.command(host, *ask), capture_output=True, check=True)
    return any(int(line.split()[0]) > 0 for line in table.stdout.splitlines())


@pytest.mark.slow
def test_a_vote_that_reached_only_one_member_is_not_trusted_when_it_returns(
    cluster: MakeCluster, machines: Machines, tmp_path: Path
) -> None:
    """I4: A commits step s in quorum e and is cut off, B commits step s in quorum e + 1: A must heal."""
    names = ["trainer-0", "trainer-1"]
    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, lease_ttl=2)
        a, b = start(c, machines, names, "--period-ms", 50, inside=True)
        c.orders.give("trainer-0", Order(act="stop", phase="vote"))
        c.wait(lambda: process_state(a.process.pid) == "T", "A to stop before it votes", [a, b])
        c.wait(lambda: ballot_waits(machines, *names), "B's ballot to arrive", [a, b])
        machines.part(("etcd", "trainer-1"), ("trainer-0",))
        since = a.signal(signal.SIGCONT)
        c.wait(lambda: bool(a.commits(since)), "A to commit, with B's ballot but without its ear", [a, b])
        c.wait(lambda: len(b.commits(since, 1)) >= 2, "B to go on alone", [a, b])
        [last], ahead = a.commits(since), b.commits(since, 1)[0]
        assert last["n"] == 2
        assert (last["epoch"] + 1, last["step"]) == (ahead["epoch"], ahead["step"])
        assert last["hash"] != ahead["hash"], "two states of one step number"
        machines.join()
        c.wait_together([a, b], since=time.monotonic())
        healed = [e for e in a.events("healed") if e["at"] > since]
        assert healed
        assert healed[0]["epoch"] > ahead["epoch"]
        assert not [e for e in b.events("healed") if e["at"] > since]
        c.check_versions()
        c.end()


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_quorum_goes_on_while_only_new_connections_fail(
    cluster: MakeCluster, machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full connection table drops them. No new quorum could form, so ending this one would stop the job."""
    names, deliver = ["trainer-0", "trainer-1"], machines._deliver
    addresses = {socket.inet_aton(machines.address(name)) for name in names}
    dropped = []

    def drop_new_connections(packet: bytes, fds: dict[bytes, int]) -> None:
        is_syn = packet[9] == socket.IPPROTO_TCP and packet[33] & 2
        if is_syn and {packet[12:16], packet[16:20]} == addresses:
            dropped.append(packet)
        else:
            deliver(packet, fds)

    with etcd_on(machines, "etcd", tmp_path) as url:
        c = cluster(url, expected_replicas=2, lease_ttl=5)
        c.wrap = machines.command
        waiting = c.start(names[0], "--period-ms", 20, bind=machines.address(names[0]))
        slow = ("--period-ms", 20, "--hold-gil-at", 100, "--hold-gil-s", 10)
        busy = c.start(names[1], *slow, bind=machines.address(names[1]))
        c.wait_together([waiting, busy])
        monkeypatch.setattr(machines, "_deliver", drop_new_connections)
        c.wait(lambda: len(waiting.commits()) > 110 or waiting.events("abort"), "the slow step", [waiting])
        assert dropped, "the waiting replica has probed its peer"
        assert not waiting.events("abort")
        c.end()
