"""Start the workers of a benchmark in a temporary folder, and collect what they have measured.

A worker is a Python module that gets its settings from `figures.read_flags`. `run_workers` and `launch` are
for workers that exit with a result. `worker_job` is for workers that keep a journal and are restarted.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from ftkit.etcd.ports import free_ports
from ftkit.lab.bench.figures import Row, write_flags
from ftkit.lab.job import Launch, LocalJob, Setup

Job = TypeVar("Job", bound=LocalJob)

OVER_SOCKETS = {"same_host": False}
"""The replicas of a benchmark stand for separate machines, so they must not read each other's memory."""


@contextmanager
def scratch(parent: Path | None = None) -> Iterator[Path]:
    """Provide a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="ftkit-bench-", dir=parent) as name:
        yield Path(name)


def launch(module: str, folder: Path, groups: int, ranks: int, /, *words: object, **flags: object) -> Launch:
    """Start the benchmark's worker processes. Each writes its results to a JSON file."""
    encoded = write_flags(out=folder, **flags)
    options = ("--groups", groups, "--nproc-per-group", ranks, "--min-replicas", groups, "--max-restarts", 0)
    log = folder / f"{groups}-{ranks}.log"
    settings = {"job": "bench", "stats_interval": 1e6, **OVER_SOCKETS}
    return Launch([*options, *words, "--", "-m", module, encoded], log=log, settings=settings)


def results(folder: Path, pattern: str) -> list[Any]:
    """Return the workers' results from the files that match `pattern`, in the order of their names."""
    return [json.loads(path.read_bytes()) for path in sorted(folder.glob(pattern))]


def run_workers(module: str, groups: int, limit_s: float, ranks: int = 1, /, **flags: object) -> list[Any]:
    """Run one worker process per rank, wait until all have exited, and return their results."""
    flags = {"groups": groups, "port": free_ports(1)[0], **flags}
    with scratch() as folder, launch(module, folder, groups, ranks, **flags) as workers:
        workers.wait(limit_s)
        return results(folder, "*.json")


@contextmanager
def worker_job(make: Callable[[Setup], Job], worker: str, flags: Row, **setup: Any) -> Iterator[Job]:
    """Provide a job that runs the file `worker` of this package. The caller starts the job.

    The workers receive `flags` and the path of the job's journal. `setup` holds further fields of `Setup`.
    """
    setup["settings"] = {**OVER_SOCKETS, **setup.get("settings", {})}
    with scratch() as folder:
        script = (Path(__file__).with_name(worker), write_flags(journal=folder / "journal", **flags))
        with make(Setup(folder=folder, script=script, **setup)) as job:
            yield job
