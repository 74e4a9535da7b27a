"""Cache the job's etcd keys for a replica group's state machine, and schedule retries of its etcd writes.

`Seen` holds the keys that etcd watches have reported, with timestamps. `Repeater` remembers which actions the
state machine has already requested. The module does no I/O and makes no protocol decisions.
"""

from __future__ import annotations

import itertools
from typing import cast

from msgspec import field

from ftkit.core import events as ev
from ftkit.core.model import Abort, Control, Quorum, QuorumMember, Record, Ticket
from ftkit.core.quorum import View, is_live, pending_ticket

RETRY_S = 0.5
"""The seconds until an unconfirmed etcd write is first retried. The delay doubles with each retry."""

MOST_RETRY_S = 2.0

RECORD_GRACE_S = 1.0
"""The seconds to wait for the etcd keys of a new quorum's members before declining that quorum.

The keys may arrive later than the quorum, because etcd watches can lag.
"""

ENTER_S = 0.05
"""How many seconds a joining replica keeps waiting in a quorum that a newer quorum has replaced.

Its peers may be entering the older quorum at that very moment, and the wait gives them time to arrive.
"""


class Seen(View):
    """A local copy of the job's etcd keys, kept up to date by etcd watches.

    The copy also records when each change was first noticed. Timeouts are measured from those times.
    """

    trusts_recent_keys: bool = True
    control: dict[str, Control] = field(default_factory=dict)
    quorum_revision: int = 0
    finished_revision: int = 0
    quorum_since: float = 0.0
    """The time at which the quorum was first seen."""
    abort: Abort | None = None
    listed: set[str] = field(default_factory=set)
    _highest: int = 0
    _revisions: dict[str, int] = field(default_factory=dict)
    """For each replica, the etcd revision at which its key was last modified."""
    _last: dict[str, str] = field(default_factory=dict)
    """The last known incarnation of each member. An incarnation identifies one start of a replica."""
    _past: set[tuple[str, str]] = field(default_factory=set)
    """The replica processes that are known to have exited, as (replica id, incarnation) pairs.

    An incarnation is an id that changes with each restart. When a replica appears in etcd with a new
    incarnation, its previous incarnation is added here.
    """
    _entries: dict[str, QuorumMember] = field(default_factory=dict)
    """The members' entries in the current quorum, by replica id."""
    _other: tuple[Quorum, dict[str, QuorumMember], list[str]] | None = None
    """The last other quorum that `in_doubt` has examined, its entries, and those that are not tracked."""
    _salvaging: set[str] = field(default_factory=set)
    """The replicas that have asked for a new quorum in the middle of a step.

    A peer has failed, and these replicas want to finish the step in the new quorum. Their training scripts
    may still be computing.
    """

    def absorb(self, event: ev.Listed | ev.Changed, now: float) -> None:
        """Update the cache from a full listing of etcd keys, or from a change to one key.

        The cost of a change to one member's key does not depend on the number of members.
        """
        entries = self._entries
        gone = list(self.gone_since) if event.section == "epoch" else []
        if isinstance(event, ev.Changed):
            if event.section == "members" and (event.value is None or event.name not in self.members):
                _date(self.arrived_at, event.name, event.value is not None, now)
            self._absorb_change(event)
        else:
            self.listed.add(event.section)
            if event.section == "members":
                self.gone_since.clear()  # a missing member may have been back between the two listings
                self.arrived_at.clear()
            if event.section != "epoch" and isinstance(table := getattr(self, event.section), dict):
                table.clear()
            for change in event.found or (ev.Changed(event.section, "", None),):
                self._absorb_change(change)
        if event.section == "epoch":
            self.quorum_since = now
        if isinstance(event, ev.Listed):
            self._look_at_all(now)
        elif event.section == "epoch":  # a member that stays and was live is still live
            self._look_at_all(now, [*gone, *_not_among(self._entries, entries)])
        else:
            self._look_at(event.name, now)

    def _absorb_change(self, change: ev.Changed) -> None:
        if change.section == "epoch":
            self._set_quorum(cast("Quorum | None", change.value), change.revision)
        elif change.section in ("abort", "finished"):
            setattr(self, change.section, change.value)
            if change.section == "finished":
                self.finished_revision = 0 if change.value is None else change.revision
        elif change.value is None:
            getattr(self, change.section).pop(change.name, None)
        else:
            getattr(self, change.section)[change.name] = change.value
            if change.section == "members":
                self._note(change.name, change.revision)

    def _set_quorum(self, quorum: Quorum | None, revision: int) -> None:
        if self.quorum is None or quorum is None or quorum.id != self.quorum.id:
            self.gone_since.clear()  # an absence counts from the start of the quorum at the earliest
            self.refusing = frozenset()
        number = 0 if quorum is None else quorum.id
        if number != self._highest:
            self.emptied, self._highest = number < self._highest, max(number, self._highest)
        self.quorum = quorum
        self._other = None
        self.quorum_revision = 0 if quorum is None else revision
        self._entries = {} if quorum is None else {s.replica_id: s for s in quorum.members}

    def _note(self, name: str, revision: int) -> None:
        self._revisions[name] = revision
        incarnation = self.members[name].incarnation
        last = self._last.get(name, incarnation)
        if last != incarnation:
            self._past.add((name, last))
        self._past.discard((name, incarnation))
        self._last[name] = incarnation

    def _look_at_all(self, now: float, entries: list[str] | None = None) -> None:
        """Update all timers. `entries` names the only members of the quorum that may be missing."""
        if entries is None:
            entries = [name for name, entry in self._entries.items() if not is_live(self, entry)]
        noted = (self.tickets, self.gone_since, self.tickets_seen, self.behind)
        for name in dict.fromkeys(itertools.chain(entries, *noted)):
            self._look_at(name, now)

    def _look_at(self, name: str, now: float) -> None:
        """Update the two timers of the replica `name`.

        One timer measures how long the replica has been asking for a new quorum. The other measures how long
        the replica has been missing from etcd.
        """
        ticket = pending_ticket(self, name)
        if ticket is not None and ticket.salvages:
            self._salvaging.add(name)
        elif name in self._salvaging:  # its script begins to wait only now
            self._salvaging.discard(name)
            self.tickets_seen.pop(name, None)
        _date(self.tickets_seen, name, ticket is not None, now)
        entry = self._entries.get(name)
        empty = entry is not None and not is_live(self, entry)
        _date(self.gone_since, name, empty, now)
        (self.behind.add if empty and self._is_behind(name) else self.behind.discard)(name)

    def _is_behind(self, name: str) -> bool:
        """Return whether the cached etcd key of the replica `name` may be from before its last restart.

        Quorums and replica keys arrive through separate etcd watches. A quorum that lists the restarted
        replica can therefore arrive before the replica's new key.
        """
        return (
            name in self.members
            and (name, self._entries[name].incarnation) not in self._past
            and self._revisions.get(name, 0) <= self.quorum_revision
        )

    def is_complete(self) -> bool:
        """Return whether both the current quorum and the list of members have been read from etcd."""
        return {"epoch", "members"} <= self.listed

    def note_own(self, ticket: Ticket, now: float) -> None:
        """Add this replica's own request for a quorum to the cache, without waiting for etcd to store it.

        The write to etcd can fail. If the request were missing from the cache, this replica could propose a
        quorum that excludes itself. That would lose the newest state if no other replica had it.
        """
        if self.tickets.get(ticket.replica_id) != ticket:
            self.tickets[ticket.replica_id] = ticket
            self._look_at(ticket.replica_id, now)

    def forget_tickets(self) -> None:
        """Drop the cached quorum requests (tickets), because their etcd keys are no longer watched."""
        self.listed.discard("tickets")
        self.tickets.clear()
        self.tickets_seen.clear()

    def restart_clocks(self, now: float) -> None:
        """Restart the timers that measure how long replicas have been waiting or missing.

        This is needed after etcd was unreachable. The keys may have changed unnoticed during that time.
        """
        self.tickets_seen.clear()
        self.gone_since.clear()
        self.trusts_recent_keys = False
        self._look_at_all(now)

    def entry(self, replica_id: str) -> QuorumMember | None:
        """Return a member's entry in the current quorum."""
        return self._entries.get(replica_id)

    def is_current(self, quorum: Quorum) -> bool:
        """Return whether `quorum` is the current quorum, or has exactly the same member list."""
        return quorum is self.quorum or (self.quorum is not None and quorum.members == self.quorum.members)

    def records(self, quorum: Quorum) -> dict[str, Record]:
        """Return the etcd entries of a quorum's members, by replica id. All members must be alive."""
        members = self.members
        if len(members) == len(quorum.members):
            return dict(members)
        return {entry.replica_id: members[entry.replica_id] for entry in quorum.members}

    def earlier(self, name: str, incarnation: str) -> str:
        """Return a restarted replica's previous incarnation if the quorum still lists it, and otherwise "".

        An incarnation is an id that changes with each restart. The argument `incarnation` is the replica's
        new id. The result is also "" if the replica's etcd key does not show the new id.
        """
        own = self.members.get(name)
        entry = self._entries.get(name)
        holds = own is not None and own.incarnation == incarnation
        return entry.incarnation if holds and entry is not None and entry.incarnation != incarnation else ""

    def in_doubt(self, quorum: Quorum) -> list[QuorumMember]:
        """Return the members of `quorum` that may be missing or dead, in rank order.

        The caller checks only these members, and so saves time in a large job. The cache tracks missing
        members only for the current quorum. Of any other quorum, the members that the current one lacks are
        returned too.
        """
        entries = self._entries
        untracked = list[str]()
        if not self.is_current(quorum):
            if self._other is None or self._other[0] is not quorum:
                entries = {s.replica_id: s for s in quorum.members}
                self._other = quorum, entries, _not_among(entries, self._entries)
            _, entries, untracked = self._other
        proven = self.departed.keys() & entries.keys()
        return [entries[name] for name in sorted({*self.gone_since, *proven, *untracked}) if name in entries]


