"""Check that trainers survived the faults of their peers, and measure how long training paused.

These are pure functions of the history. Clocks of different hosts are never compared.
"""

from __future__ import annotations

import itertools
from collections import Counter

import msgspec

from ftkit.lab.faults.kinds import SICK
from ftkit.lab.history import History, Life
from ftkit.lab.journal import Line
from ftkit.lab.oracle.outcome import Check, Outcome

DEADLY = frozenset({"SIGKILL", "raise", "hang", *SICK})
"""The injected faults that prevent a process from exiting cleanly.

After one of these faults, the process is expected to log an error or to log no exit at all.
"""


def survivors_stay(history: History) -> Outcome:
    """Check that every trainer exited cleanly, unless an injected fault explains its failure.

    An exit is clean if the trainer wrote an `end` line without an error to its journal.
    """
    check = Check("survivors never end with an error")
    deadly = [fault for fault in history.faults if fault.kind in DEADLY]
    killed = {life: fault for fault in deadly for life in _victims(history, fault)}
    count: Counter[str] = Counter()
    for life in history.lives:
        end = life.end
        if end is not None and not end.error:
            continue
        if _turned_away(life):
            count["could not join because etcd was full"] += 1
        elif life in killed:
            count["ended by an injected fault"] += 1
        elif any(_takes_along(other, life, killed.get(other), history.one_clock) for other in history.lives):
            count["ended with another rank of their replica"] += 1
        elif end is not None:
            check.complain(end, f"{life.name} ended with {end.error}")
        elif history.over:
            text = f"{life.name} exited without an `end` line, and no fault explains it"
            check.complain(life.lines[-1], text)
        else:
            count["without an `end` line (killed or still running; no fault is logged)"] += 1
    what = ", ".join(["processes", *(f"{num} {how}" for how, num in count.items())])
    return check.outcome(len(history.lives), what, "no process is logged")


def unasked_exits(history: History, until: float) -> list[Life]:
    """Return the processes that exited cleanly before `until`, although no fault hit their replica group.

    A test job trains until it is stopped, so such an exit is a bug. `survivors_stay` does not report these
    exits, because an ordinary script may simply have finished.

    All processes must have run on one host, so that their times can be compared.
    """
    causes = [fault for fault in history.faults if fault.kind in (*DEADLY, "SIGTERM")]
    hit = [life for fault in causes for life in _victims(history, fault)]

    def is_explained(life: Life) -> bool:
        return any(
            other is life
            or (other.replica == life.replica and other.rank != life.rank and _overlap(other, life))
            for other in hit
        )

    clean = [life for life in history.lives if life.end is not None and not life.end.error]
    return [life for life in clean if life.until < until and not is_explained(life)]


def _overlap(one: Life, other: Life) -> bool:
    return one.since <= other.until and other.since <= one.until


def _victims(history: History, fault: Line) -> list[Life]:
    """Return the trainer processes that an injected fault hit.

    Processes on different hosts may have the same pid. The replica name is therefore compared as well as the
    pid.
    """
    lives = [life for life in history.lives if life.pid == fault.pid]
    return [life for life in lives if life.replica == fault.replica or fault.replica not in history.replicas]


def _turned_away(life: Life) -> bool:
    """Return whether the process failed before joining the job because etcd's database was full."""
    was_member = any(line.type == "step" or line.kind == "epoch" for line in life.lines)
    return not was_member and life.end is not None and life.end.error.startswith("EtcdNoSpace(")


def _takes_along(dead: Life, life: Life, fault: Line | None, one_clock: bool) -> bool:
    """Return whether the death of the process `dead` explains the exit of the process `life`.

    When one rank dies, the other ranks of its replica group exit too. Those exits are not violations.

    `fault` is the injected fault that killed `dead`. If it is None, the logs must show the cause: the log of
    `dead` stops abruptly, and `life` logs an error afterwards.
    """
    if dead.replica != life.replica or dead.rank == life.rank:
        return False
    if not one_clock:
        is_cause = fault is not None or (dead.end is None and life.end is not None)
        return is_cause and _stopped_together(dead, life)
    if fault is not None:
        # An `end` line must come after the fault that caused it.
        return life.since <= fault.monotonic and life.until >= (fault.monotonic if life.end else dead.since)
    return dead.end is None and life.end is not None and life.since <= dead.until <= life.until


def _stopped_together(one: Life, other: Life) -> bool:
    """Return True if two ranks stopped at about the same step.

    Either both ranks logged the same last commit, or one rank logged exactly one commit more.
    """
    ours, theirs = ([None, *(line.state for line in life.commits[-2:])][-2:] for life in (one, other))
    return ours[-1] in theirs or theirs[-1] in ours


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """How long one process went without committing a step.

    Time that the process spent frozen by SIGSTOP is not counted in `seconds`.
    """

    seconds: float
    replica: str
    since: float
    until: float
    line: Line
    """The journal line that ended the pause."""


def pauses(history: History) -> list[Pause]:
    """Return every interval in which a process waited for its next commit.

    There is one interval between each two consecutive commits. The time from the last commit to a logged exit
    also counts.
    """
    stops = _stops(history)
    found = []
    for life in history.lives:
        marks = life.commits if life.end is None else [*life.commits, life.end]
        for before, after in itertools.pairwise(marks):
            since = before.monotonic
            until = after.monotonic
            stopped = sum(max(0.0, min(until, b) - max(since, a)) for who, a, b in stops if who is life)
            seconds = max(0.0, until - since - stopped)
            found.append(Pause(seconds=seconds, replica=life.replica, since=since, until=until, line=after))
    return found


def _stops(history: History) -> list[tuple[Life, float, float]]:
    """Return the periods in which processes were frozen by SIGSTOP, as (process, start, end).

    The end time is infinite if no SIGCONT followed.
    """
    found = []
    since = dict[Life, float]()
    for fault in history.faults:
        for life in _victims(history, fault):
            if fault.kind == "SIGSTOP":
                since.setdefault(life, fault.monotonic)
            elif fault.kind == "SIGCONT" and life in since:
                found.append((life, since.pop(life), fault.monotonic))
    return [*found, *((life, at, float("inf")) for life, at in since.items())]


def waits_bounded(history: History, max_pause_s: float | None) -> Outcome:
    """Check that no process waits longer than `max_pause_s` for its next commit."""
    check = Check("waits are bounded")
    found = pauses(history)
    for pause in found:
        if max_pause_s is not None and pause.seconds > max_pause_s:
            check.complain(pause.line, f"{pause.replica} waited {pause.seconds:.1f} s for its next commit")
    what = "waits between commits"
    if found:
        longest = max(found, key=lambda pause: pause.seconds)
        what += f", the longest {longest.seconds:.2f} s ({longest.line.where})"
    return check.outcome(len(found), what, "no process committed twice")
