"""Show a live view of a job in a terminal."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NoReturn

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ftkit.dashboard.board import BoardView, Row, counted
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.text import clock, columns, headline, progress, state_label

_STATES = {
    "healthy": "bold green",
    "finished": "bold blue",
    "degraded": "bold yellow",
    "at-risk": "bold red",
    "non-finite": "bold red",
    "stalled": "bold red",
    "stopped": "bold red",
    "unknown": "bold yellow",
    "waiting": "bold yellow",
    "in epoch": "green",
    "healing": "blue",
    "starting": "dim",
    "spare": "magenta",
    "leaving": "yellow",
    "suspect": "red",
    "hung": "red",
    "gone": "red",
}
_BARS = "▁▂▃▄▅▆▇█"
_REFRESH_S = 1.0


def follow(feed: JobFeed) -> NoReturn:
    """Show the job until Ctrl-C."""
    console = Console()
    with Live(Text("reading the job from etcd …"), console=console, screen=True, auto_refresh=False) as live:
        while True:
            view = feed.view()
            if view is not None:
                live.update(screen(view, time.time(), console.height), refresh=True)
            time.sleep(_REFRESH_S)


def screen(view: BoardView, wall: float, height: int) -> RenderableType:
    """Render one frame of the view that fits into `height` lines."""
    etcd_error = "" if view.has_ended else view.etcd_error
    head = Text(headline(view, wall))
    head.highlight_words([f": {view.state}"], _STATES["waiting" if etcd_error else view.health])
    rates = [rate for _, rate in view.rates]
    lines = (
        head,
        Text(f"etcd: {etcd_error}", style="bold red") if etcd_error else None,
        Text(view.problem, style="yellow"),
        *(Text(line, no_wrap=True) for line in progress(view, wall)),
        Text(view.hosts),
        Text.assemble("steps/s ", (sparkline(rates[-60:]), "blue"), f" {rates[-1]:.2f}") if rates else None,
        Text(
            f"{counted(view.counts) or 'no members'}, at least {view.min_replicas} needed "
            "for a quorum (the set that trains together)"
        ),
    )
    parts: list[RenderableType] = [*(line for line in lines if line), Text()]  # An empty `Text` is false.
    notes = [
        *view.warnings,
        *(f"request: {r}" for r in view.requests),
        *(f"cannot be read: {b}" for b in view.broken),
    ]
    room = max(4, height - len(parts) - 4)
    rows = view.rows[: max(3, room - min(8, room // 3))]
    parts.append(_members(view, rows, wall))
    hidden = view.num_hidden + len(view.rows) - len(rows)
    if hidden:
        parts.append(Text(f"and {hidden} more", style="dim"))
    parts += [Text(note, style="yellow", no_wrap=True) for note in notes[:3]]
    left = max(0, room - len(rows) - min(3, len(notes)) - (1 if hidden else 0))
    parts += [Text(), *_moments(view, left, wall)]
    return Group(*parts)


def sparkline(values: Sequence[float]) -> str:
    """Render values as a line of small bars."""
    top = max([*values, 0.0]) or 1.0
    return "".join(_BARS[min(7, int(8 * max(0.0, v) / top))] for v in values)


def _members(view: BoardView, rows: Sequence[Row], wall: float) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    cells_by_column = {"state": [row.state for row in rows], **columns(rows, wall, local=view.local)}
    for name in cells_by_column:
        left = name in ("replica", "state", "address", "process", "note")
        table.add_column(name, justify="left" if left else "right", no_wrap=True, overflow="ellipsis")
    for state, *cells in zip(*cells_by_column.values(), strict=True):
        # Use plain text instead of markup, because a name may contain square brackets.
        table.add_row(Text(state_label(state), style=_STATES.get(state, "")), *map(Text, cells))
    return table


def _moments(view: BoardView, number: int, wall: float) -> list[RenderableType]:
    chosen = view.moments[-number:] if number else ()
    return [Text(f"{clock(m.time, wall)}  {m.text}", no_wrap=True, overflow="ellipsis") for m in chosen]
