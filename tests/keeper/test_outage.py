"""Tests of members whose etcd is restarted, suspended, wiped or full."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ftkit.errors import EtcdNoSpace
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import EtcdCluster, EtcdServer, find_etcd
from tests.conftest import wait_until
from tests.keeper.conftest import Rank, World


def etcdctl(server: EtcdServer, *arguments: str) -> str:
    command = [str(find_etcd().with_name("etcdctl")), f"--endpoints={server.url}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env={"ETCDCTL_API": "3"})
    return done.stdout


def undisturbed(*ranks: Rank) -> None:
    """Assert that training continued: no rank was aborted, refused or offered a new quorum."""
    for r in ranks:
        assert r.process.poll() is None
        bad = [s for s in r.seen if s["kind"] in ("AbortWork", "Refused", "lost", "Offer") and s["at"] > r.t0]
        assert not bad, bad


def mark(*ranks: Rank) -> None:
    for r in ranks:
        r.t0 = time.monotonic()


def fresh_contact(rank: Rank, timeout_s: float = 20.0) -> Any:
    deadline = time.monotonic() + timeout_s
    while True:
        news = rank.wait("Heartbeat", deadline - time.monotonic())
        if news["at"] > rank.t0 and news["value"]["etcd_age_s"] < 1.5:
            return news


@pytest.mark.slow
def test_an_etcd_restart_does_not_disturb_training(own_world: World, own_etcd: EtcdServer):
    """etcd keeps its data and leases, and the watches resume from their last revision."""
    a, b = own_world.train("a", "b")
    own_etcd.kill()
    own_etcd.start()
    mark(a, b)
    fresh_contact(a)
    fresh_contact(b)
    assert own_world.get(own_world.keys.quorum)["id"] == 1
    undisturbed(a, b)
    c = own_world.start("c")
    c.wait("Welcome")
    c.do("want", [0, 0], "")
    for r in (a, b):
        r.do("entered", 1, [1, 1])
    assert [[s[0] for s in r.quorum()["seats"]] for r in (a, b, c)] == 3 * [["a", "b", "c"]]


@pytest.mark.slow
def test_an_etcd_frozen_for_longer_than_the_lease_ttl_costs_no_step(own_world: World, own_etcd: EtcdServer):
    """I7: all leases expire at once, and healthy trainers rewrite their keys."""
    a, b, c = own_world.train("a", "b", "c")
    leases = {own_world.etcd.get(own_world.keys.member_of(n)).lease for n in "abc"}
    mark(a, b, c)
    own_etcd.freeze()
    wait_until(lambda: a.wait("Heartbeat")["value"]["etcd_age_s"] > 4.0, 15)
    own_etcd.thaw()

    def back() -> bool:
        kvs = [own_world.etcd.get(own_world.keys.member_of(n)) for n in "abc"]
        return all(kv is not None and own_world.etcd.keep_alive(kv.lease) for kv in kvs)

    wait_until(back)
    for r in (a, b, c):
        fresh_contact(r)
    undisturbed(a, b, c)
    assert own_world.get(own_world.keys.quorum)["id"] == 1
    assert leases.isdisjoint(own_world.etcd.get(own_world.keys.member_of(n)).lease for n in "abc")


@pytest.mark.slow
def test_members_restore_the_keys_of_a_wiped_etcd(own_world: World, own_etcd: EtcdServer):
    """I8: after etcd loses its data, the members restore what they know and training continues."""
    a, b = own_world.train("a", "b")
    before = own_world.get(own_world.keys.quorum)
    config = own_world.get(own_world.keys.config)
    mark(a, b)
    own_etcd.wipe()
    own_etcd.start()
    wait_until(lambda: own_world.get(own_world.keys.quorum) == {**before, "restored": True})
    wait_until(lambda: own_world.member("a") and own_world.member("b"))
    wait_until(lambda: own_world.get(own_world.keys.config) == config)
    undisturbed(a, b)
    # The job still works: a death is detected and the next quorum forms.
    b.kill()
    a.wait("AbortWork", quorum_id=1)
    a.do("want", [1, 9], "peer died")
    # The id is based on the time if a keeper noticed that etcd had lost quorums (I9).
    assert a.quorum()["id"] > 1


@pytest.mark.slow
def test_members_survive_an_etcd_outage(own_world: World, own_etcd: EtcdServer):
    """The ranks learn how long etcd has been unreachable, so that they can stop in time (I3)."""
    a, b = own_world.train("a", "b")
    mark(a, b)
    own_etcd.kill()
    wait_until(lambda: a.wait("Heartbeat")["value"]["etcd_age_s"] > 2.0)
    own_etcd.start()
    fresh_contact(a)
    fresh_contact(b)
    undisturbed(a, b)


@pytest.mark.slow
def test_a_keeper_that_dies_during_an_etcd_outage_is_replaced(own_world: World, own_etcd: EtcdServer):
    a, b = own_world.train("a", "b")
    mark(a, b)
    own_etcd.kill()
    first = a.keeper_pid()
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: a.keeper_pid() not in (0, first))
    own_etcd.start()
    a.wait("Welcome")
    wait_until(lambda: own_world.member("a"))
    undisturbed(a, b)


@pytest.mark.slow
def test_a_keeper_waits_for_an_etcd_that_is_down_at_startup(own_world: World, own_etcd: EtcdServer):
    own_etcd.kill()
    a = own_world.start("a")
    reason = wait_until(lambda: (r := a.wait("Waiting")["value"]["reason"]) and "etcd" in r and r)
    assert own_etcd.url in reason
    own_etcd.start()
    a.wait("Welcome")


def fill(etcd: Etcd) -> None:
    for i in range(100):
        etcd.put(f"/filler/{i}", b"x" * 200_000)
        time.sleep(0.005)  # etcd updates its size every tenth of a second.


@pytest.mark.slow
def test_a_full_etcd_is_reported_with_what_to_do(job: str, tmp_path: Path):
    server = EtcdServer(data_dir=tmp_path / "small", extra=("--quota-backend-bytes=2000000",))
    with server, closing(World(job, server.url)) as world, Etcd(world.etcd.settings) as etcd:
        a, b = world.train("a", "b", lease_ttl=30)
        mark(a)
        with pytest.raises(EtcdNoSpace, match="etcdctl defrag"):
            fill(etcd)
        assert any("NOSPACE" in alarm for alarm in etcd.status()[0].alarms)
        b.kill()  # The proof of death cannot be written, but the member's disappearance is seen.
        a.wait("Suspects", timeout_s=10, names=["b"])
        # The member keeps running and learns why its request for a quorum fails.
        a.do("want", [1, 2], "")
        wait_until(lambda: "NOSPACE" in a.wait("Waiting")["value"]["reason"])
        # A joining replica fails immediately, because only an operator can fix the problem.
        refusal = world.start("b").wait("Refused")["value"]
        assert refusal["error"] == "EtcdNoSpace"
        assert "etcdctl defrag" in refusal["message"]
        # The fix that the message suggests works.
        etcd.delete_prefix("/filler/")
        etcdctl(server, "compact", str(etcd.status()[0].revision))
        etcdctl(server, "defrag")
        etcdctl(server, "alarm", "disarm")
        assert a.quorum()["id"] == 2


@pytest.mark.slow
def test_the_servers_of_a_cluster_may_die_one_after_another(job: str, tmp_path: Path):
    """Keepers fail over to another server, and a new leader resets all leases to their full TTL."""
    with EtcdCluster(tmp_path) as cluster, closing(World(job, *cluster.endpoints)) as world:
        a, b = world.train("a", "b", lease_ttl=3)
        for server in cluster.servers:
            server.kill()
            mark(a, b)
            fresh_contact(a)
            fresh_contact(b)
            server.start()
            undisturbed(a, b)
        b.kill()
        assert "SIGKILL" in a.wait("AbortWork", quorum_id=1)["value"]["why"]


class Cable:
    """A TCP proxy in front of etcd that can silently stop forwarding data."""

    def __init__(self, port: int) -> None:
        self.to = port
        self.plugged = threading.Event()
        self.plugged.set()
        self.server = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.server.getsockname()[1]}"
        self.sockets: list[socket.socket] = []
        self.closed = False
        self.thread = threading.Thread(target=self.accept, daemon=True)
        self.thread.start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = self.server.accept()[0]
                far = socket.create_connection(("127.0.0.1", self.to))
                self.sockets += [near, far]
                for one, other in ((near, far), (far, near)):
                    threading.Thread(target=self.pump, args=(one, other), daemon=True).start()

    def pump(self, one: socket.socket, other: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := one.recv(65536):
                self.plugged.wait()
                other.sendall(data)
        for sock in (one, other):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.plugged.set()
        self.server.shutdown(socket.SHUT_RDWR)
        self.server.close()
        self.thread.join()
        for sock in self.sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()


@pytest.mark.slow
def test_a_partitioned_member_detects_the_partition_and_rejoins(own_world: World, own_etcd: EtcdServer):
    """The member knows how stale its view is (I3), and later learns that its peers continued (I4)."""
    with closing(Cable(own_etcd.client_port)) as cable:
        a = own_world.start("a", expected_replicas=2)
        b = own_world.start("b", expected_replicas=2, etcd=cable.url)
        for r in (a, b):
            r.wait("Welcome")
        for r in (a, b):
            r.do("want", [0, 0], "")
        assert [len(r.quorum()["seats"]) for r in (a, b)] == [2, 2]
        cable.plugged.clear()
        a.wait("Suspects", quorum_id=1, names=["b"])
        wait_until(lambda: b.wait("Heartbeat")["value"]["etcd_age_s"] > 2.5)
        a.do("want", [1, 5], "the collective makes no progress")
        assert [s[0] for s in a.quorum()["seats"]] == ["a"]
        assert not [r for r in b.seen if r["kind"] == "AbortWork"]
        cable.plugged.set()
        why = b.wait("AbortWork", quorum_id=1)["value"]["why"]
        assert why
        b.do("want", [1, 5], "aborted")
        a.do("entered", 2, [2, 6])
        quorum = b.quorum()
        assert [(s[0], s[2]) for s in quorum["seats"]] == [("a", [2, 6]), ("b", [1, 5])]
        b.do("goodbye", False)
        b.wait("Gone")
