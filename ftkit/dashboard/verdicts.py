"""Merge the verdicts that a group's nodes have written about its failed starts. This module does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from ftkit.core.exits import Failure, Kind
from ftkit.migrations import failure_of
from ftkit.telemetry.event_log import Event


def agreed_verdicts(events: Sequence[Event]) -> dict[tuple[str, str], Event]:
    """Return one verdict for each replica and incarnation that has any."""
    copies = defaultdict[tuple[str, str], list[Event]](list)
    for event in events:
        if event.kind == "verdict":
            copies[event.replica, event.incarnation].append(event)
    return {who: _agreed(own) for who, own in copies.items()}


def _agreed(copies: list[Event]) -> Event:
    """Return the first verdict of the majority. A node that was cut off believes that it lost the others."""
    ((kind, _),) = Counter(map(_kind, copies)).most_common(1)
    alike = [copy for copy in copies if _kind(copy) is kind]
    votes = Counter(copy.host for copy in alike if copy.host)
    accused = sorted(host for host in votes if votes[host] == max(votes.values()))
    if len(accused) > 1:
        text = f"its nodes disagree on whether {' or '.join(accused)} has failed"
        return replace(alike[0], host="", text=text, failure=Failure(kind))
    return next((copy for copy in alike if copy.host in accused), alike[0])


def _kind(verdict: Event) -> Kind:
    """Return the kind of a verdict. A host that has stood still was lost to the others."""
    kind = failure_of(verdict.failure, verdict.text).kind
    return Kind.LOST if kind is Kind.FROZEN else kind
