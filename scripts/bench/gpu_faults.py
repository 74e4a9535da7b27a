"""Inject the faults of `bench gpu` into a running job, and measure how long the other replicas pause.

Each function takes a job in which all replicas train, and returns when all replicas train again. The last
replica is the victim. `WithFaults` carries out the faults that must happen inside a rank.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Any, cast

from ftkit.errors import FtkitError
from ftkit.lab.job import LocalJob
from ftkit.lab.journal import Line
from ftkit.lab.oracle.survivors import pauses
from scripts.bench.calls import call
from scripts.bench.figures import Row
from scripts.bench.trials import failed_steps, trial, wait_commits


def ask(job: LocalJob, group: int, method: str) -> Any:
    """Call a method of `WithFaults` in the first rank of the group with this index, and return its result."""
    number = group % len(job.names) * cast(int, job.setup.ranks)
    return call(job.journal, [number], job.wait_for, method)[0]


def heal_of(job: LocalJob) -> tuple[Line, float]:
    """Return the log line and the speed in GB/s of the latest state transfer to the restarted replica."""
    heals = [line for line in job.history.lines(job.names[-1], "event") if line.kind == "healed"]
    if not heals:
        raise FtkitError("cannot time the heal, because the restarted replica received no state")
    return heals[-1], round(heals[-1].bytes / 1e9 / max(heals[-1].seconds, 1e-9), 2)


def planned_change(job: LocalJob) -> list[Row]:
    """Let one replica leave gracefully and rejoin, and measure the others' longest step each time."""
    result = trial(job, job.names[-1], "leave")
    return [
        _row("planned leave", max(result["pause_s"]), result["failed_steps"]),
        _row("planned join", result["join_pause_s"], result["join_failed_steps"]),
    ]


def freeze(job: LocalJob) -> list[Row]:
    """Stop one replica's trainer until the others train without it. Their NCCL aborts may wait for it."""
    lives = {name: job.history.newest_life(name) for name in job.names[:-1]}
    result = trial(job, job.names[-1], "stop")
    if ended := [name for name, life in lives.items() if job.history.newest_life(name) is not life]:
        raise FtkitError(f"the frozen replica has ended the healthy {', '.join(ended)}")
    return [_row("freeze", max(result["pause_s"]), result["failed_steps"])]


def network_error(job: LocalJob) -> list[Row]:
    """Break the TCP connections that carry one replica's gradients, without ending any process."""
    if not ask(job, -1, "break_network"):
        return [
            {"fault": "network error", "note": "not tested, because no TCP connection carries the gradients"}
        ]
    job.look()
    return [_recovery(job, "network error", job.history.faults[-1].monotonic, len(job.names))]


def heal_over_group(job: LocalJob) -> list[Row]:
    """Restart one replica, and measure how fast it receives the state with `transport="pg"`."""
    result = trial(job, job.names[-1], "kill")
    heal, rate = heal_of(job)
    if heal.bytes_over_group < heal.bytes:
        raise FtkitError("the heal over the process group failed, and the state was sent over HTTP")
    row = _row("join with transport=pg", result["join_pause_s"], result["join_failed_steps"])
    return [{**row, "heal_gb_s": rate}]


def periodic_checkpoints(job: LocalJob) -> list[Row]:
    """Measure the longest step until the job has written three checkpoints."""
    begun = time.monotonic()
    events = partial(job.history.lines, job.names[0], "event")
    job.wait_for(lambda: sum(line.kind == "checkpoint" for line in events()) >= 3, "three checkpoints")
    return [_recovery(job, "periodic checkpoints", begun, len(job.names))]


def joiner_dies(job: LocalJob, method: str, title: str) -> list[Row]:
    """Let a joining replica die at the point that this method of `WithFaults` chooses."""
    job.victim(job.names[-1]).strike("kill")
    ask(job, -1, method)  # The restarted process answers before its first step.
    job.wait_for(lambda: job.history.faults[-1].kind == "death", f"{job.names[-1]} to die")
    row = _recovery(job, title, job.history.faults[-1].monotonic, len(job.names) - 1)
    wait_commits(job, job.names, 3, time.monotonic(), len(job.names))
    return [row]


def _recovery(job: LocalJob, title: str, failed_at: float, members: int) -> Row:
    """Wait until `members` replicas train, and return the survivors' longest pause after the fault."""
    survivors = job.names[:-1]
    wait_commits(job, survivors, 3, failed_at + 0.5, members)
    after = [p for p in pauses(job.history) if p.replica in survivors and p.until > failed_at]
    pause_s = max(p.until - max(p.since, failed_at) for p in after)
    return _row(title, pause_s, failed_steps(job, survivors, failed_at))


def _row(title: str, pause_s: float, failed: int) -> Row:
    return {"fault": title, "pause_ms": round(1e3 * pause_s, 1), "failed_steps": failed}
