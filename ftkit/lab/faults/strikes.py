"""Execute a fault plan on a job, injecting each fault once it is due and the job is ready for it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from ftkit.lab.faults.plan import Fault

LOOK_S = 0.02
Undo = Callable[[], object]


class Strike(msgspec.Struct, kw_only=True):
    """A fault that was injected, and the pause that it caused."""

    fault: Fault
    at: float
    text: str
    longest_pause_s: float = 0.0
    """How long the fault stalled the replica groups that it did not hit, in seconds.

    This is the longest time that any of their processes went without committing a step.
    """


class Lasting:
    """A list of the temporary faults that are in effect, such as a frozen process.

    Each entry has an end time and may have a function that undoes the fault. A fault is undone when its time
    is up, or at the end of the run.
    """

    def __init__(self) -> None:
        self._faults: list[tuple[float, str, Undo | None]] = []
        self.over_at = 0.0
        """The time at which a fault was last undone."""

    def __bool__(self) -> bool:
        return bool(self._faults)

    @property
    def victims(self) -> set[str]:
        """The groups that have an active fault."""
        return {victim for _, victim, _ in self._faults}

    def add(self, seconds: float, victim: str, undo: Undo | None) -> None:
        """Remember a fault that has just hit the replica group `victim` and lasts for `seconds`.

        `take_back` calls `undo` when that time is up. If `undo` is None, the fault is only removed from the
        list.
        """
        self._faults.append((time.monotonic() + seconds, victim, undo))

    def take_back(self, *, all: bool = False) -> None:
        """Undo the faults whose duration has elapsed.

        If `all` is True, undo every active fault, so that no process stays frozen.
        """
        now = time.monotonic()
        due = [fault for fault in self._faults if all or fault[0] <= now]
        self._faults = [fault for fault in self._faults if fault not in due]
        for _, _, undo in due:
            if undo is not None:
                undo()
            self.over_at = time.monotonic()


class Breakable(Protocol):
    """The interface that a job must implement so that `run_faults` can inject faults into it.

    Subclasses of `LocalJob` implement this interface for test jobs. `Live` implements it for a job that is
    already running.
    """

    trouble: str
    lasting: Lasting

    def look(self) -> object:
        """Refresh the job's status and undo expired faults."""

    def ready_for(self, fault: Fault) -> bool:
        """Return True if the fault may be injected now."""

    def strike(self, fault: Fault) -> str:
        """Inject the fault and return a description of it."""


def run_faults(
    job: Breakable,
    faults: Sequence[Fault],
    *,
    seconds: float = math.inf,
    patience_s: float = math.inf,
    say: Callable[[str], None] = lambda _: None,
) -> tuple[list[Strike], int]:
    """Inject each planned fault as soon as its time has come and the job is ready for it.

    The run ends when all faults are over, or after `seconds`. The result is the list of injected faults and
    the number of faults that were not injected.
    """
    strikes: list[Strike] = []
    todo = list(faults)
    begun = last = time.monotonic()
    while not job.trouble:
        job.look()
        now = time.monotonic()
        if now - begun >= seconds or not (todo or job.lasting):
            break
        if todo and now - begun >= todo[0].at:
            if job.ready_for(todo[0]):
                fault, last = todo.pop(0), now
                text = job.strike(fault)
                say(f"{now - begun:6.1f} s  {text}")
                strikes.append(Strike(fault=fault, at=now, text=text))
            elif now - max(last, begun + todo[0].at) > patience_s:
                job.trouble = f"the job did not recover within {patience_s:g} s before {todo[0]}"
        time.sleep(LOOK_S)
    return strikes, len(todo)
