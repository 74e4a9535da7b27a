"""Turn listings and changes of a job's etcd keys into human-readable events (`Moment` objects).

This module does no I/O. If the etcd watch has missed changes, the caller reads all keys again. The module
then compares them with its cache, and reports the differences.

Some keys hold the job's event log. The faults come only from its account (`account.py`), whereas the other
events describe one key each. An exit that both sources know is shown once, unless the account knows more.
"""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from ftkit.core.exits import Kind
from ftkit.core.model import Abort, Control, Departed, Quorum, Record, Ticket
from ftkit.dashboard.account import NUM_FAULTS, Account, FaultEntry, account, with_parts
from ftkit.dashboard.chart import Chart, chart
from ftkit.dashboard.job import decode, parse
from ftkit.dashboard.text import clip, count
from ftkit.etcd.keys import KINDS, JobKeys
from ftkit.telemetry import event_log
from ftkit.telemetry.clock import in_order
from ftkit.telemetry.event_log import ID_LENGTH, Event

NUM_SPANS = 60
_MOST_LOGGED = 20_000
NUM_NAMES = 40
"""The maximum number of member names stored per quorum."""


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """One event in the life of a job."""

    event: str
    """The kind of event.

    It is `epoch` (a new quorum), `joined`, `vanished`, `departed`, `abort`, `ticket` (a join request),
    `request` or `acknowledged`. The event log adds `fault` and `note`.
    """
    text: str
    replica_id: str = ""
    epoch: int = 0
    time: float | None = None
    """The Unix time of the event, or None if etcd holds no time for the event.

    If the time is None, check `earlier`. If `earlier` is False, the event has just happened. If it is True,
    the event happened at an unknown time in the past.
    """
    earlier: bool = False
    """Whether the event had already happened when ftkit began to watch the job in etcd."""
    graceful: bool = False
    """Whether the event belongs to a departure that is no failure, as at the end of training."""
    id: str = ""
    """A text that is equal for the reports of one quorum or exit in etcd's keys and in the event log."""
    logged: bool = False
    """Whether the event comes from the event log, which may receive old events late."""

    def stamped(self, now: float) -> Moment:
        """Return the event with a missing time set to `now`.

        An event that happened before ftkit began to watch etcd is returned unchanged.
        """
        return msgspec.structs.replace(self, time=now) if self.time is None and not self.earlier else self


