"""Turn a job's event log into an account of its faults, their costs and its goodput. This module does no I/O.

One fault is one row. It joins the trouble that came first, the keepers' reports of the exit, the nodes'
verdict and the health check that followed.

If no node of a replica survives, it writes no event. Its loss shows as a quorum that lacks it without an
explanation. Likewise, the loss of all replicas shows as a quorum in which no member has a state.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import groupby
from operator import attrgetter

import msgspec

from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import ending
from ftkit.core.goodput import Goodput, Totals
from ftkit.core.model import Departed, Finished, Version
from ftkit.dashboard.verdicts import agreed_verdicts
from ftkit.migrations import failure_of
from ftkit.telemetry.event_log import Event

ENDS = ("exit", "left", "ended", "finished", "verdict")
"""The kinds of events that end a replica's start."""
NUM_FAULTS = 30
"""How many of the newest faults a live view lists."""
_TROUBLES = ("frozen", "hang", "sick", "keeper", "lease", "etcd", "wipe")
_OUTCOMES = {"hang": (Kind.HANG,), "frozen": (Kind.HANG,), "sick": (Kind.SICK, Kind.GAVE_UP)}
"""The exits to which each trouble leads."""
_EXCEPTIONS = {
    Kind.HARDWARE: "possible hardware fault",
    Kind.OUTSIDE: "caused by a peer, etcd or the storage",
}
"""The remark on each further kind of failure that is listed as an `exception`."""
_STUCK = ("frozen", "hang")
"""The troubles that also explain why a replica never returns."""
_MOST_NAMED = 4
_NOT_THE_HOST = ("etcd", "lease", "wipe")
_VANISHED = "it vanished without an exit, as when its host is lost"
_NO_STATUS = re.compile(r"^((?:rank \d+: )?)ended$")
"""What a keeper writes if it could not read a process's exit status."""
_TOGETHER_S = 3.0
"""Trouble with etcd that begins within this many seconds on several replicas is one fault."""
_EXPLAINS_S = 60.0
"""How much later than the quorum without a replica its exit may come, and still explain its absence."""
_LEAVES_S = 900.0
"""For how long after the quorum without it a leaving replica may still be writing its checkpoint."""
_COUNTS_FOR_S = {"failures": 900.0, "joins": 900.0, "quorum": 900.0, "repeated": 900.0, "pauses": 3.0}
"""For how long lost time counts towards the last fault, whose replica may take minutes to rejoin.

A later pause is more likely an evaluation.
"""


class FaultEntry(msgspec.Struct, kw_only=True, gc=False):
    """A failure, or a replica's departure on request. Unknown values are None or empty."""

    time: float
    """The Unix time at which the fault was noticed. For a total loss, it is the last sign of life."""
    kind: str
    """One of `crash`, `exception`, `hang`, `gave up`, `evicted`, `sick`, `lost`, `excluded`, `frozen`,
    `keeper`, `lease`, `etcd`, `wipe`, `health`, `failed step` and `total loss`, or `left` for a departure.
    """
    replica: str = ""
    incarnation: str = ""
    host: str = ""
    """The host that has failed. It is empty if that is unknown, or if no host is to blame."""
    rank: int | None = None
    failure: Failure | None = None
    step: int | None = None
    cause: str = ""
    error: str = ""
    """The last line of the traceback."""
    others: list[str] = []
    """The other replicas that had the same trouble with etcd."""
    remarks: list[str] = []
    exited: bool = False
    total_loss: bool = False
    """Whether the job has lost its live state, so that `cost_s` includes a restart."""
    cost_s: float = 0.0
    """The time that the job lost. Faults between the same two reports of the goodput share their cost."""
    parts: list[FaultEntry] = []
    """For a `total loss`, the faults of the replicas that have failed together."""

    @property
    def has_ended_replica(self) -> bool:
        """Whether the replica has exited or vanished in this fault."""
        return self.exited or self.kind == "lost"


def with_parts(faults: Sequence[FaultEntry]) -> list[FaultEntry]:
    """Return the faults, and before each total loss the faults of its replicas."""
    return [one for fault in faults for one in (*fault.parts, fault)]


class HostFaults(msgspec.Struct, frozen=True):
    """The faults of one host."""

    host: str
    num_faults: int
    cost_s: float


