"""Turn listings and changes of a job's etcd keys into human-readable events (`Moment` objects).

This module does no I/O. If the etcd watch has missed changes, the caller reads all keys again. The module
then compares them with its cache, and reports the differences.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

import msgspec

from ftkit.core.model import Abort, Control, Departed, Quorum, Record, Ticket
from ftkit.dashboard.job import decode
from ftkit.dashboard.text import clip, count
from ftkit.etcd.keys import KINDS, JobKeys

NUM_SPANS = 60
NUM_NAMES = 40
"""The maximum number of member names stored per quorum for the membership chart."""


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """One event in the life of a job."""

    event: str
    """The kind of event.

    It is `epoch` (a new quorum), `joined`, `vanished`, `departed`, `abort`, `ticket` (a join request),
    `request` or `acknowledged`.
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

    def stamped(self, now: float) -> Moment:
        """Return the event with a missing time set to `now`.

        An event that happened before ftkit began to watch etcd is returned unchanged.
        """
        return msgspec.structs.replace(self, time=now) if self.time is None and not self.earlier else self


class Span(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one past or current quorum, for the dashboard's membership chart.

    It says when and why the quorum was formed, and which replica groups were in it.
    """

    epoch: int
    time: float
    num_members: int
    members: tuple[str, ...]
    reason: str


class Timeline:
    """A cache of a job's etcd keys that turns changes to those keys into events."""

    def __init__(self, job: str, *, tickets: bool = False) -> None:
        self.known: dict[str, bytes] = {}
        self.complete = False
        """Whether all of the job's keys have been read at least once."""
        self.spans: deque[Span] = deque(maxlen=NUM_SPANS)
        self._prefix = JobKeys(job).prefix
        self._tickets = tickets
        self._last: Quorum | None = None

    def listed(self, keys: Mapping[str, bytes], *, num_history: int = 10) -> list[Moment]:
        """Compare a full listing of the job's etcd keys with the cache, and return the changes as events.

        On the first call, nothing is cached yet. The events then describe the recent quorums and the running
        replica groups.
        """
        first, self.complete = not self.complete, True
        if first:
            history = sorted(key for key in keys if key.startswith(f"{self._prefix}timeline/"))
            self.known.update((key, keys[key]) for key in history[: max(0, len(history) - num_history)])
        moments: list[Moment] = []
        for key in sorted(set(self.known) - set(keys), key=self._order):
            moments += self.changed(key, None)
        for key in sorted(keys, key=self._order):
            if self.known.get(key) != keys[key]:
                moments += self.changed(key, keys[key])
        if first:  # Live groups are current information. All other events predate the watch.
            return [m if m.event == "joined" else msgspec.structs.replace(m, earlier=True) for m in moments]
        return moments

    def changed(self, key: str, value: bytes | None) -> list[Moment]:
        """Apply one key change and return its events. A value of None means that the key was deleted."""
        before = self.known.pop(key, None)
        if value is not None:
            self.known[key] = value
        section, _, name = key.removeprefix(self._prefix).partition("/")
        kind = KINDS.get("epoch" if section in ("timeline", "membership") else section, dict)
        moment = self._moment(section, name, before, None if value is None else decode(value, kind))
        return [] if moment is None else [moment]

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
                return Moment(event="vanished", replica_id=name, text=f"{name} is no longer live")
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
                where = f" on {found.host}" if found.host else ""
                text = f"{who} exited{where}: {found.how or 'unknown'}, version {found.version}"
                return Moment(event="departed", replica_id=who, text=text)
            case Abort(epoch=quorum_id, by=by):
                text = f"quorum {quorum_id} aborted by {by or 'unknown'}: {found.why or 'no reason given'}"
                return Moment(event="abort", replica_id=by, epoch=quorum_id, text=text)
            case Control(replica_id=who):
                by = f" by {found.by}" if found.by else ""
                return Moment(event="request", replica_id=who, text=f"{found.what} of {who} requested{by}")
            case Ticket(replica_id=who, epoch=quorum_id) if self._tickets:
                what = "wants to leave" if found.leaving else f"asks for quorum {quorum_id}"
                text = f"{who} {what}, version {found.version}"
                return Moment(event="ticket", replica_id=who, epoch=quorum_id, text=text)
        return None

    def _quorum(self, quorum: Quorum) -> Moment | None:
        if quorum == self._last:  # The `epoch` key and its copy under `timeline` are the same event.
            return None
        self._last = quorum
        names = [entry.replica_id for entry in quorum.members]
        self.spans.append(
            Span(
                epoch=quorum.id,
                time=quorum.time,
                num_members=len(names),
                members=tuple(map(clip, names[:NUM_NAMES])),
                reason=clip(quorum.reason),
            )
        )
        text = f"quorum {quorum.id}: {count(len(names), 'replica group')} ({_some(names)})"
        text += f", {quorum.reason}" if quorum.reason else ""
        if quorum.members:
            highest = quorum.newest()
            behind = [entry.replica_id for entry in quorum.members if entry.version != highest]
            if not quorum.after:  # Otherwise the version is outdated, because the members kept training.
                text += f", version {highest}"
            text += f", {_some(behind)} must heal" if behind else ""
        return Moment(event="epoch", text=text, epoch=quorum.id, time=quorum.time or None)


def _some(names: Iterable[str]) -> str:
    shown = sorted(names)
    return ", ".join(shown[:6]) + (f" and {len(shown) - 6} more" if len(shown) > 6 else "")
