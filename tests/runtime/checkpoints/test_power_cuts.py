"""A job that is killed completely, 100 times and at random moments, trains like an undisturbed job."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.lab.processes import keepers_of
from tests.runtime.cluster import Group
from tests.support.checkpoint_job import Job, errors, resumed_at, run

__all__ = ["run"]

ROUNDS = 100
SAMPLES, STEPS_PER_EPOCH = 120, 10
MOMENTS = ("start", "step", "write", "saved")
"""When a round is killed. On a busy machine, only a round that waits for a checkpoint makes progress."""


def attempts(group: Group) -> dict[int, list[int]]:
    """Return the samples of a replica's last attempt at each step."""
    return {row["attempt"]: row["samples"] for row in group.rows() if "attempt" in row}


def unfinished(job: Job) -> set[str]:
    """Return the names of the checkpoints that have files but no manifest."""
    names = {path.name for path in job.directory.glob("step-*")}
    return {name for name in names if not job.store.is_committed(name)}


def wait_for_moment(job: Job, groups: list[Group], moment: str, rng: random.Random) -> None:
    """Wait until the replicas are starting, training, writing a checkpoint, or have completed one."""
    before, deadline = unfinished(job), time.monotonic() + 120
    saved = max(job.steps(), default=0)
    delay_s = rng.uniform(0, 0.005 if moment == "write" else 0.15)
    is_reached = {
        "start": lambda: any(group.rows() for group in groups),
        "step": lambda: all(attempts(group) for group in groups),
        "write": lambda: unfinished(job) - before,
        "saved": lambda: max(job.steps(), default=0) > saved,
    }[moment]
    while not is_reached():
        assert all(group.alive for group in groups), [group.stderr() for group in groups]
        assert time.monotonic() < deadline, [group.stderr() for group in groups]
        time.sleep(0.003)
    time.sleep(delay_s)


def cut_power(job: Job, groups: list[Group], *, loses_etcd: bool) -> None:
    """Kill the trainers. If etcd loses its data, the keepers die too, before they can report anything."""
    keepers = [pid for group in groups for pid in keepers_of(group.process.pid)] if loses_etcd else []
    for pid in (*keepers, *(group.process.pid for group in groups)):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    job.wait_exit(groups)
    if loses_etcd:
        with Etcd(EtcdSettings(endpoints=(job.etcd_url,))) as etcd:
            etcd.delete_prefix(f"/ftkit/{job.cluster.env['FTKIT_JOB']}/")


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("changed_command")
def test_a_job_resumes_after_each_of_100_kills_and_uses_each_sample_once(run: Job) -> None:
    """Each round has one to three replicas. In every second round, etcd loses its data too."""
    run.cluster.trainer = Path(__file__).parents[1] / "power_cut_trainer.py"
    rng, saved, seen = random.Random(0), 0, Counter[str]()
    history: dict[int, list[int]] = {}

    def record(groups: list[Group]) -> int:
        """Check how a round has begun, add its surviving steps to the history, and return the last one."""
        newest = max(run.steps(), default=0)
        assert newest >= saved
        assert not errors(groups)
        assert resumed_at(groups) <= {saved}
        for group in groups:
            assert "damaged" not in group.stderr()
            assert min(attempts(group), default=saved + 1) == saved + 1
        for step in range(saved + 1, newest + 1):
            history[step] = [sample for group in groups for sample in attempts(group)[step]]
        return newest

    for number in range(ROUNDS):
        num, moment, before = rng.randint(1, 3), rng.choice(MOMENTS), unfinished(run)
        groups = run.start(num, min_replicas=num, checkpoint_every=rng.randint(1, 3))
        wait_for_moment(run, groups, moment, rng)
        cut_power(run, groups, loses_etcd=number % 2 == 1)
        seen.update([moment, *["left a partial checkpoint"] * bool(unfinished(run) - before)])
        saved = record(groups)

    steps = (saved // STEPS_PER_EPOCH + 1) * STEPS_PER_EPOCH
    last = run.start(2, "--steps", steps, min_replicas=2)
    results = run.cluster.wait_end(last)
    assert (resumed_at(last), record(last)) == ({saved}, steps)
    (expected,) = run.cluster.wait_end(run.start(1, "--steps", steps, alone=1, checkpoint_dir=""))
    error = max(abs(a - b) for a, b in zip(results[0]["weights"], expected["weights"], strict=True))
    print(f"{ROUNDS} rounds, {steps} steps, {dict(seen)}, largest difference of a weight: {error:.1e}")
    assert results[0] == results[1]
    assert error < 1e-10
    for first in range(1, steps, STEPS_PER_EPOCH):
        used = [sample for step in range(first, first + STEPS_PER_EPOCH) for sample in history[step]]
        assert sorted(used) == [*range(SAMPLES)]
    assert seen["left a partial checkpoint"] > 0
    assert saved >= seen["saved"] > 0