class NoteEntry(msgspec.Struct, frozen=True, gc=False):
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
    faults: list[FaultEntry]
    departures: list[FaultEntry]
    skipped: list[NoteEntry]
    notes: list[NoteEntry]
    hosts: list[HostFaults]
    """The hosts with faults, beginning with the one that has most."""
    warnings: Sequence[str]
    """The problems with the log itself, and then each warning in it, such as an accepted change."""


def account(events: Sequence[Event], warnings: Sequence[str] = ()) -> Account:
    """Build the account of events that are sorted by time."""
    story = _Story(events)
    for (_, kind), together in groupby(events, attrgetter("time", "kind")):
        # The first report names a shared fault, and each reader of the log may get them in another order.
        for event in sorted(together, key=attrgetter("replica")) if kind in _NOT_THE_HOST else together:
            story.read(event)
    story.add_health_checks()
    story.merge_hung_departures()
    story.merge_total_losses()
    found = sorted(story.faults, key=lambda fault: fault.time)
    costs = defaultdict[str, list[float]](list)
    for fault in with_parts(found):
        fault.cost_s = round(max(0.0, fault.cost_s), 3)
        fault.remarks[:0] = _remarks(fault)
        if fault.host and fault.kind != "left":
            costs[fault.host].append(fault.cost_s)
    hosts = (HostFaults(host, len(own), round(sum(own), 3)) for host, own in costs.items())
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
        warnings=[*warnings, *dict.fromkeys(event.text for event in events if event.kind == "warning")],
    )


def _row(event: Event, kind: str) -> FaultEntry:
    return FaultEntry(
        time=event.time,
        kind=kind,
        replica=event.replica,
        incarnation=event.incarnation,
        host="" if kind in _NOT_THE_HOST else event.host,
        rank=None if event.failure is None else event.failure.rank,
        failure=event.failure,
        step=event.step,
        cause=event.text,
    )


def _remarks(fault: FaultEntry) -> Iterator[str]:
    if fault.failure is not None and fault.failure.kind in _EXCEPTIONS:
        yield _EXCEPTIONS[fault.failure.kind]
    if fault.kind == "hang" and fault.rank is None:
        yield "the rank that hung is unknown"
    elif fault.replica and not fault.host and fault.kind not in ("left", *_NOT_THE_HOST):
        yield "the host is unknown, or none is to blame"
    elif fault.rank and fault.failure is None:
        yield "ftkit 0.4.0 has recorded only the host of rank 0"


