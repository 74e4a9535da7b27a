"""Format a status report as plain text for a terminal, without third-party libraries."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from ftkit.core.course import Course
from ftkit.core.durations import duration
from ftkit.core.goodput import describe
from ftkit.dashboard.account import FaultEntry
from ftkit.dashboard.status import CheckpointSummary, MemberStatus, Report, Summary, remark
from ftkit.telemetry.logs import plain

_NUM_FAULTS = 5
TEXT = 400
"""The maximum number of characters displayed per string. Some messages list thousands of members."""


def local_time(when: float | None, form: str = "%Y-%m-%d %H:%M:%S") -> str:
    """Format a timestamp in this machine's time zone, or return "?" if it is out of range."""
    try:
        return time.strftime(form, time.localtime(when))
    except (OverflowError, OSError, ValueError):
        return "?"


def clock(when: float | None, now: float) -> str:
    """Format a timestamp as a time of day, with the date if it is over 12 hours old. None means unknown."""
    if when is None:
        return "earlier "
    return local_time(when, "%m-%d %H:%M:%S" if now - when > 43200 else "%H:%M:%S").ljust(8)


def clip(text: str) -> str:
    """Truncate a string for display and escape its terminal control characters."""
    return plain(text if len(text) <= TEXT else f"{text[:TEXT]} …")


def state_label(state: str) -> str:
    """Return the display label for a member's state, which turns `in epoch` into "in quorum".

    JSON output keeps `in epoch` for compatibility with earlier releases.
    """
    return "in quorum" if state == "in epoch" else state


def count(number: int, thing: str) -> str:
    """Format a count with a singular or plural noun, for example 1 group or 2 groups."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def size(num_bytes: float) -> str:
    """Format a number of bytes with a binary unit."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if num_bytes < 1024:
            return f"{num_bytes:.0f} {unit}" if unit == "B" else f"{num_bytes:.1f} {unit}"
        num_bytes /= 1024
    return f"{num_bytes:.1f} TiB"


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format rows as aligned columns without trailing spaces."""
    columns = [
        column if "".join(column).isprintable() else [*map(plain, column)]
        for column in zip(*rows, strict=True)
    ]
    line = "  ".join(f"%-{max(map(len, column))}s" for column in columns)
    return [(line % row).rstrip() for row in zip(*columns, strict=True)]


def headline(summary: Summary, now: float) -> str:
    """Summarize a job's status in one line."""
    state = "running" if summary.membership_only and summary.state == "training" else summary.state
    head = f"job {summary.job}: {state}"
    if summary.epoch:
        age = "" if summary.epoch_time is None else f" for {duration(max(0.0, now - summary.epoch_time))}"
        why = f" ({summary.epoch_reason})" if summary.epoch_reason else ""
        head += f", quorum {summary.epoch}{age}{why}"
    if summary.step is not None:
        head += f", {'round' if summary.local else 'step'} {summary.step}"
        head += f" of {summary.course.num_steps}" if summary.course and summary.course.num_steps else ""
        head += "" if summary.step_time is None else f" ({ago(now, summary.step_time)})"
    return head


def progress(summary: Summary, now: float) -> Iterator[str]:
    """Yield a line each about the job's end, its goodput and its newest checkpoint, if it has them."""
    course = summary.course or Course()
    of_epochs = f" of {course.num_epochs}" if course.num_epochs else ""
    epoch = "" if course.epoch is None else f"epoch {course.epoch + 1}{of_epochs}"
    left = "" if summary.left_s is None else f"about {duration(summary.left_s)} left"
    if epoch or left:
        yield ", ".join(filter(None, (epoch, left)))
    if summary.goodput is not None:
        yield describe(summary.goodput)
    if summary.checkpoint is not None:
        yield newest_checkpoint(summary.checkpoint, now, local=summary.local)


