"""The result of a chaos run, and pure functions that format it."""

from __future__ import annotations

from collections import Counter

import msgspec

from ftkit.lab.demo.beside import WeightComparison
from ftkit.lab.faults.strikes import Strike
from ftkit.lab.oracle import judge
from ftkit.lab.oracle.judge import Judgement
from scripts.chaos_gauges import Growth

BLOCKS = " ▁▂▃▄▅▆▇█"
COLUMNS = 72
UNITS = {"descriptors": "descriptors", "threads": "threads", "rss_kib": "KiB"}


class ChaosReport(msgspec.Struct, kw_only=True):
    """The outcome of a training run with randomly injected faults."""

    ok: bool
    seed: int
    trouble: str
    goodput: float
    steps: int
    fault_free_steps_per_s: float
    seconds: float
    num_skipped: int
    begun: float
    """The value of `time.monotonic()` when the fault plan started. `strikes` uses the same clock."""
    strikes: list[Strike]
    commits: list[float]
    """When each training step was committed, in seconds after `begun`.

    Steps whose result was later lost are left out.
    """
    growth: list[Growth]
    etcd_bytes: list[int]
    """The size of etcd's database before the first fault and after the last."""
    leaks: list[str] = []
    """A description of each resource that grew by more than its limit."""
    audit: list[str] = []
    """The result of comparing `ftkit report` with the injected faults, if that was requested."""
    weights: WeightComparison | None = None
    """How the weights compare with an undisturbed run, if the job has the planned batch."""
    verdict: Judgement
    folder: str


def as_bars(report: ChaosReport) -> str:
    """Return a text bar chart of the steps per second over time.

    A bar of full height means that the job ran at least as fast as it does without faults. A `^` marks each
    fault.
    """
    num = max(1, min(COLUMNS, int(report.seconds)))
    unit, top = report.seconds / num or 1.0, report.fault_free_steps_per_s or 1.0
    commits = Counter(int(at / unit) for at in report.commits)
    faults = {min(num - 1, int((strike.at - report.begun) / unit)) for strike in report.strikes}
    bars = "".join(BLOCKS[min(8, round(8 * commits[i] / unit / top))] for i in range(num))
    marks = "".join("^" if i in faults else " " for i in range(num))
    return f"steps/s, full height {top:.1f}, {unit:.1f} s per column, ^ marks a fault:\n  {bars}\n  {marks}"


def as_text(report: ChaosReport) -> str:
    """Format the report as human-readable text."""
    lines = [
        "longest pause of a survivor after each fault:",
        *(f"  {s.longest_pause_s:6.2f} s  {s.text}" for s in report.strikes),
        judge.as_text(report.verdict),
    ]
    if report.growth:
        most = [f"{max(getattr(g, what) for g in report.growth)} {unit}" for what, unit in UNITS.items()]
        lines.append(f"largest growth among {len(report.growth)} long-running processes: {', '.join(most)}")
    sizes = " and then ".join(f"{size // 1024} KiB" for size in report.etcd_bytes)
    lines += [f"etcd database size: {sizes}", *(f"  FAILED  {leak}" for leak in report.leaks), *report.audit]
    if report.weights is not None:
        state = "ok" if report.weights.ok else "FAILED"
        lines.append(f"  {state:6}  the weights of an undisturbed run: {report.weights.detail}")
    if report.num_skipped:
        lines.append(
            f"{report.num_skipped} planned faults were not injected before the run ended, or had no effect"
        )
    pace = f"{report.fault_free_steps_per_s:.1f} steps/s before the faults"
    lines.append(
        f"goodput {100 * report.goodput:.1f} %: {report.steps} steps in {report.seconds:g} s, {pace}"
    )
    if report.trouble:
        lines.append(f"TROUBLE: {report.trouble}")
    lines.append(f"{'ok' if report.ok else 'FAILED'}; seed {report.seed}; logs are in {report.folder}")
    return "\n".join(lines)
