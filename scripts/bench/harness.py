"""Run a benchmark's trainers as a `LocalJob` in a temporary folder."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from ftkit.lab.job import PATIENCE_S, LocalJob, Setup
from scripts.bench.calls import call
from scripts.bench.figures import Row, Turn, cpu_s, median, write_flags

Job = TypeVar("Job", bound=LocalJob)
Call = Callable[..., list[Any]]
"""A function that calls the named method of all trainers of a job, and returns their results."""

OVER_SOCKETS = {"same_host": False}
"""The replicas of a benchmark stand for separate machines, so they must not read each other's memory."""


@contextmanager
def scratch(parent: Path | None = None) -> Iterator[Path]:
    """Provide a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="ftkit-bench-", dir=parent) as name:
        yield Path(name)


def python_path() -> str:
    """Return the `PYTHONPATH` with which a trainer can import this package, which is not installed."""
    root = str(Path(__file__).resolve().parents[2])
    return os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))


def script(trainer: str, /, **flags: object) -> list[str]:
    """Return the path of a script in `trainers`, and its argument."""
    return [str(Path(__file__).parent / "trainers" / f"{trainer}.py"), write_flags(**flags)]


@contextmanager
def worker_job(make: Callable[[Setup], Job], trainer: str, flags: Row, **setup: Any) -> Iterator[Job]:
    """Provide a job that runs a script in `trainers`. The caller starts the job.

    The script receives `flags` and the path of the job's journal. `setup` holds further fields of `Setup`.
    """
    setup["settings"] = {**OVER_SOCKETS, **setup.get("settings", {})}
    setup["wrap"] = ("env", f"PYTHONPATH={python_path()}")
    with scratch() as folder:
        words = script(trainer, journal=folder / "journal" / "steps.jsonl", **flags)
        with make(Setup(folder=folder, script=tuple(words), **setup)) as job:
            yield job


@contextmanager
def on_call(
    trainer: str,
    flags: Row,
    groups: int = 1,
    ranks: int = 1,
    limit_s: float = 2 * PATIENCE_S,
    **settings: object,
) -> Iterator[tuple[LocalJob, Call]]:
    """Start a job without faults, whose trainers only answer calls. A call may take `limit_s` seconds.

    For plain torch, all ranks form one group.
    """
    with worker_job(
        LocalJob,
        trainer,
        {**flags, "on_call": True},
        takes_orders=False,
        groups=groups,
        ranks=ranks,
        min_replicas=groups,
        max_restarts=0,
        look_s=0.1,
        settings={
            "lease_ttl": None,
            "timeout": None,
            "stats_interval": 1e6,
            "expected_replicas": groups,
            **settings,
        },
    ) as job:
        job.start()
        yield job, partial(call, job.journal, range(groups * ranks), partial(job.wait_for, limit_s=limit_s))


def take_turns(jobs: Sequence[Call], num: int, steps: int, *, is_logged: bool = False) -> list[list[Turn]]:
    """Let jobs run blocks of steps in turn, so that a drift of the machine's speed affects all of them.

    Return `num` turns for each job. The CPU time covers all threads of the trainers, and their keepers.
    """
    pids = [job("pid") for job in jobs]
    turns: list[list[Turn]] = [[] for _ in jobs]
    for job, own, found in num * [*zip(jobs, pids, turns, strict=True)]:
        used_s = cpu_s(own)
        step_ms = median(job("block_ms", steps, is_logged))
        found.append(Turn(step_ms=step_ms, cpu_ms=1e3 * (cpu_s(own) - used_s) / len(own) / steps))
    return turns
