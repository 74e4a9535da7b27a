"""Turn a job's event log into an account of its faults, their costs and its goodput. This module does no I/O.

A replica whose host is lost writes no event. Its loss shows as a quorum that lacks it without an explanation.
Likewise, the loss of all replicas shows as a quorum in which no member has a state.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property

import msgspec

from ftkit.core.failures import ending
from ftkit.core.goodput import Goodput, Totals
from ftkit.core.model import Departed, Finished, Version
from ftkit.telemetry.event_log import Event

_ENDS = ("exit", "left", "ended", "finished")
_TROUBLES = ("frozen", "hang", "sick", "keeper", "lease", "etcd", "wipe")
_EXITS = {"raised": "exception", "hung": "hang", "gave": "gave up", "evicted": "evicted"}
"""The kinds of faults, by the first word of `Departed.how`. Any other exit is a `crash`."""
_FIRST_WORD = re.compile(r"(?:rank \d+: )?(\w+)")
_NOT_THE_HOST = ("etcd", "lease", "wipe")
_VANISHED = "it vanished without an exit, as when its host is lost"
_TOGETHER_S = 3.0
"""Trouble with etcd that begins within this many seconds on several replicas is one fault."""
_EXPLAINS_S = 60.0
"""How much later than the quorum without a replica its exit may come, and still explain its absence."""
_COUNTS_FOR_S = {"failures": 900.0, "joins": 900.0, "quorum": 900.0, "repeated": 900.0, "pauses": 3.0}
"""For how long lost time counts towards the last fault, whose replica may take minutes to rejoin.

A later pause is more likely an evaluation.
"""


class Fault(msgspec.Struct, kw_only=True, gc=False):
    """A failure, or a replica's departure on request. Unknown values are None or empty."""

    time: float
    """The Unix time at which the fault was noticed. For a total loss, it is the last sign of life."""
    kind: str
    """One of `crash`, `exception`, `hang`, `gave up`, `evicted`, `sick`, `lost`, `excluded`, `frozen`,
    `keeper`, `lease`, `etcd`, `wipe`, `failed step` and `total loss`, or `left` for a departure.
    """
    replica: str = ""
    incarnation: str = ""
    host: str = ""
    step: int | None = None
    cause: str = ""
    error: str = ""
    """The last line of the traceback."""
    others: list[str] = []
    """The other replicas that had the same trouble with etcd."""
    exited: bool = False
    cost_s: float = 0.0
    """The time that the job lost. Faults between the same two reports of the goodput share their cost."""


class Host(msgspec.Struct, frozen=True):
    """The faults of one host."""

    host: str
    num_faults: int
    cost_s: float


class Note(msgspec.Struct, frozen=True, gc=False):
    """An event that is no fault, such as skipped data."""

    time: float
    kind: str
    step: int | None
    text: str


class Account(msgspec.Struct, frozen=True, kw_only=True):
    """What has happened to a job, as `ftkit report --json` prints it. The oldest events come first."""

    job: str
    state: str
    """`finished`, `non-finite` or `stopped` as in `ftkit jobs`, or `unknown` if no end is recorded."""
    reason: str
    step: int | None
    start: float | None
    end: float | None
    """The Unix time of the last event."""
    goodput: Goodput | None
    faults: list[Fault]
    departures: list[Fault]
    skipped: list[Note]
    notes: list[Note]
    hosts: list[Host]
    """The hosts with faults, beginning with the one that has most."""
    warnings: Sequence[str]


def account(events: Sequence[Event], warnings: Sequence[str] = ()) -> Account:
    """Build the account of events that are sorted by time."""
    story = _Story(events)
    for event in events:
        story.read(event)
    found = sorted(story.faults, key=lambda fault: fault.time)
    costs = defaultdict[str, list[float]](list)
    for fault in found:
        fault.cost_s = round(max(0.0, fault.cost_s), 3)
        if fault.host and fault.kind not in ("left", *_NOT_THE_HOST):
            costs[fault.host].append(fault.cost_s)
    hosts = (Host(host, len(own), round(sum(own), 3)) for host, own in costs.items())
    state, reason = story.end()
    return Account(
        job=story.quorum.job,
        state=state,
        reason=reason,
        step=story.step,
        start=events[0].time if events else None,
        end=events[-1].time if events else None,
        goodput=story.costs.goodput(),
        faults=[fault for fault in found if fault.kind != "left"],
        departures=[fault for fault in found if fault.kind == "left"],
        skipped=[note for note in story.notes.values() if note.kind == "skipped"],
        notes=[note for note in story.notes.values() if note.kind != "skipped"],
        hosts=sorted(hosts, key=lambda host: -host.num_faults),
        warnings=warnings,
    )


