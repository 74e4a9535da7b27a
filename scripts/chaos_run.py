"""Start a job, execute a fault plan on it, stop it, and check its journals."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack

from chaos_report import ChaosReport

from ftkit.cli.chaos import say
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.strikes import run_faults
from ftkit.lab.oracle.judge import judge
from ftkit.lab.oracle.survivors import pauses, unasked_exits
from scripts.chaos_gauges import leaks, longest_pauses
from scripts.chaos_job import ChaosJob
from scripts.chaos_viewers import watching

END_S = 120.0
"""How many seconds the job gets to recover after the last fault, beyond the `timeout` that ends a hang."""


def play(
    job: ChaosJob,
    faults: Sequence[Fault],
    seed: int,
    *,
    seconds: float,
    calm_s: float,
    patience_s: float,
    max_pause_s: float,
    min_goodput: float,
    has_viewers: bool,
) -> ChaosReport:
    """Run a job, inject faults for `seconds` seconds, stop the job, and check its logs.

    The job first runs for `calm_s` seconds without faults, to measure its normal speed. The reported goodput
    is the speed under faults divided by that normal speed.
    """
    with job, ExitStack() as stack:
        job.start()
        differences = stack.enter_context(watching(job)) if has_viewers else list
        say(f"{len(job.names)} replicas are starting; logs are in {job.setup.folder}")
        job.gather(2 * patience_s)
        calm_from = time.monotonic()
        job.wait(lambda: time.monotonic() >= calm_from + calm_s, 2 * calm_s)
        begun = time.monotonic()
        rate = len(_commits(job, calm_from, begun)) / calm_s
        say(f"{rate:.1f} steps/s without faults; now injecting up to {len(faults)} faults")
        etcd_bytes = [job.etcd.db_bytes()]
        strikes, skipped = run_faults(job, faults, seconds=seconds, patience_s=patience_s, say=say)
        until = time.monotonic()
        job.end_faults()
        job.gather(min(patience_s, job.setup.timeout + END_S))
        etcd_bytes.append(job.etcd.db_bytes())
        job.trouble = job.trouble or "; ".join(differences())
        stopped = time.monotonic()
    for life in unasked_exits(job.history, stopped):
        job.trouble = job.trouble or f"{life.name} left the job although no fault had hit it"
    verdict = judge(job.history, max_pause_s=max_pause_s, min_replicas=job.setup.min_replicas, strict=True)
    times = [(strike.at, job.name_of(strike.fault)) for strike in strikes]
    for strike, longest in zip(strikes, longest_pauses(pauses(job.history), times), strict=True):
        strike.longest_pause_s = round(longest, 3)
    growth = job.gauges.growth()
    leaking = leaks(growth, etcd_bytes)
    commits = _commits(job, begun, until)
    goodput = round(len(commits) / (rate * (until - begun)), 4) if rate else 0.0
    return ChaosReport(
        ok=verdict.ok and not job.trouble and not leaking and goodput >= min_goodput,
        seed=seed,
        trouble=job.trouble,
        goodput=goodput,
        steps=len(commits),
        fault_free_steps_per_s=round(rate, 3),
        seconds=round(until - begun, 1),
        num_skipped=skipped,
        begun=begun,
        strikes=strikes,
        commits=commits,
        growth=growth,
        etcd_bytes=etcd_bytes,
        leaks=leaking,
        verdict=verdict,
        folder=str(job.setup.folder),
    )


def _commits(job: ChaosJob, since: float, until: float) -> list[float]:
    """Return the commit times between `since` and `until`, in seconds after `since`.

    Steps whose result was later lost are left out.
    """
    return [
        round(step.monotonic - since, 2) for step in job.history.lineage() if since <= step.monotonic < until
    ]
