"""A script's child processes behave as they do without ftkit, and so does the script after `shutdown`."""

import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from ftkit.process.sigterm import install_sigterm


@pytest.fixture
def opened():
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    with ExitStack() as stack:
        install_sigterm(lambda _: None, stack)
        yield stack


def exit_code(target, *args, send=0):
    child = multiprocessing.get_context("fork").Process(target=target, args=args)
    child.start()
    os.kill(child.pid, send)
    child.join(30)
    child.kill()
    return child.exitcode


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_child_dies_of_a_signal_that_follows_its_fork_at_once(opened, number):
    """A pool's end terminates its workers and waits for them, so one lost signal hangs the training."""
    for _ in range(5):
        assert exit_code(time.sleep, 600, send=number) == -number


def test_a_child_keeps_a_later_handler_and_dies_if_that_calls_its_predecessor(opened):
    ours = signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    assert exit_code(signal.raise_signal, signal.SIGTERM) == 7
    signal.signal(signal.SIGTERM, lambda number, frame: ours(number, frame))
    assert exit_code(signal.raise_signal, signal.SIGTERM) == -signal.SIGTERM


def test_sigterm_ends_a_script_whose_manager_was_closed_by_another_thread(opened):
    def script():
        install_sigterm(lambda _: None, own := ExitStack())
        thread = threading.Thread(target=own.close)
        thread.start()
        thread.join()
        signal.raise_signal(signal.SIGTERM)

    assert exit_code(script) == -signal.SIGTERM


@pytest.fixture
def run(fork_server, etcd_url, job, tmp_path):
    def run(*words):
        env = os.environ | {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job, "FTKIT_LEASE_TTL": "30"}
        command = [sys.executable, *map(str, words)]
        ran = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=250)
        assert ran.returncode == 0, ran.stderr
        return ran

    return run


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("front_end", "lasting"),
    [
        ("plain", []),
        *(
            pytest.param(*case, marks=pytest.mark.extended)
            for case in {
                "own handler": [],
                "json": ["sys.stderr", "threading.excepthook", "logging.lastResort"],
                "fabric": [
                    "lightning.fabric.Fabric.rank_zero_first.__qualname__",
                    "lightning.fabric.utilities.rank_zero_only.rank",
                ],
                "accelerate": ["accelerate.PartialState._shared_state"],
                "libraries": ["transformers.TrainingArguments.__post_init__", "$TORCH_NCCL_"],
            }.items()
        ),
    ],
)
def test_only_the_documented_changes_reach_a_child_or_outlast_the_manager(run, front_end, lasting):
    """docs/internals/process.md gives the reason for each."""
    seen = json.loads(run(Path(__file__).with_name("observer.py"), front_end).stdout)

    def changed(moment, who):
        before, now = seen["before"][who], seen[moment][who]
        names = (name for name in before | now if before.get(name) != now.get(name))
        return {re.sub(r"(?<=TORCH_NCCL_).*", "", name) for name in names}

    assert changed("during", "own") >= {"handlers", "SigCgt", "multiprocessing.process.BaseProcess.start"}
    for moment, who in [("during", "fork"), ("after", "fork"), ("after", "own")]:
        assert changed(moment, who) == {"files", "sys.excepthook", *lasting}, (moment, who)
    assert (
        changed("during", "spawn") == changed("after", "spawn") == {"files"} | {"$TORCH_NCCL_"} & {*lasting}
    )


FORKING = """
import contextlib, multiprocessing, os, sys, time, torch, ftkit

class Log:
    def flush(self):
        print("flushed", flush=True)

model, manager = torch.nn.Linear(1, 1), ftkit.Manager(checkpoint_dir="saved")
with manager if sys.argv[1] == "with" else contextlib.nullcontext():
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
    manager.writer.only(Log)
    for step in manager.steps(3):
        model(torch.ones(1)).backward()
        if not (pid := os.fork()):
            sys.exit(step)
        with multiprocessing.get_context("fork").Pool(2) as pool:
            pool.map(abs, range(4))
        optimizer.step()
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), optimizer.committed, flush=True)
    multiprocessing.get_context("fork").Process(target=time.sleep, args=[600], daemon=True).start()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("form", ["with", "without"])
def test_a_child_that_exits_neither_leaves_the_job_nor_saves(run, tmp_path, form):
    """After `os.fork`, the child unwinds its parent's loop and runs its parent's exit handlers."""
    (tmp_path / "script.py").write_text(FORKING)
    ran = run(tmp_path / "script.py", form)
    assert ran.stdout.splitlines() == ["0 True", "1 True", "2 True", "flushed"]
    assert "Traceback" not in ran.stderr
    assert "sys.exit" not in ran.stderr
    assert len([*tmp_path.glob("saved/step-*")]) == 1


FORKING_IN_A_THREAD = """
import os, signal, sys, threading, torch, ftkit

def fork():
    if not (pid := os.fork()):
        os._exit(signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)

with ftkit.Manager(replica_id=sys.argv[1], min_replicas=2, quorum_timeout=60) as manager:
    model = torch.nn.Linear(512, 512)
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
    for step in manager.steps(20):
        thread = threading.Thread(target=fork)
        thread.start()
        model(torch.ones(512)).sum().backward()
        optimizer.step()
        thread.join()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_child_that_another_thread_forks_during_a_step_has_the_default_handler(run, tmp_path):
    """A pool replaces its workers from a thread.

    Such a child destroys the main thread's thread-local objects, so it must not inherit those of other tests.
    """
    (tmp_path / "script.py").write_text(FORKING_IN_A_THREAD)
    with ThreadPoolExecutor(2) as pool:
        for ran in pool.map(run, [tmp_path / "script.py"] * 2, "ab"):
            assert ran.stdout.split() == ["0"] * 20