class _Story:
    """A reader of the events in their order. A pair of strings is a replica and its incarnation."""

    def __init__(self, events: Sequence[Event]) -> None:
        self.ends = {(e.replica, e.incarnation): e.time for e in reversed(events) if e.kind in _ENDS}
        self._events = events
        self.quorum = Event(time=0.0, kind="quorum")
        self.faults: list[Fault] = []
        self.notes: dict[tuple[str, int | None, str], Note] = {}
        self.costs = _Costs()
        self.step: int | None = None
        self._finished: Finished | None = None
        self._has_trained = False
        self._non_finite_at: int | None = None
        self._alive_at = 0.0
        self._hosts: dict[str, str] = {}
        self._settled: dict[str, str] = {}
        """The members, except the joiners of a planned quorum that may be replaced before its first step."""
        self._open: dict[tuple[str, str], Fault] = {}
        """The trouble that each replica is in."""
        self._failures: dict[tuple[str, str], Fault] = {}
        self._departures: dict[tuple[str, str], Fault] = {}
        self._shared: dict[str, Fault] = {}
        """The last fault of each kind that may hit several replicas."""

    @cached_property
    def _last_quorum_at(self) -> dict[tuple[str, str], float]:
        return {member: event.time for event in self._events for member in event.members.items()}

    def read(self, event: Event) -> None:
        """Take the next event."""
        kind = event.kind
        if event.totals is not None:
            self.costs.read(event.totals)
            self.step, self._alive_at, self._has_trained = self.costs.step, event.time, True
            if event.totals.quorum_id == self.quorum.quorum:
                self._settled = self.quorum.members
        elif kind == "quorum":
            self._enter(event)
        elif kind in ("exit", "left"):
            self._exit(event)
        elif kind in _TROUBLES:
            self._open[event.replica, event.incarnation] = self._trouble(event)
        elif kind == "back":
            self._open.pop((event.replica, event.incarnation), None)
        elif kind == "finished":
            self._finished, self.step = Finished(version=Version(0, event.step or 0)), event.step
        elif kind not in ("ended", "trimmed", "nodes"):
            note = Note(event.time, kind, event.step, event.text)
            self.notes.setdefault((kind, event.step, event.text), note)
            self._non_finite_at = event.step if kind == "non-finite" else self._non_finite_at

    def end(self) -> tuple[str, str]:
        """Return the state in which the log leaves the job, and the reason."""
        members = [*self.quorum.members.items()]
        if not (self._finished or (members and all(who in self.ends for who in members))):
            return "unknown", "no end is recorded, so the job is running or was lost"
        exits = (
            e
            for e in reversed(self._events)
            if e.kind == "exit" and (e.replica, e.incarnation) in members[:1]
        )
        writer = next(
            (
                Departed(replica_id=e.replica, incarnation="", how=e.text, version=Version(0, e.step or 0))
                for e in exits
            ),
            None,
        )
        return ending(self._finished, writer, non_finite=self._non_finite_at == self.step)

    def _add(self, event: Event, kind: str) -> Fault:
        fault = Fault(
            time=event.time,
            kind=kind,
            replica=event.replica,
            incarnation=event.incarnation,
            host=event.host or self._hosts.get(event.replica, ""),
            step=event.step,
            cause=event.text,
        )
        if (
            self.faults
            and self.faults[-1].kind == "failed step"
            and event.time < self.faults[-1].time + _TOGETHER_S
        ):
            symptom = self.faults.pop()  # The peers have noticed this fault first.
            fault.cost_s, self.costs.new = symptom.cost_s, [f for f in self.costs.new if f is not symptom]
        self.faults.append(fault)
        self.costs.new.append(fault)
        return fault

    def _exit(self, event: Event) -> None:
        """Merge the reports of one exit, which come from its own keeper and from up to two others."""
        who, has_left = (event.replica, event.incarnation), event.kind == "left"
        exits = self._departures if has_left else self._failures
        if who not in exits:
            found = _FIRST_WORD.match(event.text)
            kind = "left" if has_left else _EXITS.get(found[1] if found else "", "crash")
            trouble = self._open.get(who)
            is_its_end = trouble and (trouble.kind, kind) in (("hang", "hang"), ("sick", "gave up"))
            exits[who] = trouble if trouble and is_its_end else self._add(event, kind)
        fault = exits[who]
        fault.cause = "it was asked to leave" if has_left else event.text.removeprefix("gave up: ")
        fault.exited, fault.error = True, fault.error or event.error
        self._alive_at = event.time

    def _trouble(self, event: Event) -> Fault:
        shared = self._shared.get(event.kind)
        if shared is None or event.time > shared.time + _TOGETHER_S or event.replica == shared.replica != "":
            shared = self._add(event, event.kind)
            if event.kind in _NOT_THE_HOST:
                self._shared[event.kind] = shared
        elif event.replica:
            shared.others.append(event.replica)
        return shared

    def _enter(self, quorum: Event) -> None:
        before = self.quorum
        if quorum.quorum == before.quorum and quorum.members == before.members:
            return  # This is the second member's copy.
        is_start = quorum.step is None
        noticed_at = self._alive_at if is_start else max(before.time, quorum.time - quorum.waited_s)
        for who in () if quorum.planned else before.members.items():
            if quorum.members.get(who[0]) != who[1]:
                self._miss(who, quorum, noticed_at)
        if is_start:
            self._start(quorum, before)
        elif quorum.error and quorum.members == before.members and self._has_trained:
            self._retry(quorum, noticed_at)
        self._hosts |= quorum.hosts
        self._settled = self._settled if quorum.planned else quorum.members
        self.quorum, self._alive_at = quorum, quorum.time
        self._has_trained = self._has_trained or quorum.planned

    def _miss(self, who: tuple[str, str], quorum: Event, noticed_at: float) -> None:
        """Record a member that `quorum` lacks, unless other events explain that."""
        late_s = self.ends.get(who, math.inf) - quorum.time
        if late_s < 0 or (late_s < _EXPLAINS_S and self._last_quorum_at[who] < quorum.time):
            return
        trouble = self._open.get(who)
        is_alive = who in self.ends or self._last_quorum_at[who] > quorum.time
        is_stuck = trouble and trouble.kind in ("frozen", "hang") and quorum.step is not None
        if is_stuck or (is_alive and (trouble or who not in self._settled.items())):
            return
        kind, text = ("excluded", "its peers went on without it") if is_alive else ("lost", _VANISHED)
        step = self.step if quorum.step is None else quorum.step
        self._add(
            Event(time=noticed_at, kind=kind, replica=who[0], incarnation=who[1], step=step, text=text), kind
        )

    def _retry(self, quorum: Event, noticed_at: float) -> None:
        """Record a failure after which the same members go on, unless another fault explains it.

        A run also changes its quorum on purpose before it trains, for example after it has resumed.
        """
        is_recent = self.faults and self.faults[-1].time > noticed_at - _TOGETHER_S
        if not (is_recent or any(who in self._open for who in quorum.members.items())):
            self._add(Event(time=noticed_at, kind="", step=quorum.step, text=quorum.error), "failed step")

    def _start(self, quorum: Event, before: Event) -> None:
        """Handle a quorum without a state, which follows a finish, a graceful stop or a total loss."""
        if self._has_trained:
            last = before.members.items()
            has_failed = any(who not in self.ends or who in self._failures for who in last)
            cause = None if self._finished else "failures" if has_failed else "quorum"
            self.costs.downtime.append(cause)
            if cause == "failures":
                text = "no replica with the state was left"
                text += ", and etcd had no record of the job" if quorum.quorum == 1 else ""
                self._add(Event(time=self._alive_at, kind="", step=self.step, text=text), "total loss")
        self._finished = self._non_finite_at = None
        self._has_trained = False


