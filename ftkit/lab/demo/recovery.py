"""Measure from the logs how quickly a job recovered from a fault.

The "victim" is the replica group that the fault hit, and the "survivors" are all other groups. The
measurements show when the survivors noticed the fault, when training resumed, and when the victim rejoined.

These are pure functions. All times come from the monotonic clock that the processes of one host share.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from ftkit.lab.history import History
from ftkit.lab.journal import Line


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """A signal that was sent to a replica group, and when it was sent."""

    kind: str
    """The name of the signal: `SIGKILL` or `SIGSTOP`."""
    victim: str
    at: float
    epoch: int
    """The id of the quorum that was running at the time of the fault."""
    thawed_at: float | None = None
    """When the frozen replica group was resumed with SIGCONT, or None if that did not happen."""


class Return(msgspec.Struct, frozen=True, kw_only=True):
    """The timeline of a replica's return to the job after it was killed or frozen.

    Times are in milliseconds. For a killed replica, they count from the kill. For a frozen replica, they
    count from the SIGCONT that resumed it.
    """

    epoch: int
    started_ms: float | None
    """When the killed replica's new process was ready to join, in milliseconds since the SIGKILL."""
    healing_ms: float | None
    healed_ms: float | None
    first_commit_ms: float
    healed_bytes: int
    heal_s: float
    pause_ms: dict[str, float]
    """How long each other replica paused when this replica rejoined, in milliseconds.

    The pause is the time between the two commits that surround the rejoin. With LocalSGD or DiLoCo, replicas
    keep training between commits, so the pause is the longest gap between two optimizer steps there.
    `Recovery.pause_ms` is measured in the same way.
    """


class Recovery(msgspec.Struct, frozen=True, kw_only=True):
    """The timeline of the job's recovery from one fault.

    Times are in milliseconds since the fault, unless a field says otherwise. None means that the event was
    not observed.
    """

    fault: Incident
    survivors: tuple[str, ...]
    detected_ms: float | None
    """When the first surviving replica noticed the fault and aborted its collectives."""
    aborted_ms: float | None
    """When the last surviving replica stopped waiting for the collectives of the old quorum.

    A replica either aborts those collectives, or completes them and then requests the next quorum.
    """
    epoch_ms: float | None
    """When the first surviving replica learned the membership of the next quorum."""
    configured_ms: float | None
    """When the last surviving replica had set up its process group for the next quorum."""
    first_commit_ms: float | None
    """The time at which all survivors had committed a step in the next quorum."""
    epoch: int | None
    pause_ms: dict[str, float]
    """How long training stalled on each surviving replica, keyed by replica name.

    The stall begins with the last commit in the old quorum. It ends with the first commit in the new quorum.
    """
    repeated_steps: int
    """The highest number of steps that any surviving replica had to retry because of the fault."""
    back: Return | None

    @property
    def longest_pause_ms(self) -> float | None:
        """The pause of the survivor that waited longest."""
        return max(self.pause_ms.values(), default=None)


class Resume(msgspec.Struct, frozen=True, kw_only=True):
    """How the job resumed from a checkpoint after all replica groups were killed.

    Times are in milliseconds since the kill. None means that the event was not observed.
    """

    at: float
    last_step: int
    """The last step that was committed before the kill."""
    checkpoint_step: int | None
    loaded_ms: float | None
    """When the first restarted group had loaded the checkpoint."""
    first_step: int | None
    """The first step that was committed after the kill."""
    first_commit_ms: float | None


def measure_resume(history: History, at: float) -> Resume:
    """Measure from the logs how the job resumed after all groups were killed at the time `at`."""
    earlier = [line.step for life in history.lives if life.since < at for line in life.commits]
    later = [line for life in history.lives if life.since > at for line in life.commits]
    loaded = min(history.events("resumed"), key=lambda line: line.monotonic, default=None)
    first = min(later, key=lambda line: line.monotonic, default=None)
    return Resume(
        at=at,
        last_step=max(earlier, default=0),
        checkpoint_step=None if loaded is None else loaded.step,
        loaded_ms=_ms(at, None if loaded is None else loaded.monotonic),
        first_step=None if first is None else first.step,
        first_commit_ms=_ms(at, None if first is None else first.monotonic),
    )


def incidents(history: History) -> list[Incident]:
    """Return the faults that were injected into trainers, according to the fault journal."""
    found: list[Incident] = []
    commits = [step for replica in history.replicas for step in history.commits(replica)]
    for line in history.faults:
        if line.pid not in {life.pid for life in history.lives}:
            continue  # The signal went to a keeper, not to a trainer.
        if line.kind == "SIGCONT":
            found[-1] = replace(found[-1], thawed_at=line.monotonic)
            continue
        still = found[-1] if found and found[-1].thawed_at is None else None
        if still is not None and still.kind == "SIGSTOP" and still.victim == line.replica:
            continue  # This is another rank of the group that is already frozen.
        quorum_id = max((step.epoch for step in commits if step.monotonic <= line.monotonic), default=0)
        found.append(Incident(kind=line.kind, victim=line.replica, at=line.monotonic, epoch=quorum_id))
    return found


