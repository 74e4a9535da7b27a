"""Execute a fault plan on a job, injecting each fault once it is due and the job is ready for it."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from ftkit.errors import FtkitError
from ftkit.lab.faults.plan import Fault

LOOK_S = 0.02
CONFIRM_S = 20.0
"""How many seconds a busy host may need to show an effect that is due at once."""
TRIES = 10
RETRY_S = 1.0
"""How often a planned fault is tried while it has no effect, and the seconds between two tries."""
Undo = Callable[[], object]


class NoEffect(FtkitError):
    """A fault did not take effect, so it has tested nothing."""


def confirm(
    has_effect: Callable[[], object], otherwise: str, undo: Undo | None = None, timeout_s: float = CONFIRM_S
) -> None:
    """Wait until a fault has taken effect. If it does not, undo it and raise NoEffect with `otherwise`."""
    deadline = time.monotonic() + timeout_s
    while not has_effect():
        if time.monotonic() > deadline:
            if undo is not None:
                undo()
            raise NoEffect(f"{otherwise} within {timeout_s:g} s")
        time.sleep(LOOK_S)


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
    is up, or at the end of the run. Any thread may call the methods.
    """

    def __init__(self) -> None:
        self._faults: list[tuple[float, str, Undo | None]] = []
        self._lock = threading.Lock()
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
        with self._lock:
            self._faults.append((time.monotonic() + seconds, victim, undo))

    def take_back(self, *, all: bool = False) -> None:
        """Undo the faults whose duration has elapsed.

        If `all` is True, undo every active fault, so that no process stays frozen.
        """
        with self._lock:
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
        """Inject the fault and return a description of it. Raise NoEffect if it does not take effect."""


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
    the number of faults that were not injected. A fault that has no effect in `TRIES` tries counts as not
    injected.
    """
    strikes: list[Strike] = []
    todo = list(faults)
    begun = last = retry_at = time.monotonic()
    num_tries = 0
    while not job.trouble:
        job.look()
        now = time.monotonic()
        if now - begun >= seconds or not (todo or job.lasting):
            break
        if todo and now >= max(begun + todo[0].at, retry_at):
            if job.ready_for(todo[0]):
                last = now
                num_tries = num_tries + 1
                try:
                    text = job.strike(todo[0])
                except NoEffect as error:
                    say(f"{now - begun:6.1f} s  {todo[0]} had no effect: {error}")
                    retry_at = time.monotonic() + RETRY_S
                    if num_tries < TRIES:
                        continue
                else:
                    say(f"{now - begun:6.1f} s  {text}")
                    strikes.append(Strike(fault=todo[0], at=now, text=text))
                todo = todo[1:]
                num_tries = 0
            elif now - max(last, begun + todo[0].at) > patience_s:
                job.trouble = f"the job did not recover within {patience_s:g} s before {todo[0]}"
        time.sleep(LOOK_S)
    return strikes, len(faults) - len(strikes)
