"""One host's error ends no job, and no fault makes `ftkit run` wait forever. All processes are real."""

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.cli.conftest import alive, eventually
from tests.support.nodes import SHARDED, WAITS, finish, lives, node, reaches, trains  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.usefixtures("fork_server"), pytest.mark.slow, pytest.mark.timeout(400)]

JOINS = """
import os, sys, threading, time, ftkit
def train():
    with ftkit.Manager() as manager:
        for step in manager.steps(2):
            manager.start_step()
            if manager.should_commit():
                manager.finish_step()
            yield
"""
THREAD = "threading.Thread(target=time.sleep, args=[600]).start()\n"


@pytest.fixture
def host(node):
    """Return a function that starts a host, and waits until it is a node or a spare."""

    def begin(script, *flags, **env):
        running = node(script, None, "--max-restarts", 10, "--bind", "127.0.0.1", *flags, **env)
        eventually(lambda: re.search("is node|as a spare", running.text), "a place", 60)
        return running

    return begin


@pytest.fixture
def alone(start, tmp_path, etcd_url, job):
    """Return a function that runs a script as a group with one node."""

    def begin(script, *flags):
        (tmp_path / "train.py").write_text(script)
        return start("run", "--etcd", etcd_url, "--job", job, "--replica-id", "a", *flags, "--", "train.py")

    return begin


@pytest.mark.parametrize("lost", [pytest.param(0, marks=pytest.mark.extended), 1])
def test_a_spare_without_the_checkpoints_leaves_its_place_to_the_next_one(host, tmp_path, lost):
    script = SHARDED.replace('"saved"', 'os.environ.get("SAVED", "saved")')
    nodes = [host(script), host(script)]
    trains(nodes[0], 1, steps=10)
    bad = host(script, SAVED="empty")
    nodes[lost].signal(signal.SIGTERM)
    bad.says(f"is node {lost}", 60)
    good = host(script)
    trains(good, 1)
    assert (bad.wait(), nodes[1 - lost].process.poll()) == (76, None)


@pytest.mark.extended
def test_a_crash_that_follows_its_batch_to_another_host_ends_the_job(host, tmp_path):
    (tmp_path / "fault-1").write_text("if manager.current_step() == 5: os.kill(os.getpid(), 11)")
    hosts = [host(SHARDED) for _ in range(4)]
    assert [one.wait(300) for one in hosts] == [2, 76, 2, 2]
    assert "the data or the script has caused it" in hosts[0].err[-1]


def test_a_suspect_host_steps_aside_for_a_spare_and_is_not_called_broken(host, tmp_path):
    """An exception on rank 0 alone may be a bug in the script, or a file that its host lacks."""
    script = f"import os\n{WAITS}\nif 'BROKEN' in os.environ: open('data')"
    hosts = [host(script, BROKEN="1"), host(script), host(script)]
    (tmp_path / "enough").touch()
    assert [one.wait(120) for one in hosts] == [0, 0, 0]
    assert [len(lives(hosts[n])) for n in (0, 2)] == [3, 1]


@pytest.mark.parametrize("declared", ["", pytest.param("0", marks=pytest.mark.extended)])
def test_a_node_whose_setup_outlasts_timeout_is_awaited(node, declared):
    script = JOINS.replace(
        "        for step", "        time.sleep(8 * int(os.environ['RANK']))\n        for step"
    )
    nodes = [node(script + "[*train()]", n, "--timeout", 5, FTKIT_REPLICATED_RANKS=declared) for n in (0, 1)]
    assert [one.wait(90) for one in nodes] == [0, 0]


@pytest.mark.parametrize(
    ("script", "flag", "text"),
    [
        ("time.sleep(600)", "--setup-timeout=1", "not begun to train within 1 s (--setup-timeout)"),
        (THREAD + "[*train()]", "--exit-timeout=1", "not exited within 1 s (--exit-timeout)"),
        (THREAD + "ftkit.Manager(); 1 / 0", "--timeout=10", "not exited within 10 s (timeout)"),
        pytest.param(
            THREAD + "steps = train(); next(steps); steps.throw(SystemExit(3))",
            "--timeout=10",
            "not exited within 10 s (timeout)",
            marks=pytest.mark.extended,
        ),
    ],
    ids=["setup", "exit", "exception", "exit code"],
)
def test_a_script_that_hangs_outside_the_job_is_ended(alone, script, flag, text):
    run = alone(JOINS + script, flag)
    assert (run.wait(90), text in run.text) == (1, True)


@pytest.mark.extended
def test_an_exception_before_the_manager_is_noticed_too(start, etcd_url):
    """`-B` keeps the rank out of the fork server, which has imported ftkit without a launcher."""
    words = ("--etcd", etcd_url, "--timeout", 10, "--", sys.executable, "-B", "-c", JOINS + THREAD + "1 / 0")
    assert start("run", *words).wait(90) == 1


@pytest.mark.extended
def test_the_limit_of_the_exit_does_not_apply_to_a_second_training(alone):
    script = JOINS + "[*train()]\nfor _ in train(): time.sleep(8)"
    assert alone(script, "--exit-timeout=15", "--setup-timeout=off").wait(90) == 0


def test_a_slow_crash_loop_ends(start):
    flags = ("--healthy-after", 0, "--max-restarts", 3, "--restart-delay", 0, "--etcd", "http://127.0.0.1:1")
    run = start("launch", "--groups", 1, *flags, "--", "sh", "-c", "echo starts; kill -9 $$")
    assert (run.wait(), len(run.out)) == (137, 4)


TRACES = (
    "import ctypes, sys; print(ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), 0, 0), flush=True); input()"
)
"""A tracer that never waits hides a process's death from its parent, as a hung driver does."""


def test_a_spare_replaces_a_node_whose_rank_survives_sigkill(host, tmp_path):
    first, stuck, spare = (host(WAITS, "--timeout", 10) for _ in range(3))
    command = [sys.executable, "-S", "-c", TRACES, str(reaches(stuck, 1))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tracer:
        if int(tracer.stdout.readline()):
            pytest.skip("this user may not trace processes")
        os.kill(reaches(first, 1), signal.SIGKILL)
        assert stuck.wait(60) == 76
        reaches(spare, 1)
    assert "rank 1 has survived SIGKILL" in stuck.err[-1]
    finish(tmp_path, first, spare)


def test_a_health_check_does_not_block_the_supervision_of_other_replicas(alone, tmp_path):
    check = "if [ -e slow ]; then touch checks; sleep 600; fi"
    run = alone(WAITS, "--replicas-per-node", 2, "--health-check", check, "--timeout", 600)
    ranks = [reaches(run, 1), reaches(run, 2)]
    (tmp_path / "slow").touch()
    os.kill(ranks[0], signal.SIGKILL)
    eventually((tmp_path / "checks").exists, "the check runs")
    os.kill(ranks[1], signal.SIGSEGV)
    run.says("SIGSEGV after")


def test_a_restart_names_the_process_that_the_last_start_has_left(alone):
    detaches = (
        "import subprocess\nprint('child', subprocess.Popen(['sleep', '600'], start_new_session=True).pid)"
    )
    run = alone(detaches + WAITS, "--max-restarts", 1, "--nproc-per-node", 1)
    os.kill(reaches(run, 1), signal.SIGKILL)
    rank, child = reaches(run, 2), re.search(r"child (\d+)", run.text)[1]
    eventually(lambda: re.search(rf"may hold memory or a GPU:.* {child}\b", run.text), "the warning")
    assert alive(int(child))
    assert not re.search(rf"GPU:.* {rank}\b", run.text)