def measure(history: History, fault: Incident) -> Recovery:
    """Measure from the logs how the job recovered from one fault.

    The recovery may still be incomplete. Stages that have not been logged are None in the result.
    """
    survivors = tuple(r for r in history.replicas if r != fault.victim)
    gaps = {r: gap for r in survivors if (gap := _across(history.commits(r), fault.epoch)) is not None}
    whole = bool(survivors) and len(gaps) == len(survivors)
    last = max(after.monotonic for _, after in gaps.values()) if whole else None
    until = math.inf if last is None else last

    def firsts(*kinds: str) -> list[float]:
        """Return the time at which each survivor first logged an event of one of these kinds."""
        seen = (_between(history.lines(r, "event"), fault.at, until) for r in survivors)
        found = (
            next((e.monotonic for e in events if e.kind in kinds and e.epoch >= fault.epoch), None)
            for events in seen
        )
        return [at for at in found if at is not None]

    return Recovery(
        fault=fault,
        survivors=survivors,
        detected_ms=_ms(fault.at, min(firsts("abort"), default=None)),
        aborted_ms=_ms(fault.at, max(firsts("aborted", "want"), default=None)),
        epoch_ms=_ms(fault.at, min(firsts("epoch"), default=None)),
        configured_ms=_ms(fault.at, max(firsts("configured"), default=None)),
        first_commit_ms=_ms(fault.at, last),
        epoch=max((after.epoch for _, after in gaps.values()), default=None),
        pause_ms={r: _pause_ms(history, r, *gap) for r, gap in gaps.items()},
        repeated_steps=max(
            (
                sum(not s.committed for s in _between(history.lines(r, "step"), fault.at, until))
                for r in survivors
            ),
            default=0,
        ),
        back=_back(history, fault, survivors),
    )


def _back(history: History, fault: Incident, others: Iterable[str]) -> Return | None:
    victim = fault.victim
    first = next((s for s in history.commits(victim) if s.epoch > fault.epoch), None)
    if first is None:
        return None
    zero = fault.at if fault.thawed_at is None else fault.thawed_at
    last = {e.kind: e for e in _between(history.lines(victim, "event"), fault.at, first.monotonic)}
    healing = last.get("healing")
    healed = last.get("healed")
    transfers = [last[kind] for kind in ("healed", "streamed") if kind in last]
    started = next((s for s in history.lines(victim, "start") if s.monotonic > fault.at), None)
    gaps = {r: _across(history.commits(r), first.epoch - 1) for r in others}
    return Return(
        epoch=first.epoch,
        started_ms=_ms(zero, started.monotonic if started is not None and started.pid == first.pid else None),
        healing_ms=_ms(zero, None if healing is None else healing.monotonic),
        healed_ms=_ms(zero, None if healed is None else healed.monotonic),
        first_commit_ms=round(1000 * (first.monotonic - zero), 1),
        healed_bytes=sum(transfer.bytes for transfer in transfers),
        heal_s=sum((transfer.seconds for transfer in transfers), 0.0),
        pause_ms={r: _pause_ms(history, r, *gap) for r, gap in gaps.items() if gap is not None},
    )


def _ms(zero: float, at: float | None) -> float | None:
    return None if at is None else round(1000 * (at - zero), 1)


def _between(lines: Iterable[Line], since: float, until: float) -> list[Line]:
    return [line for line in lines if since <= line.monotonic <= until]


def _across(steps: list[Line], quorum_id: int) -> tuple[Line, Line] | None:
    """Return a replica's last commit up to quorum `quorum_id`, and its first commit in a later quorum.

    Return None if either commit is missing, or if the replica restarted between them.
    """
    for before, after in itertools.pairwise(steps):
        if before.epoch <= quorum_id < after.epoch:
            return (before, after) if before.pid == after.pid else None
    return None


def _pause_ms(history: History, replica: str, before: Line, after: Line) -> float:
    """Return how many milliseconds a replica stalled between the commits `before` and `after`.

    Normally, this is the time between the two commits. With LocalSGD or DiLoCo, a replica keeps taking
    optimizer steps between commits. The result is then the longest gap between two such steps.
    """
    inner = [line.monotonic for line in history.lines(replica, "inner")]
    gaps = [b - a for a, b in itertools.pairwise(inner) if b > before.monotonic and a < after.monotonic]
    return round(1000 * max(gaps, default=after.monotonic - before.monotonic), 1)
