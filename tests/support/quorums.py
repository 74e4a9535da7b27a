"""Short ways to write the tickets, quorums and views that `decide` reads."""

from __future__ import annotations

from typing import Any

from ftkit.core.model import (
    FRESH,
    Policy,
    Quorum,
    QuorumMember,
    Record,
    Ticket,
    Version,
)
from ftkit.core.quorum import View

POLICY = Policy(join_timeout=10.0, gather_window=1.0, takeover_after=30.0)
V = Version


def record(name: str, incarnation: str = "1") -> Record:
    return Record(replica_id=name, incarnation=incarnation)


def ticket(
    name: str, quorum_id: int, version: Version = FRESH, incarnation: str = "1", **more: Any
) -> Ticket:
    return Ticket(replica_id=name, incarnation=incarnation, epoch=quorum_id, version=version, **more)


def quorum(id: int, entries: dict[str, Version], **more: Any) -> Quorum:
    return Quorum(id=id, members=tuple(QuorumMember(r, "1", v) for r, v in entries.items()), **more)


def view(live: str, tickets: list[Ticket], current: Quorum | None = None, **more: Any) -> View:
    """Build a view in which the letters of `live` hold member keys, and all tickets date from time 0."""
    table = {t.replica_id: t for t in tickets}
    more.setdefault("tickets_seen", dict.fromkeys(table, 0.0))
    return View(members={r: record(r) for r in live}, tickets=table, quorum=current, **more)