def render(report: Report) -> str:
    """Return the whole report as text."""
    details = (report.reason, *progress(report, report.time), report.hosts)
    lines = [headline(report, report.time), *(f"  {line}" for line in details if line)]
    if report.members:
        num = sum(m.live for m in report.members)
        expected = report.expected_replicas
        live = count(num, "replica") if num > expected else f"{num} of {count(expected, 'replica')}"
        meaning = "" if report.membership_only else " (the set that trains together)"
        lines.append(f"  {live} live, at least {report.min_replicas} must be in a quorum{meaning}")
        cells = columns(report.members, report.time, local=report.local)
        if report.membership_only:
            cells = {name: cells[name] for name in ("index", "replica", "address", "process", "note")}
        lines += ["", *table([tuple(cells), *zip(*cells.values(), strict=True)])]
    rest = f" (`ftkit report` lists all {report.num_faults})" if report.num_faults > _NUM_FAULTS else ""
    for title, items in (
        (f"newest faults{rest}", fault_table(report.faults[-_NUM_FAULTS:])),
        ("recently departed", report.departed),
        ("requests not yet acknowledged", report.requests),
        ("keys that cannot be read", report.broken),
        ("warnings", report.warnings),
    ):
        if items:
            lines += ["", f"{title}:", *(f"  {item}" for item in items)]
    return "\n".join(map(plain, lines))


def fault_table(faults: Sequence[FaultEntry]) -> list[str]:
    """Format faults as a table with a head, or as nothing if there are none."""
    head = ("time", "replica", "host", "step", "kind", "cost", "cause")
    return table([head, *map(_fault, faults)]) if faults else []


def _fault(fault: FaultEntry) -> tuple[str, ...]:
    return (
        local_time(fault.time),
        (fault.replica or "-") + (f" and {len(fault.others)} more" if fault.others else ""),
        (fault.host or "-") + ("" if fault.rank is None else f" (rank {fault.rank})"),
        known(fault.step),
        fault.kind,
        duration(fault.cost_s),
        "; ".join(filter(None, (fault.cause, fault.error, *fault.remarks))),
    )


def newest_checkpoint(checkpoint: CheckpointSummary, now: float, *, local: bool) -> str:
    """Describe the newest checkpoint, and the error if the last attempt to write one has failed."""
    found = f"{'round' if local else 'step'} {checkpoint.step}, {ago(now, checkpoint.time)}"
    found += f"; automatic interval: {checkpoint.interval_s:.0f} s" if checkpoint.interval_s else ""
    found += "; its state is not finite (NaN or infinity)" if checkpoint.non_finite else ""
    if checkpoint.snapshot_step is not None:
        found += f"; newest snapshot: step {checkpoint.snapshot_step}, {ago(now, checkpoint.snapshot_time)}"
    failure = checkpoint.error and f"; the last attempt has failed on {clip(checkpoint.error)}"
    return f"newest checkpoint: {'none yet' if checkpoint.step is None else found}{failure}"


def ago(now: float, when: float | None) -> str:
    """Format the age of a timestamp."""
    return "-" if when is None else f"{duration(max(0.0, now - when))} ago"


def columns(members: Sequence[MemberStatus], now: float, *, local: bool) -> dict[str, list[str]]:
    """Return the columns of the member table, without the columns that do not apply to this job."""
    rates = [m.inner_steps_per_s if local else m.steps_per_s for m in members]
    cells = {
        "index": [known(m.rank) for m in members],
        "replica": [m.replica_id for m in members],
        "ranks": [str(m.num_ranks) for m in members],
        "round" if local else "step": [known(m.step) for m in members],
        "inner steps": [known(m.inner_steps) for m in members],
        "inner/s" if local else "steps/s": ["-" if r is None else f"{r:.2f}" for r in rates],
        "data": [_milliseconds(m.data_s) for m in members],
        "compute": [_milliseconds(m.compute_s) for m in members],
        "wait": [_milliseconds(m.wait_s) for m in members],
        "recovery": [_milliseconds(m.recovery_s) for m in members],
        "healed": [size(m.bytes_healed) if m.bytes_healed else "-" for m in members],
        "reported": [ago(now, m.time) for m in members],
        "address": [m.address or "-" for m in members],
        "process": [f"{m.host}:{m.pid}" if m.live else "-" for m in members],
        "note": [remark(m) or m.phase for m in members],
    }
    if all(m.num_ranks == 1 for m in members):
        del cells["ranks"]
    if not local:
        del cells["inner steps"]
    return cells


def known(number: int | None) -> str:
    """Format a number, or return "-" for None."""
    return "-" if number is None else str(number)


def _milliseconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1000:.1f} ms"
