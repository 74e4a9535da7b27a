"""Bad input gets a clear error that says what to do, and loses nothing."""

from __future__ import annotations

import os
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import ftkit
from tests.runtime.cluster import Cluster, Group
from tests.timing import limit

MakeCluster = Callable[..., Cluster]


def last_words(group: Group) -> dict:
    assert group.process.wait(60) == 3, group.stderr()[-2000:]
    return group.rows()[-1]


@pytest.mark.slow
def test_a_name_in_use_is_refused_with_host_and_pid(cluster: MakeCluster, etcd_url: str) -> None:
    c = cluster(etcd_url, lease_ttl=2)
    groups = c.start_all(2)
    words = last_words(c.start("trainer-1"))
    assert words["error"] == "NameInUse"
    assert socket.gethostname() in words["message"]
    assert str(groups[1].process.pid) in words["message"]
    c.wait_together(groups, since=time.monotonic())


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_another_model_is_refused_with_the_first_difference(cluster: MakeCluster, etcd_url: str) -> None:
    c = cluster(etcd_url)
    groups = c.start_all(2)
    words = last_words(c.start("trainer-2", "--width", 33))
    assert words["error"] == "JobMismatch"
    assert "0.weight" in words["message"]
    assert "[80, 8]" in words["message"]
    assert "[33, 8]" in words["message"]
    c.wait_together(groups, since=time.monotonic())


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_sends_gradients_differently_is_refused(cluster: MakeCluster, etcd_url: str) -> None:
    """Otherwise every step would fail on every replica without an explanation."""
    c = cluster(etcd_url)
    groups = c.start_all(2)
    words = last_words(c.start("trainer-2", "--quantize", "int8"))
    assert words["error"] == "JobMismatch"
    assert "sent as int8" in words["message"]
    c.wait_together(groups, since=time.monotonic())


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_cannot_load_the_received_state_exits_at_once(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Every retry would fail in the same way, and the other replicas would wait for each retry."""
    c = cluster(etcd_url)
    groups = c.start_all(2)
    words = last_words(c.start("trainer-2", "--more-groups"))
    assert words["error"] == "JobMismatch"
    assert "different number of parameter groups" in words["message"]
    c.wait_together(groups, since=time.monotonic())
    assert all(len(group.events("healing") + group.events("configured")) < 8 for group in groups)


@pytest.mark.slow
def test_another_min_replicas_is_refused_by_name(cluster: MakeCluster, etcd_url: str) -> None:
    c = cluster(etcd_url)
    groups = c.start_all(2)
    words = last_words(c.start("trainer-2", min_replicas=2))
    assert words["error"] == "JobMismatch"
    assert "min_replicas" in words["message"]
    c.wait_together(groups, since=time.monotonic())


@pytest.mark.slow
@pytest.mark.timing
def test_an_unreachable_etcd_is_named_in_the_error(cluster: MakeCluster) -> None:
    c = cluster("http://127.0.0.1:9", timeout=4)
    words = last_words(c.start("trainer-0"))
    assert words["error"] == "EtcdUnavailable"
    assert "127.0.0.1:9" in words["message"]
    assert time.monotonic() - c.groups[0].started < limit(25)


@pytest.mark.slow
def test_sigterm_before_joining_exits_gracefully(cluster: MakeCluster) -> None:
    """A preemption notice may arrive while etcd is down, with a grace period shorter than `timeout`."""
    c = cluster("http://127.0.0.1:9")
    group = c.start("trainer-0")
    # The hint that comes earlier is logged while the manager is still being created.
    said = re.compile(r"keeper of .*127\.0\.0\.1:9")
    c.wait(lambda: said.search(group.stderr()), "the keeper to say that there is no etcd", [group])
    group.process.terminate()
    assert group.process.wait(20) == 0, group.stderr()[-2000:]


@pytest.mark.slow
def test_settings_that_clash_are_refused_at_the_start(cluster: MakeCluster, etcd_url: str) -> None:
    c = cluster(etcd_url)
    words = last_words(c.start("trainer-0", outage_grace=100, takeover_after=50))
    assert words["error"] == "ConfigError"
    assert "outage_grace" in words["message"]
    assert "takeover_after" in words["message"]
    words = last_words(c.start("trainer-0", lease_ttl=1))
    assert "LEASE_TTL" in words["message"].upper()
    words = last_words(c.start("trainer-0", job="a/b"))
    assert "JOB" in words["message"].upper()


def held() -> tuple[set[str], set[threading.Thread], set[str]]:
    """Return the child processes, threads and sockets of this process."""
    children, files = set(), set()
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # The thread has ended.
            children.update((task / "children").read_text().split())
    for file in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # The file has been closed.
            files.add(os.readlink(file))
    return children, set(threading.enumerate()), {file for file in files if file.startswith("socket:")}


@pytest.mark.slow
def test_a_failed_manager_constructor_leaks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """torchrun announces a store without its address, which fails after the keeper and threads start."""
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    group = {"group_rank": 0, "group_world_size": 2, "master_addr": "127.0.0.1", "master_port": 29500}
    before = held()
    with pytest.raises(ValueError, match="MASTER_ADDR"):
        ftkit.Manager(etcd="http://127.0.0.1:9", **group)
    # Only additions count, because the threads and sockets of earlier tests may end meanwhile.
    assert [now - then for now, then in zip(held(), before, strict=True)] == [set()] * 3
