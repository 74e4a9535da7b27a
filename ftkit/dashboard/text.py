"""Turn a report into text for a terminal; plain, without any library."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ftkit.dashboard.report import Member, Report, Summary, remark

TEXT = 400
"""Characters of a text that are shown; a reason can name thousands of members."""


def duration(seconds: float) -> str:
    """Return a time in words: 0.4 s, 12 s, 3m 20s, 2h 5m, 4d 1h."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = int(seconds)
    for unit, smaller, size, small in (("d", "h", 86400, 3600), ("h", "m", 3600, 60), ("m", "s", 60, 1)):
        if whole >= size:
            return f"{whole // size}{unit} {whole % size // small}{smaller}"
    return f"{whole} s"


def clock(when: float | None, now: float) -> str:
    """Return a time of day, with the date if that is some time ago; None: nobody knows."""
    if when is None:
        return "earlier "
    try:
        return time.strftime("%m-%d %H:%M:%S" if now - when > 43200 else "%H:%M:%S", time.localtime(when))
    except (OverflowError, OSError, ValueError):
        return "?       "


def clip(text: str) -> str:
    """Return a text short enough to be shown, and without anything that could steer a terminal."""
    cut = text if len(text) <= TEXT else f"{text[:TEXT]} …"
    return cut if cut.isprintable() else "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in cut)


def count(number: int, thing: str) -> str:
    """Return a number of things: 1 group, 2 groups."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def size(num_bytes: float) -> str:
    """Return a number of bytes in words."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if num_bytes < 1024:
            return f"{num_bytes:.0f} {unit}" if unit == "B" else f"{num_bytes:.1f} {unit}"
        num_bytes /= 1024
    return f"{num_bytes:.1f} TiB"


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Align columns; the last one is left as it is."""
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return ["  ".join(c.ljust(w) for c, w in zip(row, widths, strict=True)).rstrip() for row in rows]


def headline(told: Summary, now: float) -> str:
    """Say in one line how a job is doing."""
    head = f"job {told.job}: {told.state}"
    if told.epoch:
        age = "" if told.epoch_time is None else f" for {duration(max(0.0, now - told.epoch_time))}"
        why = f" ({told.epoch_reason})" if told.epoch_reason else ""
        head += f", quorum {told.epoch}{age}{why}"
    if told.step is not None:
        head += f", {'round' if told.local else 'step'} {told.step}"
        head += "" if told.step_time is None else f" ({_ago(now, told.step_time)})"
    return head


def render(report: Report) -> str:
    """Return the whole report as text."""
    lines = [headline(report, report.time)]
    if report.reason:
        lines.append(f"  {report.reason}")
    if report.members:
        num = sum(m.live for m in report.members)
        lines.append(
            f"  {count(num, 'replica group')} live, at least {report.min_replicas} must be in a quorum "
            "(one agreed set of them)"
        )
        told = columns(report.members, report.time, local=report.local)
        lines += ["", *table([tuple(told), *zip(*told.values(), strict=True)])]
    for title, items in (
        ("departed lately", report.departed),
        ("requests not yet acknowledged", report.requests),
        ("keys that cannot be read", report.broken),
    ):
        if items:
            lines += ["", f"{title}:", *(f"  {item}" for item in items)]
    return "\n".join(lines)


def _ago(now: float, when: float | None) -> str:
    """Say how old something is."""
    return "-" if when is None else f"{duration(max(0.0, now - when))} ago"


def columns(members: Sequence[Member], now: float, *, local: bool) -> dict[str, list[str]]:
    """Return what a table says of members; columns that say nothing about this job are left out."""
    rates = [m.inner_steps_per_s if local else m.steps_per_s for m in members]
    told = {
        "rank": [_known(m.rank) for m in members],
        "replica": [m.replica_id for m in members],
        "ranks": [str(m.num_ranks) for m in members],
        "round" if local else "step": [_known(m.step) for m in members],
        "inner steps": [_known(m.inner_steps) for m in members],
        "inner/s" if local else "steps/s": ["-" if r is None else f"{r:.2f}" for r in rates],
        "compute": [_milliseconds(m.compute_s) for m in members],
        "wait": [_milliseconds(m.wait_s) for m in members],
        "healed": [size(m.bytes_healed) if m.bytes_healed else "-" for m in members],
        "told": [_ago(now, m.time) for m in members],
        "process": [f"{m.host}:{m.pid}" if m.live else "-" for m in members],
        "note": [remark(m) or m.phase for m in members],
    }
    if all(m.num_ranks == 1 for m in members):
        del told["ranks"]
    if not local:
        del told["inner steps"]
    return told


def _known(number: int | None) -> str:
    return "-" if number is None else str(number)


def _milliseconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1000:.1f} ms"
