"""Format a job's account as text for a terminal, or as one web page that needs nothing else."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Sequence
from importlib.resources import files
from string import Template

import msgspec

from ftkit.core.durations import duration
from ftkit.core.goodput import describe
from ftkit.dashboard.account import Account, NoteEntry
from ftkit.dashboard.chart import chart
from ftkit.dashboard.text import count, fault_table, known, local_time, table
from ftkit.dashboard.timeline import logged_moments
from ftkit.telemetry.event_log import Event
from ftkit.telemetry.logs import plain

_NUM_HOSTS = 10
_NUM_FAULTS = 200
_NUM_MOMENTS = 1000
"""How much of the timeline the page draws. Its tables are complete."""


def page_file(*names: str) -> str:
    """Return the joined content of some files of the web pages."""
    return "".join((files("ftkit.dashboard") / "page" / name).read_text(encoding="utf-8") for name in names)


def headline(told: Account) -> str:
    """Say in one line how the job has ended."""
    step = "" if told.step is None else f" at step {told.step}"
    return f"{told.state}{step}, with {count(len(told.faults), 'fault')}: {told.reason}"


def as_text(told: Account) -> str:
    """Return the whole account as text. Times are in this machine's time zone."""
    notes = ("time", "step", "what")
    hosts = [(one.host, str(one.num_faults), duration(one.cost_s)) for one in told.hosts[:_NUM_HOSTS]]
    lines = [
        plain(f"job {told.job or '?'}: {headline(told)}"),
        f"  from {local_time(told.start)} to {local_time(told.end)} {time.strftime('%Z')}",
        *(f"  warning: {warning}" for warning in told.warnings),
        *_titled("faults", fault_table(told.faults)),
        *_titled("departures on request", fault_table(told.departures)),
        "",
        "goodput: unknown" if told.goodput is None else plain(describe(told.goodput)),
        *_section("skipped data", notes, [_note(note, note.text) for note in told.skipped]),
        *_section("other events", notes, [_note(n, f"{n.kind}: {n.text}") for n in told.notes]),
        *_section("hosts that failed most", ("host", "faults", "cost"), hosts),
    ]
    return "\n".join(lines)


def _section(title: str, head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return _titled(title, table([head, *rows]) if rows else [])


def _titled(title: str, lines: list[str]) -> list[str]:
    return ["", f"{title}:", *(f"  {line}" for line in lines)] if lines else []


def _note(note: NoteEntry, text: str) -> tuple[str, ...]:
    return local_time(note.time), known(note.step), text


def as_html(told: Account, events: Sequence[Event]) -> str:
    """Return the account as a page, whose script inserts all data as text.

    A Content Security Policy allows only that script and the page's style, and forbids all requests.
    """
    data = {
        "report": told,
        "headline": headline(told),
        "chart": chart(events, told, _NUM_FAULTS),
        "moments": logged_moments(events, told, _NUM_MOMENTS),
    }
    script = page_file("parts.js", "report.js")
    style = page_file("page.css")
    return Template(page_file("report.html")).substitute(
        data=msgspec.json.encode(data).decode().replace("<", "\\u003c"),  # No text can end the element.
        script=script,
        script_hash=_hash(script),
        style=style,
        style_hash=_hash(style),
    )


def _hash(text: str) -> str:
    return base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