class _Story:
    """A reader of the events in their order. A pair of strings is a replica and its incarnation."""

    def __init__(self, events: Sequence[Event]) -> None:
        self.ends = {(e.replica, e.incarnation): e.time for e in reversed(events) if e.kind in ENDS}
        self._events = events
        self._verdicts = agreed_verdicts(events)
        self._on_several_hosts = {(e.replica, e.incarnation) for e in events if e.nodes}
        self._most_members = 0
        """The size of the largest quorum since the job has last started."""
        self.quorum = Event(time=0.0, kind="quorum")
        self.faults: list[FaultEntry] = []
        self.notes: dict[tuple[str, int | None, str], NoteEntry] = {}
        self.costs = _Costs()
        self.step: int | None = None
        self._finished: Finished | None = None
        self._has_trained = False
        self._non_finite_at: int | None = None
        self._alive_at = 0.0
        self._hosts: dict[str, str] = {}
        self._settled: dict[str, str] = {}
        """The members, except the joiners of a planned quorum that may be replaced before its first step."""
        self._open: dict[tuple[str, str], FaultEntry] = {}
        """The trouble that each replica is in."""
        self._absences: dict[tuple[str, str], FaultEntry] = {}
        """The rows of the replicas that a quorum has lacked without an explanation, until they return."""
        self._failures: dict[tuple[str, str], FaultEntry] = {}
        self._departures: dict[tuple[str, str], FaultEntry] = {}
        self._shared: dict[str, FaultEntry] = {}
        """The last fault of each kind that may hit several replicas."""
        self._is_etcd_down = False
        self._losses: list[tuple[FaultEntry, list[tuple[str, str]]]] = []
        """Each total loss of several replicas, with the members of its last quorum."""
        self._thawed_at: dict[tuple[str, str], float] = {}
        self._resumes: list[tuple[FaultEntry, str]] = []
        self._unresumed: tuple[FaultEntry, bool] | None = None
        """The total loss until the job has a state again, and whether an exit has recorded its step."""

    @cached_property
    def _last_quorum_at(self) -> dict[tuple[str, str], float]:
        return {member: event.time for event in self._events for member in event.members.items()}

    @cached_property
    def _exited(self) -> set[tuple[str, str]]:
        """The replicas with a recorded exit. A `left` or `ended` without a text only announces one."""
        ends = (e for e in self._events if e.kind in ENDS)
        return {(e.replica, e.incarnation) for e in ends if e.text or e.kind not in ("left", "ended")}

    def read(self, event: Event) -> None:
        """Take the next event."""
        kind = event.kind
        who = (event.replica, event.incarnation)
        if event.step == 0 and kind in (*_TROUBLES, "exit", "left", "verdict") and self._has_steps():
            event = msgspec.structs.replace(event, step=None)  # A keeper writes 0 if it knows no step.
        if event.totals is not None:
            self.costs.read(event.totals)
            self.step, self._alive_at, self._has_trained = self.costs.step, event.time, True
            if event.totals.quorum_id == self.quorum.quorum:
                self._settled = self.quorum.members
        elif kind == "quorum":
            self._enter(event)
        elif kind in ("exit", "left", "verdict"):
            self._exit(event)
        elif kind in _TROUBLES:
            if who not in self._failures:  # A keeper that was frozen or cut off reports its symptoms late.
                self._open[who] = self._trouble(event)
        elif kind == "back":
            self._recover(event)
        elif kind == "finished":
            self._finished, self.step = Finished(version=Version(0, event.step or 0)), event.step
        elif kind not in ("ended", "trimmed", "nodes", "health", "warning"):
            text = f"{event.host}: {event.text}" if kind == "retired" else event.text
            self.notes.setdefault((kind, event.step, text), NoteEntry(event.time, kind, event.step, text))
            self._non_finite_at = event.step if kind == "non-finite" else self._non_finite_at

    def _has_steps(self) -> bool:
        """Return whether the job is known to have trained since it has last started."""
        return bool(self.quorum.step or (self._has_trained and self.step))

    def merge_hung_departures(self) -> None:
        """Turn a departure into a remark if the replica hung, so that it has only announced its leave."""
        for who, departure in self._departures.items():
            fault = self._failures.get(who) or (self._open.get(who) if departure.failure is None else None)
            if fault is not None and fault.kind == "hang":
                self.faults.remove(departure)
                fault.cost_s += departure.cost_s
                fault.remarks.append("it was asked to leave, but did not exit")

    def merge_total_losses(self) -> None:
        """Make the faults of the replicas that were lost together parts of their total loss."""
        merged: set[int] = set()
        for loss, remark in self._resumes:
            loss.remarks.append(remark)
        for loss, members in self._losses:
            own = [fault for who in members if (fault := self._failures.get(who) or self._open.get(who))]
            loss.parts = [fault for fault in own if fault.has_ended_replica]
            merged |= set(map(id, loss.parts))
            loss.cost_s += sum(fault.cost_s for fault in loss.parts)
            loss.error = next((fault.error for fault in loss.parts if fault.error), "")
            for cause in dict.fromkeys(fault.cause for fault in loss.parts):
                names = [fault.replica for fault in loss.parts if fault.cause == cause]
                more = f" and {len(names) - _MOST_NAMED} more" if names[_MOST_NAMED:] else ""
                loss.remarks.append(f"{', '.join(names[:_MOST_NAMED])}{more}: {cause}")
        self.faults = [fault for fault in self.faults if id(fault) not in merged]

    def add_health_checks(self) -> None:
        """Add each failed health check to the fault that it has confirmed, or as a fault without a cost."""
        for check in (event for event in self._events if event.kind == "health"):
            fault = self._failures.get((check.replica, check.incarnation))
            if fault is None or fault.host != check.host:
                self.faults.append(_row(check, "health"))
            elif fault.kind != "health":
                fault.remarks.append(f"then the host failed its health check ({check.text})")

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
                Departed(
                    replica_id=e.replica,
                    incarnation="",
                    how=e.text,
                    failure=e.failure,
                    version=Version(0, e.step or 0),
                )
                for e in exits
            ),
            None,
        )
        return ending(self._finished, writer, non_finite=self._non_finite_at == self.step)

    def _add(self, event: Event, kind: str) -> FaultEntry:
        fault = _row(event, kind)
        while (  # A step fails after each `timeout` until a hung rank is killed.
            self.faults
            and self.faults[-1].kind == "failed step"
            and (
                event.time < self.faults[-1].time + _TOGETHER_S
                or (kind == "hang" and event.step == self.faults[-1].step)
            )
        ):
            self._absorb(self.faults[-1], fault)
        self.faults.append(fault)
        self.costs.new.append(fault)
        return fault

    def _absorb(self, symptom: FaultEntry, fault: FaultEntry) -> None:
        """Give the cost of `symptom`, by which the peers have first noticed `fault`, to that fault."""
        fault.cost_s += symptom.cost_s
        del self.faults[next(at for at in reversed(range(len(self.faults))) if self.faults[at] is symptom)]
        self.costs.new = [other for other in self.costs.new if other is not symptom]

    def _only_host(self, who: tuple[str, str]) -> str:
        return "" if who in self._on_several_hosts else self._hosts.get(who[0], "")

    def _exit(self, event: Event) -> None:
        """Merge the reports of one exit, which come from its keeper, two other keepers and its nodes.

        The nodes know best: the keeper may have seen only the ranks that they killed after the real fault.
        """
        who = event.replica, event.incarnation
        best = self._verdicts.get(who, event)
        failure = Failure(Kind.LEFT) if best.kind == "left" else failure_of(best.failure, best.text)
        has_left = failure.kind is Kind.LEFT
        if has_left and who in self._failures:  # The launcher has stopped the remaining ranks.
            return
        exits = self._departures if has_left else self._failures
        if who not in exits:
            kind = "exception" if failure.kind in _EXCEPTIONS else failure.kind.value
            exits[who] = self._trouble_behind(who, failure.kind) or self._add(event, kind)
            if best.kind == "verdict":
                exits[who].kind = kind
            self._alive_at = event.time
        fault = exits[who]
        if best.kind == "verdict" or (fault.failure is None and fault.kind != "frozen"):
            fault.host, fault.rank, fault.failure = best.host, failure.rank, best.failure
        fault.cause = "it was asked to leave" if has_left else best.text.removeprefix("gave up: ")
        fault.cause = _NO_STATUS.sub(r"\1its process has ended for an unknown reason", fault.cause)
        own = failure_of(event.failure, event.text)
        if own.kind is failure.kind and failure.rank in (None, own.rank):
            fault.error = max(fault.error, event.error, key=len)  # Only the keeper knows the line of code.
        fault.step = event.step if fault.step is None else fault.step
        fault.exited = True

    def _trouble_behind(self, who: tuple[str, str], kind: Kind) -> FaultEntry | None:
        """Return the trouble that has led to a replica's exit, if there is one."""
        trouble = self._open.get(who)
        if trouble is None or kind is Kind.LEFT:
            return None
        if who not in self._verdicts:
            is_cause = kind in _OUTCOMES.get(trouble.kind, ()) or trouble.total_loss
        elif trouble.kind in _NOT_THE_HOST:  # A host that is cut off loses etcd too.
            is_cause = not trouble.others and kind in (Kind.LOST, Kind.FROZEN)
        else:
            is_cause = True
        return trouble if is_cause else None

    def _trouble(self, event: Event) -> FaultEntry:
        shared = self._shared.get(event.kind)
        who = (event.replica, event.incarnation)
        if shared is not None and not shared.exited:
            is_together = (
                event.time <= shared.time + _TOGETHER_S and not event.replica == shared.replica != ""
            )
            lasts = event.kind == "etcd" and self._is_etcd_down and self._open.get(who) is not shared
            if is_together or lasts:
                if event.replica not in (shared.replica, *shared.others):
                    shared.others.append(event.replica)
                return shared
        fault = self._add(event, event.kind)
        absence = self._absences.get(who)
        if event.kind in _NOT_THE_HOST:
            self._shared[event.kind] = fault
        elif absence is not None and (absence.kind == "excluded" or event.kind in _STUCK):
            self._absorb(self._absences.pop(who), fault)  # The peers were faster than the replica's keeper.
        self._is_etcd_down |= event.kind == "etcd"
        return fault

    def _recover(self, event: Event) -> None:
        trouble = self._open.pop((event.replica, event.incarnation), None)
        if trouble is not None and trouble.kind == "frozen":
            self._thawed_at[event.replica, event.incarnation] = event.time
        if trouble is not None and trouble.kind == "etcd":
            trouble.remarks = [f"it lasted {event.time - trouble.time:.0f} s"]
            self._is_etcd_down = False

    def _enter(self, quorum: Event) -> None:
        before = self.quorum
        if quorum.quorum == before.quorum and quorum.members == before.members:
            return  # This is the second member's copy.
        is_start = quorum.step is None
        noticed_at = self._alive_at if is_start else max(before.time, quorum.time - quorum.waited_s)
        if not quorum.planned:
            missing = [who for who in before.members.items() if quorum.members.get(who[0]) != who[1]]
            if len(missing) == 1 and not is_start and self._is_lost_leaver(missing[0], quorum):
                del self.ends[missing[0]]
            for who in missing:
                self._miss(who, quorum, noticed_at)
        for who in quorum.members.items():
            self._absences.pop(who, None)
        if quorum.step is not None:
            self._resume(quorum.step)
        if is_start:
            self._start(quorum, before)
        elif quorum.error and quorum.members == before.members and self._has_trained:
            self._retry(quorum, noticed_at)
        self._hosts |= quorum.hosts
        self._most_members = max(0 if is_start else self._most_members, len(quorum.members))
        self._is_etcd_down = False
        self._settled = self._settled if quorum.planned else quorum.members
        self.quorum, self._alive_at = quorum, quorum.time
        self._has_trained = self._has_trained or quorum.planned

    def _is_lost_leaver(self, who: tuple[str, str], quorum: Event) -> bool:
        """Return whether the only member that `quorum` lacks has announced an exit that never came.

        The peers record an orderly exit, even if the replica's own keeper is stopped before it has written.
        """
        if who not in self.ends or who in self._exited or self._last_quorum_at[who] > quorum.time:
            return False
        is_replaced = any(
            name == who[0] and at >= quorum.time for (name, _), at in self._last_quorum_at.items()
        )
        return is_replaced or self._events[-1].time > quorum.time + _LEAVES_S

    def _miss(self, who: tuple[str, str], quorum: Event, noticed_at: float) -> None:
        """Record a member that `quorum` lacks, unless other events explain that."""
        late_s = self.ends.get(who, math.inf) - quorum.time
        if late_s < 0 or (late_s < _EXPLAINS_S and self._last_quorum_at[who] < quorum.time):
            return
        trouble = self._open.get(who)
        is_alive = who in self.ends or self._last_quorum_at[who] > quorum.time
        if is_alive and quorum.time < self._thawed_at.get(who, -math.inf) + _TOGETHER_S:
            return  # A peer has recovered from the same freeze a little sooner.
        is_stuck = trouble and trouble.kind in _STUCK and (quorum.step is not None or self._most_members == 1)
        if is_stuck or (is_alive and (trouble or who not in self._settled.items())):
            return
        kind, text = ("excluded", "its peers went on without it") if is_alive else ("lost", _VANISHED)
        step = self.step if quorum.step is None else quorum.step
        host = self._only_host(who)
        event = Event(
            time=noticed_at, kind=kind, replica=who[0], incarnation=who[1], host=host, step=step, text=text
        )
        fault = self._add(event, kind)
        if quorum.step is not None:
            self._absences[who] = fault
        if self._last_quorum_at[who] < quorum.time:  # It never returns, so a later verdict belongs here.
            self._open[who] = fault

    def _retry(self, quorum: Event, noticed_at: float) -> None:
        """Record a failure after which the same members go on, unless another fault explains it.

        A run also changes its quorum on purpose before it trains, for example after it has resumed.
        """
        is_recent = self.faults and self.faults[-1].time > noticed_at - _TOGETHER_S
        if not (is_recent or any(who in self._open for who in quorum.members.items())):
            self._add(Event(time=noticed_at, kind="", step=quorum.step, text=quorum.error), "failed step")

    def _start(self, quorum: Event, before: Event) -> None:
        """Handle a quorum without a state, which follows a finish, a graceful stop or a total loss."""
        # Several replicas that have only resumed can be lost together too.
        if self._has_trained or (before.step is not None and len(before.members) > 1):
            last = before.members.items()
            failed = [who for who in last if who in self._failures or self._is_missing(who, quorum)]
            cause = None if self._finished else "failures" if failed else "quorum"
            self.costs.downtime.append(cause)
            if cause == "failures":
                self._lose_all(quorum, failed)
        self._finished = self._non_finite_at = None
        self._has_trained = False

    def _is_missing(self, who: tuple[str, str], quorum: Event) -> bool:
        """Return whether a replica had vanished or was still in trouble when `quorum` formed."""
        return who not in self.ends or (who in self._open and self.ends[who] > quorum.time)

    def _lose_all(self, quorum: Event, failed: list[tuple[str, str]]) -> None:
        """Record a total loss. In a job of one group, it is part of that group's fault."""
        fault = self._failures.get(failed[0]) or self._open.get(failed[0])
        steps = [step for who in failed if who in self._failures and (step := self._failures[who].step)]
        if fault is None or self._most_members > 1:
            text = "no replica with the state was left"
            text += ", and etcd had no record of the job" if quorum.quorum == 1 else ""
            step = max([*steps, self.step or 0])
            fault = self._add(Event(time=self._alive_at, kind="", step=step, text=text), "total loss")
            self._losses.append((fault, failed))
        elif fault not in self.costs.new:  # The group's last totals have followed the fault's first sign.
            self.costs.new.append(fault)
        fault.total_loss = True
        self._unresumed = fault, bool(steps)

    def _resume(self, step: int) -> None:
        """Say how many steps the last total loss has cost, now that the job has a state at `step`."""
        if self._unresumed is None:
            return
        (fault, is_exact), self._unresumed = self._unresumed, None
        fault.step = max(fault.step or 0, step)
        remark = f"the job resumed from step {step}, and repeated {fault.step - step} steps"
        unsure = f"the job may have been further, and resumed from step {step}"
        self._resumes.append((fault, remark if is_exact else unsure))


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
        self.new: list[FaultEntry] = []
        """The faults since the last totals, to which the next lost time belongs."""
        self._blamed: list[FaultEntry] = []

    def read(self, totals: Totals) -> None:
        """Take the next totals."""
        step = totals.highest if totals.version is None or totals.version.step <= 0 else totals.version.step
        last = self._last
        age_s = 0.0
        if last is None:
            spent = {**totals.lost_s, "productive": totals.productive_s}
            self.downtime = []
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
            if not worst and any(fault.total_loss for fault in self.new):  # Failed starts prolong the loss.
                worst = [f for f in self.new if f.total_loss or (f.exited and f.kind != "left")]
            self._blamed = worst or [fault for fault in self.new if fault.kind != "left"] or self.new
            self.new = []
        elif last and self._blamed:
            age_s = last.time - self._blamed[-1].time
        for cause, seconds in spent.items():
            self._seconds[cause] += seconds
            if seconds and age_s < _COUNTS_FOR_S.get(cause, -math.inf):
                for fault in self._blamed:
                    fault.cost_s += seconds / len(self._blamed)
        self._last = totals
        self.step = step

    def _across_restart(self, gap_s: float, num_steps: int) -> dict[str, float]:
        cause = (*self.downtime, "failures")[0]
        self.downtime = []
        step_s = self._work_s / self._num_steps if self._num_steps > 0 else 0.0
        gained_s = max(-self._seconds["productive"], min(gap_s, num_steps * step_s))
        spent = {"productive": gained_s, "repeated": max(0.0, -gained_s)}
        return {} if cause is None else {**spent, cause: gap_s - max(0.0, gained_s)}

    def goodput(self) -> Goodput | None:
        """Return the goodput of all runs together, or None if no totals are known."""
        if self._last is None:
            return None
        lost = {cause: round(max(0.0, seconds), 3) for cause, seconds in self._seconds.items()}
        return msgspec.structs.replace(self._last, productive_s=lost["productive"], lost_s=lost).goodput()
