#!/usr/bin/env python3
"""Repeatedly kill a real job and resume it from its newest checkpoint, then check its whole history.

    python scripts/lives.py --rounds 100 --seed 7

Each round freezes some replica groups, lets the others continue, and then kills those others. In every second
round, etcd also loses its data. The killed groups are then restarted, and the frozen groups resume at random
moments during the restart. At the end, the logs of all runs are checked together, as by `ftkit verify`.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from pathlib import Path

from ftkit.errors import FtkitError
from ftkit.lab.job import LocalJob, Setup, find_script
from ftkit.lab.journal import Line
from ftkit.lab.oracle.judge import as_text, judge

SMALL = ("--width", 16, "--layers", 1, "--context", 16, "--text-bytes", 100_000, "--batch-size", 2)
LOGGING = ("--log-samples", "--hash-every", 1, "--eval-every", 0, "--step-time", 0.05, "--steps", 10**9)
CHECKPOINT_EVERY = 5


class Job(LocalJob):
    """A job whose replica groups share a checkpoint folder and are not restarted automatically."""

    def __init__(self, folder: Path, groups: int) -> None:
        words = ("--log-jsonl", folder / "journal", "--checkpoint", folder / "checkpoint")
        words += ("--checkpoint-every", CHECKPOINT_EVERY, *SMALL, *LOGGING)
        super().__init__(Setup(folder=folder, script=(find_script(), *words), groups=groups, max_restarts=0))

    def kill(self, name: str, kind: str) -> None:
        """Kill a group, with or without its keeper depending on `kind`."""
        # Remove the launcher, so that its exit is not reported as a failure.
        launch = self.launches.pop(name)
        self.victim(name).strike(kind)
        self.wait_for(lambda: launch.exit_code is not None, f"{name} to exit")

    def newest(self) -> Line:
        """Return the newest committed step. The job must have committed at least one."""
        newest = self.history.newest()
        assert newest is not None, "the job has committed a step"
        return newest

    def wait_training(self, names: list[str], steps: int, after_quorum: int = 0) -> None:
        """Wait until exactly these groups form a new quorum and have committed `steps` more steps."""
        self.wait_for(lambda: self.history.together(names, after_quorum), f"{', '.join(names)} to train")
        reached = self.newest().step
        self.wait_for(lambda: self.newest().step >= reached + steps, f"{steps} steps")


def live_once(job: Job, rng: random.Random, *, lose_etcd: bool) -> str:
    """Freeze some groups, kill the rest, and resume the job. Return a description of what was done."""
    frozen = rng.sample(job.names, rng.randint(0, len(job.names) - 1))
    killed = [name for name in job.names if name not in frozen]
    thaw = {name: job.victim(name).strike(rng.choice(("freeze", "freeze-trainer"))) for name in frozen}
    if frozen and rng.random() < 0.7:  # Let the other groups continue without the frozen ones.
        job.wait_training(killed, rng.randint(1, 3 * CHECKPOINT_EVERY), job.newest().epoch)
    quorum_id = job.newest().epoch
    for name in killed:
        job.kill(name, rng.choice(("kill", "lose-machine")))
    if lose_etcd:
        job.etcd.wipe()
        job.etcd.start()
    for name in frozen:
        job.lasting.add(rng.uniform(0.0, 8.0), name, thaw[name])
    for name in killed:
        job.start_again(name)
    job.wait_for(lambda: not job.lasting, "the frozen replicas to resume")
    job.wait_training(list(job.names), CHECKPOINT_EVERY + 1, quorum_id)
    return f"killed {len(killed)}, thawed {len(frozen)}{', etcd emptied' if lose_etcd else ''}"


def main() -> int:
    """Kill and resume the job repeatedly, check its history, and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=100, help="number of restarts (default: 100)")
    parser.add_argument("--groups", type=int, default=3, help="replicas (default: 3)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the fault schedule (default: 0)")
    parser.add_argument("--out", type=Path, help="folder for logs (default: a new one)")
    args = parser.parse_args()
    folder = (args.out or Path(tempfile.mkdtemp(prefix="ftkit-lives-"))).resolve()
    job, rng = Job(folder, args.groups), random.Random(args.seed)
    try:
        job.start()
        job.wait_training(list(job.names), CHECKPOINT_EVERY + 1)
        for number in range(args.rounds):
            begun, before = time.monotonic(), job.newest().state
            what = live_once(job, rng, lose_etcd=number % 2 == 1)
            took = time.monotonic() - begun
            print(
                f"run {number + 2}: {what}; from {before} to {job.newest().state} in {took:.1f} s",
                flush=True,
            )
    except FtkitError as error:
        job.trouble = job.trouble or str(error)
    finally:
        job.close()
    verdict = judge(job.history)
    print(as_text(verdict))
    print(f"logs: {folder}" + (f"\n{job.trouble}" if job.trouble else ""))
    return 0 if verdict.ok and not job.trouble else 1


if __name__ == "__main__":
    sys.exit(main())
