"""Each etcd fault is injected, has a visible effect, and is undone."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ftkit.errors import ConfigError, EtcdAuthError, EtcdError, EtcdNoSpace
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.lab.faults.strikes import NoEffect
from ftkit.launcher.guardian import kill, processes
from scripts.chaos_etcd import ChaosServers, impossible


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 40
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


def leader(servers: ChaosServers) -> int:
    """Return the index of the leader that at least two servers agree on, or -1 if there is none."""
    with servers.client() as client:
        statuses = client.status()
    if len({s.leader for s in statuses if not s.error}) != 1 or sum(not s.error for s in statuses) < 2:
        return -1
    return next((i for i, s in enumerate(statuses) if s.is_leader), -1)


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChaosServers]:
    servers = ChaosServers(tmp_path_factory.mktemp("three"), "j", num=3, auth=True)
    try:
        servers.start()
        yield servers
    finally:
        servers.stop()


@pytest.mark.long
def test_the_leader_of_three_is_lost_and_the_others_elect_another(three: ChaosServers) -> None:
    wait_until(lambda: leader(three) >= 0, "a leader")
    first = leader(three)
    undo = three.strike("etcd-lose-leader", 0.5)
    assert undo is not None
    assert [s.process is None for s in three.servers] == [i == first for i in range(3)]
    wait_until(lambda: leader(three) not in (-1, first), "another leader")
    undo()
    for server in three.servers:
        server.wait_ready()


@pytest.mark.long
def test_without_a_majority_nothing_is_written(three: ChaosServers) -> None:
    undo = three.strike("etcd-lose-majority", 0.5)
    assert undo is not None
    assert sum(s.process is None for s in three.servers) == 2
    with pytest.raises(EtcdError), three.client() as client:
        client.put("/ftkit/j/x", b"x")
    undo()
    for server in three.servers:
        server.wait_ready()
    wait_until(lambda: leader(three) >= 0, "a leader")


@pytest.mark.slow
def test_a_client_replaces_an_invalidated_token(three: ChaosServers) -> None:
    with Etcd(EtcdSettings(endpoints=three.urls)) as stranger, pytest.raises(EtcdAuthError):
        stranger.get("/ftkit/j/x")
    with three.client() as client:
        client.put("/ftkit/j/x", b"1")
        token = client.channel._token
        assert three.strike("etcd-expire-token", 0.5) is None
        client.put("/ftkit/j/x", b"2")
        assert client.channel._token != token, "the old one was refused"


@pytest.mark.slow
def test_all_leases_are_revoked_and_a_full_database_is_restored(tmp_path: Path) -> None:
    servers = ChaosServers(tmp_path, "j")
    try:
        servers.start()
        with servers.client() as client:
            for name in ("a", "b"):
                client.put(f"/ftkit/j/members/{name}", b"{}", client.grant(60))
            client.put("/ftkit/j/members/c", b"{}")
            assert servers.strike("revoke-all", 0.0) is None
            assert [kv.key[-1] for kv in client.list("/ftkit/j/members/")[0]] == ["c"]
            full = servers.strike("etcd-full", 0.0)
            with pytest.raises(EtcdNoSpace):
                client.put("/ftkit/j/x", b"x")
            size = servers.db_bytes()
            assert full is not None
            full()
            full()  # A retry finds that the first attempt has already compacted the history.
            client.put("/ftkit/j/x", b"x")
            assert servers.db_bytes() < size / 4
    finally:
        servers.stop()


@pytest.mark.slow
def test_the_database_is_filled_even_if_etcd_updates_its_size_late(tmp_path: Path) -> None:
    """etcd updates its size only at a backend commit, and accepts all writes until the next one."""
    servers = ChaosServers(tmp_path, "j")
    servers.servers[0].extra += ("--backend-batch-interval=1s", "--backend-batch-limit=1000000")
    try:
        servers.start()
        servers.strike("etcd-full", 0.0)
        with servers.client() as client, pytest.raises(EtcdNoSpace):
            client.put("/ftkit/j/x", b"x")
    finally:
        servers.stop()


@pytest.mark.parametrize("kind", ["revoke-lease", "revoke-all", "etcd-compact", "etcd-kill", "etcd-freeze"])
def test_a_fault_against_an_etcd_that_does_not_run_is_not_reported_as_injected(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = ChaosServers(tmp_path, "j")
    monkeypatch.setattr(servers, "client", lambda: Etcd(EtcdSettings(endpoints=servers.urls, timeout_s=0.1)))
    with pytest.raises(NoEffect, match=kind):
        servers.strike(kind, 0.0, "a")


def test_an_unsupported_fault_is_rejected_with_a_reason() -> None:
    assert "--etcd-servers 3" in impossible("etcd-lose-one", num=1, auth=False)
    assert "--etcd-auth" in impossible("etcd-expire-token", num=1, auth=False)
    assert "users" in impossible("etcd-wipe", num=1, auth=True)
    assert impossible("etcd-lose-one", num=3, auth=False) == impossible("etcd-kill", num=1, auth=True) == ""
    with pytest.raises(ConfigError, match="must be 1 or 3"):
        ChaosServers(Path(), "j", num=2)


KILLED = """
import os, pathlib, signal, sys
from ftkit.lab.faults.servers import Servers
Servers(pathlib.Path(sys.argv[1])).start()
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_run_that_is_killed_leaves_no_server_behind(tmp_path: Path) -> None:
    """An interrupted test kills its script with SIGKILL, so the script cannot clean up."""
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path]).returncode == -9
    try:
        wait_until(lambda: not processes("cmdline", f"--data-dir={tmp_path}"), "the end of etcd")
    finally:
        for pid in processes("cmdline", f"--data-dir={tmp_path}"):
            kill(pid)
