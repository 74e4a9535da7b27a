"""The part of `bench checkpoint` that repeatedly kills a whole job and resumes it from a checkpoint.

One round starts the job with an empty etcd, lets it train briefly, and ends all replicas at a random moment.
Rounds that end with SIGKILL use a random number of replicas. The job writes checkpoints continuously, so most
kills interrupt a checkpoint.
"""

from __future__ import annotations

import random
import time
from argparse import Namespace
from collections import Counter
from contextlib import AbstractContextManager
from pathlib import Path
from signal import SIGKILL, SIGTERM
from typing import Any

from safetensors.numpy import load_file

from ftkit.checkpoint.manifest import FOLDER
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import FtkitError
from ftkit.lab.job import PATIENCE_S, LocalJob
from ftkit.lab.journal import Line
from ftkit.launcher.guardian import kill
from scripts.bench.figures import Progress, Row
from scripts.bench.harness import worker_job
from scripts.bench.trials import wait_commits

GLOBAL_BATCH = 24
STEPS_PER_ROUND = 8
"""The job is killed after a random number of steps, from 1 up to this number."""
STEP_S = 0.03
TERMINATE_EVERY = 5
"""After every this many SIGKILL rounds, the benchmark adds a round that stops the job with SIGTERM."""


def measure(args: Namespace, directory: Path, progress: Progress) -> Row:
    """Kill and resume a job many times, and check that the interruptions did not affect its training.

    The final weights are compared with those of an uninterrupted run. The result also tells whether each
    sample was used exactly once.
    """
    dice = random.Random(args.seed)
    signals = []
    for number in range(1, args.rounds + 1):
        signals += [SIGKILL] + [SIGTERM] * (number % TERMINATE_EVERY == 0 or number == args.rounds)
    steps = 2 * STEPS_PER_ROUND * (len(signals) + 3)  # A job may train on while its signals are under way.
    saving = {"checkpoint_dir": str(directory), "checkpoint_every": 1}
    counts = Counter[str]()
    kept: list[Line] = []
    for number, how in enumerate(signals, 1):
        progress(f"start {number} of {len(signals)}, which ends with {how.name}")
        stored, partial = _stored(directory)
        groups = dice.randint(1, args.groups) if how is SIGKILL else args.groups
        with _job(groups, steps, STEP_S, saving) as job:  # The end of the block sends SIGTERM.
            job.start()
            wait_commits(job, job.names, dice.randint(1, STEPS_PER_ROUND), 0.0, groups)
            time.sleep(dice.uniform(0, STEP_S))
            if how is SIGKILL:
                for life in job.history.lives:
                    kill(life.pid)
        kept = _continued(kept, job)
        trained = [line.step for line in job.history.commits_of_all]
        counts["failed_resumes"] += min(trained) != stored + 1
        if how is SIGKILL:
            counts["kills_in_mid_write"] += bool(_stored(directory)[1] - partial)
        elif job.trouble:
            raise FtkitError(job.trouble)
        else:
            counts.update(sigterms=1, steps_lost_to_sigterm=max(trained) - _stored(directory)[0])
    job, found = _finish(args.groups, steps, saving)
    _, expected = _finish(1, steps, {})
    used = sorted(sample for line in _continued(kept, job) for sample in line.samples)
    return {
        "kills": args.rounds,
        **counts,
        "max_weight_difference": max(float(abs(found[key] - expected[key]).max()) for key in expected),
        "each_sample_used_once": used == list(range(steps * GLOBAL_BATCH)),
    }


def _job(groups: int, steps: int, period_s: float, settings: Row) -> AbstractContextManager[LocalJob]:
    """Prepare one start of the job, whose epoch has `steps` steps."""
    return worker_job(
        LocalJob,
        "one_epoch",
        {
            "workload": "synthetic:Regression",
            "steps": steps,
            "samples": steps * GLOBAL_BATCH,
            "batch_size": 4,
            "loader_options": {"global_batch_size": GLOBAL_BATCH, "epochs": 1},
            "period_ms": 1e3 * period_s,
        },
        takes_orders=False,
        groups=groups,
        max_restarts=0,
        lease_ttl=20,
        look_s=STEP_S / 3,
        settings={"timeout": None, "expected_replicas": groups, **settings},
    )


def _finish(groups: int, steps: int, settings: Row) -> tuple[LocalJob, dict[str, Any]]:
    """Train to the end, and return the job and its weights."""
    with _job(groups, steps, 0.0, settings) as job:
        job.start()
        for launch in job.launches.values():
            launch.wait(PATIENCE_S + steps)
        return job, load_file(job.journal / "weights-0")


def _continued(earlier: list[Line], job: LocalJob) -> list[Line]:
    """Return the earlier steps that the job has not repeated, followed by the job's own steps."""
    first = min(line.step for line in job.history.commits_of_all)
    return [line for line in earlier if line.step < first] + job.history.commits_of_all


def _stored(directory: Path) -> tuple[int, set[str]]:
    """Return the step of the newest complete checkpoint, and the folder names of newer partial ones."""
    checkpoints = CheckpointStore(directory).checkpoints()
    step = max((one.step for one in checkpoints), default=0)
    names = {one.name for one in checkpoints}
    found = [FOLDER.fullmatch(path.name) for path in directory.glob("*")]
    return step, {name[0] for name in found if name and name[0] not in names and int(name[1]) > step}