class QuorumSpan(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one past or current quorum.

    It says when and why the quorum was formed, and which replica groups were in it.
    """

    epoch: int
    time: float
    num_members: int
    members: tuple[str, ...]
    reason: str


def is_trouble(moment: Moment) -> bool:
    """Return whether an event is a fault without an exit, which later events may explain otherwise."""
    return moment.logged and moment.event in ("fault", "vanished")


def _span(number: int, time: float, names: Sequence[str], reason: str) -> QuorumSpan:
    shown = tuple(map(clip, names[:NUM_NAMES]))
    return QuorumSpan(epoch=number, time=time, num_members=len(names), members=shown, reason=clip(reason))


def logged_spans(events: Sequence[Event], most: int) -> list[QuorumSpan]:
    """Return the newest quorums of an event log."""
    return [
        _span(event.quorum, event.time, list(event.members), event.text) for event in _quorums(events, most)
    ]


def logged_moments(events: Sequence[Event], told: Account, most: int) -> list[Moment]:
    """Return the newest events of a log, oldest first. `told` is the account of `events`."""
    moments = [
        Moment(
            event="epoch",
            text=_describe(e.quorum, list(e.members), e.text) + (f", step {e.step}" if e.step else ""),
            epoch=e.quorum,
            time=e.time,
            id=_quorum_id(e.quorum, e.members.values()),
        )
        for e in _quorums(events, most)
    ]
    moments += map(_of_fault, (*with_parts(told.faults[-most:]), *told.departures[-most:]))
    moments += (
        Moment(event="note", text=f"{note.kind}: {note.text}", time=note.time)
        for note in (*told.skipped[-most:], *told.notes[-most:])
    )
    moments += (
        Moment(
            event="departed",
            text=f"{e.replica} has finished the training at step {e.step}",
            replica_id=e.replica,
            time=e.time,
            graceful=True,
            id=_exit_id(e.replica, e.incarnation, is_graceful=True),
        )
        for e in events
        if e.kind == "finished"
    )
    return sorted(moments, key=lambda moment: moment.time or 0.0)[-most:]


def _quorums(events: Sequence[Event], most: int) -> list[Event]:
    """Return the events of the newest quorums, without the second copy of each."""
    newest = [event for event in events if event.kind == "quorum"][-2 * most :]
    return list({(e.quorum, *e.members.values()): e for e in newest}.values())[-most:]


def _of_fault(fault: FaultEntry) -> Moment:
    who = _some([fault.replica, *fault.others]) + (f" on {fault.host}" if fault.host else "")
    is_graceful = fault.kind == "left"
    return Moment(
        event="departed" if fault.exited else "vanished" if fault.kind == "lost" else "fault",
        text=": ".join(filter(None, (who, fault.kind, fault.error or fault.cause))),
        replica_id=fault.replica,
        time=fault.time,
        graceful=is_graceful,
        id=_exit_id(fault.replica, fault.incarnation, is_graceful=is_graceful)
        if fault.has_ended_replica
        else "",
    )


def _quorum_id(number: int, incarnations: Iterable[str]) -> str:
    return f"{number}/{zlib.crc32(' '.join(one[-ID_LENGTH:] for one in incarnations).encode()):x}"


def _exit_id(replica_id: str, incarnation: str, *, is_graceful: bool) -> str:
    return f"{replica_id}/{incarnation[-ID_LENGTH:]}/{'left' if is_graceful else 'failed'}"


def _describe(number: int, names: Sequence[str], reason: str) -> str:
    text = f"quorum {number}: {count(len(names), 'replica')} ({_some(names)})"
    return f"{text}, {reason}" if reason else text


class JobTimeline:
    """A cache of a job's etcd keys that turns changes to those keys into events."""

    def __init__(self, job: str, *, tickets: bool = False) -> None:
        self.known: dict[str, bytes] = {}
        self.complete = False
        """Whether all of the job's keys have been read at least once."""
        self.spans: deque[QuorumSpan] = deque(maxlen=NUM_SPANS)
        self.told = account(())
        """The account of the job's event log."""
        self.chart = Chart()
        self._job = job
        self._prefix = JobKeys(job).prefix
        self._log = JobKeys(job).log
        self._logged_spans: list[QuorumSpan] = []
        self._logged: dict[tuple[str, str, float | None], Moment] = {}
        """The events of the log that have been returned, by their id, their text and otherwise their time."""
        self._logged_ids: set[str] = set()
        self._live_ids: deque[str] = deque(maxlen=_MOST_LOGGED)
        self._files: dict[str, list[Event]] = {}
        """The events in each file of the log."""
        self._log_has_grown = False
        self._tickets = tickets
        self._last: Quorum | None = None

    def listed(self, keys: Mapping[str, bytes], *, num_history: int = 10) -> list[Moment]:
        """Compare a full listing of the job's etcd keys with the cache, and return the changes as events.

        On the first call, nothing is cached yet. The events then describe the recent quorums and the running
        replica groups.
        """
        first = not self.complete
        self.complete = True
        if first:
            history = sorted(key for key in keys if key.startswith(f"{self._prefix}timeline/"))
            self.known.update((key, keys[key]) for key in history[: max(0, len(history) - num_history)])
        for key in [key for key in keys if key.startswith(self._log) and self.known.get(key) != keys[key]]:
            self.changed(key, keys[key])
        moments = self.logged()
        if first:
            starts = [at for at, moment in enumerate(moments) if moment.event == "epoch"] + [len(moments)]
            moments = moments[starts[-1 - num_history] if num_history < len(starts) - 1 else 0 :]
        for key in sorted(set(self.known) - set(keys), key=self._order):
            moments += self.changed(key, None)
        for key in sorted(keys, key=self._order):
            if self.known.get(key) != keys[key]:
                moments += self.changed(key, keys[key])
        if first:  # Live groups are current information. All other events predate the watch.
            moments.sort(key=lambda moment: moment.time or math.inf)
            return [m if m.event == "joined" else msgspec.structs.replace(m, earlier=True) for m in moments]
        return moments

    def changed(self, key: str, value: bytes | None) -> list[Moment]:
        """Apply one key change and return its events. A value of None means that the key was deleted."""
        before = self.known.pop(key, None)
        if value is not None:
            self.known[key] = value
        if key.startswith(self._log):
            self._files[key], _ = event_log.decode([value or b""])
            self._log_has_grown = True
            return []
        section, _, name = key.removeprefix(self._prefix).partition("/")
        kind = KINDS.get("epoch" if section in ("timeline", "membership") else section, dict)
        moment = self._moment(section, name, before, None if value is None else decode(value, kind))
        if moment is None or (moment.id and moment.id in self._logged_ids):
            return []
        self._live_ids.append(moment.id)
        return [moment]

    def logged(self) -> list[Moment]:
        """Return what the event log has added since the last call. Call this after each batch of changes."""
        if not self._log_has_grown:
            return []
        self._log_has_grown = False
        self._files = {key: events for key, events in self._files.items() if key in self.known}
        unique = {msgspec.json.encode(e): e for file in self._files.values() for e in file}
        events = in_order(sorted(unique.values(), key=lambda event: event.time))
        told = account(events)
        before = self._logged
        moments = [
            msgspec.structs.replace(m, logged=True) for m in logged_moments(events, told, _MOST_LOGGED)
        ]
        self._logged = {(m.id, m.text, None if m.id else m.time): m for m in moments}
        self._logged_ids, self._logged_spans = {m.id for m in moments}, logged_spans(events, NUM_SPANS)
        self.told, self.chart = told, chart(events, told, NUM_FAULTS)
        newest = with_parts(told.faults[-NUM_FAULTS:])
        better = {_exit_id(f.replica, f.incarnation, is_graceful=False) for f in newest if self._adds(f)}
        shown = set(self._live_ids) - better - {""}
        return [m for key, m in self._logged.items() if key not in before and m.id not in shown]

    def troubles(self) -> set[tuple[float | None, str]]:
        """Return the time and the displayed text of each trouble that the account still holds."""
        return {(m.time, clip(m.text)) for m in self._logged.values() if is_trouble(m)}

    def _adds(self, fault: FaultEntry) -> bool:
        """Return whether the account has a traceback or another culprit than the key `departed` had."""
        gone = decode(self.known.get(f"{self._prefix}departed/{fault.replica}", b""), Departed)
        if fault.error or fault.failure is None or isinstance(gone, str):
            return bool(fault.error)
        return (fault.failure.kind, fault.host) != (gone.cause.kind, gone.cause.host)

    def history(self) -> tuple[QuorumSpan, ...]:
        """Return the newest quorums. Unlike `spans`, they include those of the job's earlier runs."""
        since = self.spans[0].time - 0.001 if self.spans else math.inf
        return (*(span for span in self._logged_spans if span.time < since), *self.spans)[-NUM_SPANS:]

    def _order(self, key: str) -> tuple[int, str]:
        """Return a sort key for an etcd key.

        Quorums sort first. Departed groups come next, then live groups, and then all other keys.
        """
        order = ("timeline", "epoch", "membership", "departed", "members", "tickets", "control", "abort")
        section = key.removeprefix(self._prefix).partition("/")[0]
        return (order.index(section) if section in order else len(order)), key

    def _moment(self, section: str, name: str, before: bytes | None, found: object) -> Moment | None:
        """Convert a change of one etcd key into an event, or return None if it is not worth showing.

        `found` is None if the key was deleted.
        """
        match found:
            case None if section == "members":
                text = f"{name} is no longer live"
                has_left = self._has_left(name, before)
                return Moment(event="vanished", replica_id=name, text=text, graceful=has_left)
            case None if section == "control":
                what, _, who = name.partition("/")
                return Moment(event="acknowledged", replica_id=who, text=f"{what} of {who} acknowledged")
            case str() if section == "members":
                text = f"{name}: its member record cannot be read: {found}"
                return Moment(event="joined", replica_id=name, text=text)
            case Record():
                known = None if before is None else decode(before, Record)
                if isinstance(known, Record) and known.incarnation == found.incarnation:
                    return None
                again = " again" if before is not None else ""
                text = f"{name} is live{again} on {found.host}:{found.pid}"
                return Moment(event="joined", replica_id=name, text=text)
            case Quorum():
                return self._quorum(found)
            case Departed(replica_id=who):
                where = f" on {found.cause.host}" if found.cause.host else ""
                text = f"{who} exited{where}: {found.how or 'unknown'}, version {found.version}"
                has_left = found.cause.kind is Kind.LEFT
                same = _exit_id(who, found.incarnation, is_graceful=has_left)
                return Moment(event="departed", replica_id=who, text=text, graceful=has_left, id=same)
            case Abort(epoch=quorum_id, by=by):
                text = f"quorum {quorum_id} aborted by {by or 'unknown'}: {found.why or 'no reason given'}"
                has_left = self._is_graceful(found)
                return Moment(event="abort", replica_id=by, epoch=quorum_id, text=text, graceful=has_left)
            case Control(replica_id=who):
                by = f" by {found.by}" if found.by else ""
                return Moment(event="request", replica_id=who, text=f"{found.what} of {who} requested{by}")
            case Ticket(replica_id=who, epoch=quorum_id) if self._tickets:
                what = "wants to leave" if found.leaving else f"asks for quorum {quorum_id}"
                text = f"{who} {what}, version {found.version}"
                return Moment(event="ticket", replica_id=who, epoch=quorum_id, text=text)
        return None

    def _is_graceful(self, abort: Abort) -> bool:
        """Return whether a quorum was aborted by a member that is leaving, or after graceful exits alone."""
        job = parse(self._job, self.known)
        kinds = {
            gone.cause.kind
            for name, gone in job.departed.items()
            if job.quorum is None
            or job.quorum.names(name, gone.incarnation)
            or gone.version.epoch == abort.epoch
        }
        return kinds == {Kind.LEFT} or (abort.by in job.tickets and job.tickets[abort.by].leaving)

    def _has_left(self, name: str, member: bytes | None) -> bool:
        """Return whether etcd records a graceful exit of the start that the key `member` has described."""
        record = decode(member or b"", Record)
        gone = decode(self.known.get(f"{self._prefix}departed/{name}", b""), Departed)
        if isinstance(record, str) or isinstance(gone, str):
            return False
        return gone.cause.kind is Kind.LEFT and gone.proves(record.incarnation)

    def _quorum(self, quorum: Quorum) -> Moment | None:
        if quorum == self._last:  # The `epoch` key and its copy under `timeline` are the same event.
            return None
        self._last = quorum
        names = [entry.replica_id for entry in quorum.members]
        self.spans.append(_span(quorum.id, quorum.time, names, quorum.reason))
        text = _describe(quorum.id, names, quorum.reason)
        if quorum.members:
            highest = quorum.newest()
            behind = [entry.replica_id for entry in quorum.members if entry.version != highest]
            if not quorum.after:  # Otherwise the version is outdated, because the members kept training.
                text += f", version {highest}"
            text += f", {_some(behind)} must heal" if behind else ""
        same = _quorum_id(quorum.id, (entry.incarnation for entry in quorum.members))
        return Moment(event="epoch", text=text, epoch=quorum.id, time=quorum.time or None, id=same)


def _some(names: Iterable[str]) -> str:
    shown = sorted(names)
    return ", ".join(shown[:6]) + (f" and {len(shown) - 6} more" if len(shown) > 6 else "")
