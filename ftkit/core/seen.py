"""Remember what the watches have shown, since when, and what has been asked for.

Pure: the machine's memory, without its decisions.
"""

from __future__ import annotations

import itertools
from typing import cast

from msgspec import field

from ftkit.core import events as ev
from ftkit.core.model import Abort, Control, Quorum, Record, Seat, Ticket
from ftkit.core.quorum import View, is_live, standing_ticket

RETRY_S = 0.5
"""An effect that no event has confirmed is repeated after this time, and again after twice as much each."""

MOST_RETRY_S = 2.0

RECORD_GRACE_S = 1.0
"""How long a new quorum's members may be unknown here (their keys' watch lags) before it is declined."""

ENTER_S = 0.05
"""While a quorum is this new, those who could enter the one before it may be doing so."""


class Seen(View):
    """The job's keys as the watches have shown them, and since when."""

    control: dict[str, Control] = field(default_factory=dict)
    quorum_revision: int = 0
    finished_revision: int = 0
    quorum_since: float = 0.0
    """When the quorum was seen first."""
    abort: Abort | None = None
    listed: set[str] = field(default_factory=set)
    _highest: int = 0
    _revisions: dict[str, int] = field(default_factory=dict)
    """Of each member key, when it was last written."""
    _last: dict[str, str] = field(default_factory=dict)
    """Of each member that was ever seen, the last incarnation; of a live one, its own."""
    _past: set[tuple[str, str]] = field(default_factory=set)
    """Incarnations that another one has followed."""
    _seats: dict[str, Seat] = field(default_factory=dict)
    """Of the current quorum, by replica id."""

    def absorb(self, event: ev.Listed | ev.Changed, now: float) -> None:
        """Take a listing or a change over; a change of one member costs the same in a job of any size."""
        if isinstance(event, ev.Changed):
            self._absorb_change(event)
        else:
            self.listed.add(event.section)
            if event.section == "members":
                self.gone_since.clear()  # who is gone now may have been here meanwhile
            if event.section != "epoch" and isinstance(table := getattr(self, event.section), dict):
                table.clear()
            for change in event.found or (ev.Changed(event.section, "", None),):
                self._absorb_change(change)
        if event.section == "epoch":
            self.quorum_since = now
        if isinstance(event, ev.Listed) or event.section == "epoch":
            self._look_at_all(now)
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
            self.gone_since.clear()  # it counts from the quorum's own beginning, at the earliest
        number = 0 if quorum is None else quorum.id
        if number != self._highest:
            self.emptied, self._highest = number < self._highest, max(number, self._highest)
        self.quorum = quorum
        self.quorum_revision = 0 if quorum is None else revision
        self._seats = {} if quorum is None else {s.replica_id: s for s in quorum.seats}

    def _note(self, name: str, revision: int) -> None:
        self._revisions[name] = revision
        incarnation = self.members[name].incarnation
        last = self._last.get(name, incarnation)
        if last != incarnation:
            self._past.add((name, last))
        self._past.discard((name, incarnation))
        self._last[name] = incarnation

    def _look_at_all(self, now: float) -> None:
        last = self._last
        missing = sorted(self._seats.keys() - self.members.keys())
        replaced = [name for name, seat in self._seats.items() if last.get(name) != seat.incarnation]
        noted = (self.tickets, self.gone_since, self.tickets_seen, self.behind)
        for name in dict.fromkeys(itertools.chain(missing, replaced, *noted)):
            self._look_at(name, now)

    def _look_at(self, name: str, now: float) -> None:
        """Note since when a ticket stands and a seat of the quorum is empty."""
        _date(self.tickets_seen, name, standing_ticket(self, name) is not None, now)
        seat = self._seats.get(name)
        empty = seat is not None and not is_live(self, seat)
        _date(self.gone_since, name, empty, now)
        (self.behind.add if empty and self._is_behind(name) else self.behind.discard)(name)

    def _is_behind(self, name: str) -> bool:
        """Say whether the member key shows another incarnation than the quorum, which may be older.

        The watches lag independently: the quorum may name an incarnation of which we have yet to hear.
        """
        return (
            name in self.members
            and (name, self._seats[name].incarnation) not in self._past
            and self._revisions.get(name, 0) <= self.quorum_revision
        )

    def is_complete(self) -> bool:
        """Say whether the current quorum and its members have been seen."""
        return {"epoch", "members"} <= self.listed

    def note_own(self, ticket: Ticket, now: float) -> None:
        """Count this member's own ticket before etcd has it: who alone holds the newest state must not be
        given up by its own proposal, because each write of the ticket was lost.
        """
        if self.tickets.get(ticket.replica_id) != ticket:
            self.tickets[ticket.replica_id] = ticket
            self._look_at(ticket.replica_id, now)

    def forget_tickets(self) -> None:
        """The tickets are no longer watched."""
        self.listed.discard("tickets")
        self.tickets.clear()
        self.tickets_seen.clear()

    def restart_clocks(self, now: float) -> None:
        """What was seen may have been otherwise in between: all waiting begins anew."""
        self.tickets_seen.clear()
        self.gone_since.clear()
        self._look_at_all(now)

    def seat(self, replica_id: str) -> Seat | None:
        """Return a member's seat in the current quorum."""
        return self._seats.get(replica_id)

    def is_current(self, quorum: Quorum) -> bool:
        """Say whether the quorum, or one with the same members, is the current one."""
        return quorum is self.quorum or (self.quorum is not None and quorum.seats == self.quorum.seats)

    def records(self, quorum: Quorum) -> dict[str, Record]:
        """Return the records of a quorum's members, all of whom are live."""
        members = self.members
        if len(members) == len(quorum.seats):
            return dict(members)
        return {seat.replica_id: members[seat.replica_id] for seat in quorum.seats}

    def earlier(self, name: str, incarnation: str) -> str:
        """Return the incarnation in the quorum that had a name before this one, if this one holds it."""
        own, seat = self.members.get(name), self._seats.get(name)
        holds = own is not None and own.incarnation == incarnation
        return seat.incarnation if holds and seat is not None and seat.incarnation != incarnation else ""

    def in_doubt(self, quorum: Quorum) -> list[Seat]:
        """Return the seats of a quorum that may be empty, or whose members may be proven dead; in order.

        For the current quorum they are few; of another, all are.
        """
        if not self.is_current(quorum):
            return list(quorum.seats)
        proven = self.departed.keys() & self._seats.keys()
        return [self._seats[name] for name in sorted({*self.gone_since, *proven})]


def _date(times: dict[str, float], name: str, holds: bool, now: float) -> None:
    """Note since when something holds, or that it does not."""
    if holds:
        times.setdefault(name, now)
    else:
        times.pop(name, None)


class Repeater:
    """Emit an effect when it is new, and again for as long as it is still wanted.

    After RETRY_S first, then less and less often: what is late because etcd has too much to do must not
    give it more.
    """

    def __init__(self) -> None:
        """Start with nothing emitted."""
        self._last: dict[str, tuple[object, float, float]] = {}
        """Of each slot what was emitted, when, and after which time it may be again."""

    def due(self, slot: str, effect: object, now: float, *, once: bool = False) -> bool:
        """Say whether `effect` is to be emitted now; with `once`, only if it is new."""
        rest = RETRY_S
        last = self._last.get(slot)
        if last is not None and last[0] == effect:
            if once or now < last[1] + last[2]:
                return False
            rest = min(2 * last[2], MOST_RETRY_S)
        self._last[slot] = (effect, now, rest)
        return True

    def clear(self, slot: str) -> None:
        """Forget what was emitted, so that the next one goes out at once."""
        self._last.pop(slot, None)