class _Costs:
    """Adds up the goodput of all runs, and assigns the lost time to faults.

    The replicas' own totals begin at zero in an empty etcd, and otherwise continue from a copy that may be
    old. So only their growth counts, and the time across a restart is divided by the clock and the steps.
    """

    def __init__(self) -> None:
        self._last: Totals | None = None
        self._seconds = defaultdict[str, float](float)
        self.step = self._num_steps = 0
        self._work_s = 0.0
        self.downtime: list[str | None] = []
        """The cause of the time until the next totals, if the job has restarted. None: it had finished."""
        self.new: list[Fault] = []
        """The faults since the last totals, to which the next lost time belongs."""
        self._blamed: list[Fault] = []

    def read(self, totals: Totals) -> None:
        """Take the next totals."""
        step = totals.highest if totals.version is None or totals.version.step <= 0 else totals.version.step
        last, age_s = self._last, 0.0
        if last is None:
            spent, self.downtime = {**totals.lost_s, "productive": totals.productive_s}, []
        elif self.downtime or totals.productive_s < last.productive_s / 2:
            spent = self._across_restart(totals.time - last.time, step - self.step)
        else:
            spent = {cause: now - last.lost_s.get(cause, 0.0) for cause, now in totals.lost_s.items()}
            # `_across_restart` has counted the repeated steps.
            spent["productive"] = totals.productive_s - last.productive_s + spent.pop("repeated", 0.0)
            self._work_s += spent["productive"]
            self._num_steps += step - self.step
        if self.new:
            worst = [fault for fault in self.new if fault.kind == "total loss"]
            self._blamed = worst or [fault for fault in self.new if fault.kind != "left"] or self.new
            self.new = []
        elif last and self._blamed:
            age_s = last.time - self._blamed[-1].time
        for cause, seconds in spent.items():
            self._seconds[cause] += seconds
            for fault in self._blamed if seconds and age_s < _COUNTS_FOR_S.get(cause, -math.inf) else ():
                fault.cost_s += seconds / len(self._blamed)
        self._last, self.step = totals, step

    def _across_restart(self, gap_s: float, num_steps: int) -> dict[str, float]:
        cause, self.downtime = (*self.downtime, "failures")[0], []
        step_s = self._work_s / self._num_steps if self._num_steps > 0 else 0.0
        gained_s = max(-self._seconds["productive"], min(gap_s, num_steps * step_s))
        spent = {"productive": gained_s, "repeated": max(0.0, -gained_s)}
        return {} if cause is None else {**spent, cause: gap_s - max(0.0, gained_s)}

    def goodput(self) -> Goodput | None:
        """Return the goodput of all runs together, or None if no totals are known."""
        if self._last is None:
            return None
        lost = {cause: round(max(0.0, seconds), 3) for cause, seconds in self._seconds.items()}
        return Totals(productive_s=lost["productive"], lost_s=lost, time=self._last.time).goodput()
