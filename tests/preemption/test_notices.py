"""A replica learns of its preemption, and trains until it must go."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from tests.conftest import wait_until
from tests.preemption.isolation import isolated
from tests.runtime.cluster import Cluster
from tests.support.checkpoint_job import last_step
from tests.support.preemptions import Case, Hosts
from tests.support.resuming import train
from tests.support.validating import reasons

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SLOW_RANK = """
import os, signal, sys, time, ftkit.runtime.engine

def wait_for_rank_0():
    while manager.settings.group_rank and not os.path.exists(sys.argv[sys.argv.index("--until") + 1]):
        time.sleep(0.01)

ftkit.runtime.engine.warm_up = wait_for_rank_0
with ftkit.Manager(state={"counters": {}}, replicated_ranks=False) as manager:
    signal.raise_signal(signal.SIGTERM)
    for _ in manager.steps(1):
        raise AssertionError("the rank has joined")
"""


@pytest.mark.parametrize("marker", ["not extended", pytest.param("extended", marks=pytest.mark.extended)])
def test_the_launcher_follows_each_provider(tmp_path: Path, marker: str) -> None:
    words = ["-m", "pytest", "-qs", "--tb=short", "-m", marker, f"--basetemp={tmp_path}/cases"]
    cases = Path(__file__).with_name("provider_cases.py")
    subprocess.run(isolated(sys.executable, *words, "-p", "no:cacheprovider", cases), check=True)


@pytest.mark.parametrize("layout", ["single", pytest.param("sharded", marks=pytest.mark.extended)])
def test_replicas_train_through_a_notice_and_only_the_last_holders_save_early(
    tmp_path: Path, etcd_url: str, job: str, layout: str
) -> None:
    """One rank's notice counts for its whole replica."""
    hosts = Hosts(Cluster(tmp_path, etcd_url, job, sigterm_notice=3600), etcd_url, Case(layout=layout))
    first, second = hosts.boot(0), hosts.boot(1)
    try:
        hosts.train(first + second, 5)
        hosts.notify(first[:1])
        hosts.train(first + second, 10)
        assert hosts.steps() == []
        hosts.notify(second[-1:])
        hosts.wait(hosts.steps, "the early checkpoint", first + second)
        hosts.train(first + second, 10)
        assert hosts.steps()[-1] < last_step(first)
    finally:
        hosts.kill(first + second)


def test_a_rank_that_joins_slowly_leaves_in_order_after_the_others(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    hosts = Hosts(Cluster(tmp_path, etcd_url, job), etcd_url, Case(layout="copies"))
    hosts.cluster.env["FTKIT_TIMEOUT"] = "5"
    hosts.cluster.train_with(SLOW_RANK)
    ranks = hosts.boot(0)
    try:
        hosts.expect_exit(ranks[:1])
        hosts.cluster.until.touch()
        hosts.expect_exit(ranks)
    finally:
        hosts.kill(ranks)


def test_a_replica_leaves_when_its_deadline_is_near(tmp_path: Path) -> None:
    steps = []

    def after(manager: ftkit.Manager, _: object) -> None:
        steps.append(manager.current_step())
        time.sleep(0.1)
        if steps[-1] == 8:
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(ftkit.Left):
        train(tmp_path, 128, after=after, sigterm_notice=12)  # The last step would end after the deadline.
    assert steps[-1] > 11
    assert reasons(tmp_path)[0] == (steps[-1], "exit")


def test_a_checkpoint_that_is_slower_than_the_notice_causes_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def after(manager: ftkit.Manager, _: object) -> None:
        time.sleep(0.1)
        if manager.current_step() == 8:
            manager.save_checkpoint()
            wait_until(lambda: "does not fit" in caplog.text)

    write = CheckpointStore.write
    monkeypatch.setattr(CheckpointStore, "write", lambda *a, **k: time.sleep(0.6) or write(*a, **k))
    train(tmp_path, 10, after=after, sigterm_notice=0.5)
    assert caplog.text.count("does not fit into a preemption notice of 0.5 s") == 1


FROZEN_WHILE_SAVING = """
import os, signal, sys, time
from pathlib import Path
from ftkit.checkpoint.store import CheckpointStore
from tests.support.resuming import train

write = CheckpointStore.write

def write_after_a_freeze(*arguments, **keywords):
    if stops:
        os.kill(os.getpid(), stops.pop())
    return write(*arguments, **keywords)

def after(manager, _):
    time.sleep(0.1)
    if manager.current_step() in (8, 16):
        manager.save_checkpoint()

stops = [signal.SIGSTOP] * int(sys.argv[2])
CheckpointStore.write = write_after_a_freeze
train(Path(sys.argv[1]), 32, after=after, sigterm_notice=2)
"""


@pytest.mark.parametrize("stalled", [1, 2])
def test_one_stalled_checkpoint_is_a_fault_but_two_in_a_row_cause_the_warning(
    tmp_path: Path, stalled: int
) -> None:
    command = [sys.executable, "-c", FROZEN_WHILE_SAVING, str(tmp_path), str(stalled)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        for _ in range(stalled):
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            time.sleep(2.5)
            process.send_signal(signal.SIGCONT)
        errors = process.communicate()[1]
    assert process.returncode == 0, errors
    assert ("does not fit" in errors) == (stalled == 2)


@pytest.mark.usefixtures("changed_command")
def test_a_periodic_checkpoint_that_is_running_at_the_notice_is_committed(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    """The notice may not last for another one. Here the second share arrives after the last step."""
    hosts = Hosts(Cluster(tmp_path, etcd_url, job), etcd_url, Case(moment="save", workers="", step=2))
    ranks = hosts.boot(0) + hosts.boot(1, "save")
    try:
        hosts.wait(lambda: ranks[1].events("moment"), "the write", ranks)
        hosts.notify(ranks)
        hosts.wait(lambda: not ranks[0].commits(time.monotonic() - 0.7), "the last step")
        hosts.cluster.until.touch()
        hosts.expect_exit(ranks)
    finally:
        hosts.kill(ranks)
    assert (2, "periodic") in reasons(hosts.directory)
