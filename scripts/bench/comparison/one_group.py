"""The part of `bench goodput --groups 1` that runs one system, and adds the figures of one group."""

from __future__ import annotations

import statistics
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise

from ftkit.errors import ConfigError, FtkitError
from ftkit.lab.faults.netns import missing
from scripts.bench.comparison.accounting import Commit, useful
from scripts.bench.comparison.group_job import GroupJob
from scripts.bench.comparison.group_systems import HOSTS, NAMES, describe
from scripts.bench.comparison.job import KillRun, started
from scripts.bench.comparison.schedule import Schedule
from scripts.bench.comparison.storage import HASH
from scripts.bench.comparison.switch import SwitchedMachines
from scripts.bench.comparison.systems import System
from scripts.bench.figures import Progress, Row

PORT = 2379
MEMORY = "/dev/shm"
"""Where the snapshots and the storage are, so that no disk limits them."""


def check(args: Namespace) -> None:
    """Raise ConfigError if the benchmark cannot run one group."""
    if not set(args.systems) <= set(NAMES):
        raise ConfigError(f"--groups 1 compares only the systems {', '.join(NAMES)}")
    if why_not := missing():
        raise ConfigError(f"--groups 1 needs network namespaces: {why_not}")


def train(
    name: str, schedule: Schedule, workload: Row, args: Namespace, progress: Progress
) -> tuple[System, KillRun, Row]:
    """Run one system through the timed kills, and the system "ftkit" also through the random faults."""
    # A loss depends on the time since the last save, so a few random phases would give a poor mean.
    order = sorted(schedule.kills, key=lambda kill: kill.phase)
    even = tuple(replace(kill, phase=(order.index(kill) + 0.5) / len(order)) for kill in schedule.kills)
    with SwitchedMachines(HOSTS) as machines:
        system = describe(name, schedule, PORT, workload, machines)
        start = partial(started, system, PORT, len(HOSTS) - 1, make=partial(GroupJob, machines=machines))
        with start(workload, parent=MEMORY) as job:
            run = job.measure(replace(schedule, kills=even), args.undisturbed, progress)
            calm = [one for one in run.commits if run.undisturbed_since < one.monotonic < run.killed_at[0]]
            row = {**saving(calm, system.settings["saves_every_steps"]), "read_mib": job.stored_mib_read()}
            if name != "ftkit" or not args.random_faults:
                return system, run, row
            job.journal.with_name(HASH).touch()
            job.disturb(args.random_faults, args.seed, progress)
            commits = [commit for commit in job.commits() if commit.digest]
            row["random_faults_read_mib"] = job.stored_mib_read() - row["read_mib"]
        progress("repeating the training without faults")
        with start({**workload, "period_ms": 0}, parent=MEMORY) as job:
            job.journal.with_name(HASH).touch()
            expected = job.train_until(max(commit.step for commit in commits))
    return system, run, {**row, "equal_steps": equal_steps(commits, expected)}


def saving(calm: Sequence[Commit], every_steps: int) -> Row:
    """Return what the saves cost while nothing fails: the excess of the mean step over the median."""
    steps_s = [after.monotonic - before.monotonic for before, after in pairwise(useful(calm))]
    mean_s = statistics.fmean(steps_s)
    usual_s = statistics.median(steps_s)
    return {
        "step_ms": round(1e3 * usual_s),
        "stall_s": round((mean_s - usual_s) * every_steps, 3),
        "saving_percent": round(100 * (1 - usual_s / mean_s), 2),
    }


def equal_steps(commits: Sequence[Commit], expected: Sequence[Commit]) -> int:
    """Return the number of steps. Raise FtkitError if a rank's samples or state ever differed in one."""
    digests = {(commit.step, commit.replica): commit.digest for commit in expected}
    for commit in commits:
        if commit.digest != digests[commit.step, commit.replica]:
            raise FtkitError(f"step {commit.step} of rank {commit.replica} differs from an undisturbed run")
    return len({commit.step for commit in commits})
