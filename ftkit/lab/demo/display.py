"""Display the progress of the demo: a live table in a terminal, and plain lines otherwise.

This module only displays the contents of the journals. It makes no decisions.
"""

from __future__ import annotations

import itertools
from collections import deque
from typing import TextIO

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ftkit.lab.history import History
from ftkit.lab.journal import Line

_SHOWN_NOTES = 10
_PLAIN_EVERY_S = 3.0
RATE_OVER_S = 3.0


def open_display(out: TextIO, now: float) -> Display:
    """Return the live table for a terminal, and plain lines otherwise."""
    return LiveDisplay(out, now) if out.isatty() else Display(out, now)


class Narrator:
    """Turns the trainers' log lines into the messages that the demo prints.

    Several replicas log the same quorum, so this object remembers what it has announced. Each event is
    reported once.
    """

    def __init__(self) -> None:
        self._quorum = 0
        self._started: set[str] = set()

    def tell(self, line: Line) -> str | None:
        """Return the progress message for a journal line, or None if the line needs no message.

        Only lines of rank 0 produce messages, because the other ranks of a replica log the same events.
        """
        if line.rank:
            return None
        if line.type == "start":
            word = "is back with" if line.replica in self._started else "starts with"
            self._started.add(line.replica)
            return f"{line.replica} {word} pid {line.pid} and joins"
        if line.type == "event" and line.kind == "healed":
            return f"{line.replica} received {line.bytes / 1e6:.1f} MB of live state in {line.seconds:.2f} s"
        if line.type == "event" and line.kind == "resumed":
            return f"{line.replica} loaded the checkpoint of step {line.step} in {line.seconds:.2f} s"
        if line.type == "step" and line.committed and line.epoch > self._quorum:
            self._quorum = line.epoch
            return f"quorum {line.epoch} commits step {line.step}: {', '.join(line.members)}"
        if line.type == "fault":
            return f"{line.kind} to {line.replica} (pid {line.pid})"
        if line.type == "end":
            return f"{line.replica} left at version {line.version}"
        return None


def state_of(history: History, replica: str) -> str:
    """Return a short label for what a replica is currently doing."""
    life = history.newest_life(replica)
    if life is None:
        return "starting"
    if life.end is not None:
        return "left"
    done = next((fault.kind for fault in reversed(history.faults) if fault.pid == life.pid), "")
    if done in ("SIGKILL", "SIGSTOP"):
        return "frozen" if done == "SIGSTOP" else "killed, restarting"
    lines = (line for line in reversed(life.lines) if line.kind != "checkpoint")  # It does not stop training.
    last = next((line for line in lines if line.type in ("step", "event")), None)
    if last is None:
        return "joining"
    return "regrouping" if last.type == "event" and last.kind != "commit" else "training"


def rate(history: History, replica: str, now: float) -> float:
    """Return a replica's committed steps per second over the last `RATE_OVER_S` seconds."""
    life = history.newest_life(replica)
    lines = reversed(life.lines if life is not None else ())
    late = itertools.takewhile(lambda line: line.monotonic >= now - RATE_OVER_S, lines)
    return sum(line.type == "step" and line.committed for line in late) / RATE_OVER_S


class Display:
    """A plain display that prints one line per event and a periodic progress line."""

    def __init__(self, out: TextIO, now: float) -> None:
        self._out = out
        self._zero = now
        self._last = now

    def note(self, text: str, now: float) -> None:
        """Print an event with the time since the demo started."""
        print(f"{now - self._zero:6.1f} s  {text}", file=self._out, flush=True)

    def update(self, history: History, replicas: tuple[str, ...], now: float) -> None:
        """Print the progress of all replicas, at most once every `_PLAIN_EVERY_S` seconds."""
        newest = history.newest()
        if newest is None or now - self._last < _PLAIN_EVERY_S:
            return
        self._last = now
        pace = max(rate(history, r, now) for r in replicas)
        states = ", ".join(f"{r} {state_of(history, r)}" for r in replicas)
        self.note(f"step {newest.step}, loss {newest.loss:.2f}, {pace:.1f} steps/s: {states}", now)

    def close(self) -> None:
        """Restore the terminal; the plain display has nothing to restore."""


class LiveDisplay(Display):
    """A display that continuously redraws a table of replicas, with the latest events below it."""

    def __init__(self, out: TextIO, now: float) -> None:
        super().__init__(out, now)
        self._notes: deque[str] = deque(maxlen=_SHOWN_NOTES)
        self._live = Live(console=Console(file=out), refresh_per_second=8, transient=False)
        self._live.start()

    def note(self, text: str, now: float) -> None:
        """Add an event to the list below the table."""
        self._notes.append(f"{now - self._zero:6.1f} s  {text}")

    def update(self, history: History, replicas: tuple[str, ...], now: float) -> None:
        """Redraw the table and the latest events."""
        colours = {"training": "green", "frozen": "magenta", "killed, restarting": "red", "left": "dim"}
        table = Table(title="ftkit demo", title_justify="left", expand=False)
        for name in ("replica", "state", "pid"):
            table.add_column(name, min_width=10)
        for name in ("quorum", "step", "loss", "steps/s"):
            table.add_column(name, justify="right", min_width=7)
        for replica in replicas:
            state = state_of(history, replica)
            last = history.last_commit(replica)
            life = history.newest_life(replica)
            table.add_row(
                replica,
                Text(state, style=colours.get(state, "yellow")),
                "" if life is None else str(life.pid),
                *(("", "", "") if last is None else (str(last.epoch), str(last.step), f"{last.loss:.3f}")),
                f"{rate(history, replica, now):.1f}",
            )
        self._live.update(Group(table, Text(""), *(Text(note) for note in self._notes)))

    def close(self) -> None:
        """Stop redrawing, and leave the last frame on the terminal."""
        self._live.stop()