def _not_among(entries: dict[str, QuorumMember], others: dict[str, QuorumMember]) -> list[str]:
    """Return the replicas in `entries` that `others` lacks, or lists with another incarnation."""
    return [name for name, entry in entries.items() if others.get(name, (None, None))[1] != entry[1]]


def _date(times: dict[str, float], name: str, holds: bool, now: float) -> None:
    """Start or clear the timer `times[name]`.

    If `holds` is true, the timer starts at `now`. A timer that is already running keeps its start time. If
    `holds` is false, the timer is removed.
    """
    if holds:
        times.setdefault(name, now)
    else:
        times.pop(name, None)


class Repeater:
    """A retry schedule for the actions (effects), such as etcd writes, that the state machine requests.

    A new action is due immediately. If the same action is still needed after `RETRY_S` seconds, it is due
    again. Later retries back off, so that they do not add load to an overloaded etcd.
    """

    def __init__(self) -> None:
        """Start with an empty history of requested actions."""
        self._last: dict[str, tuple[object, float, float]] = {}
        """For each kind of action: the last action, the time of its request, and the delay until a retry."""

    def due(self, slot: str, effect: object, now: float, *, once: bool = False) -> bool:
        """Return whether the action `effect` is new or due for a retry. With `once`, it is never retried."""
        rest = RETRY_S
        last = self._last.get(slot)
        if last is not None and last[0] == effect:
            if once or now < last[1] + last[2]:
                return False
            rest = min(2 * last[2], MOST_RETRY_S)
        self._last[slot] = (effect, now, rest)
        return True

    def clear(self, slot: str) -> None:
        """Forget the last action of the kind `slot`, so that the next action of that kind is due at once."""
        self._last.pop(slot, None)
