"""A naive reference implementation of `decide`: classify every entry, then apply each rule to the classes.

It is slow, gives no reasons, and was written from the design alone. The tests compare it with the real
implementation.
"""

from __future__ import annotations

import msgspec

from ftkit.core.model import FRESH, Policy, QuorumMember, Ticket
from ftkit.core.quorum import View

Answer = tuple[str, object, object]
"""Either ("propose", id, the entries and the members that must be absent) or ("wait", until, None)."""


def box(view: View, entry: QuorumMember) -> str:
    """Classify a member of the current quorum."""
    record = view.members.get(entry.replica_id)
    departed = view.departed.get(entry.replica_id)
    if record is not None and record.incarnation == entry.incarnation:
        ticket = asks(view, entry.replica_id)
        if ticket is not None and not ticket.leaving:
            return "asks"
        if departed is not None and departed.incarnation == entry.incarnation:
            return "dead"
        return "works" if ticket is None else "leaves"
    if departed is not None and departed.incarnation == entry.incarnation:
        return "dead"
    if record is not None and entry.replica_id not in view.behind:
        return "dead"
    return "missing"


def asks(view: View, name: str) -> Ticket | None:
    """Return a live member's ticket for a future quorum."""
    now = 0 if view.quorum is None else view.quorum.id
    for other, ticket in view.tickets.items():
        for holder, record in view.members.items():
            if other == holder == name and ticket.incarnation == record.incarnation and ticket.epoch > now:
                return ticket
    return None


def twin(view: View, policy: Policy, now: float) -> Answer:
    """Apply the rules one after the other."""
    entries = [] if view.quorum is None else list(view.quorum.members)
    boxes = {s.replica_id: box(view, s) for s in entries}
    live = {
        s.replica_id
        for s in entries
        if s.replica_id in view.members and view.members[s.replica_id].incarnation == s.incarnation
    }
    tickets = {r: t for r in view.members if (t := asks(view, r)) is not None and not t.leaving}
    if not tickets:
        return "wait", None, None
    newest_then = max([s.version for s in entries], default=FRESH)
    planned = view.quorum is not None and view.quorum.after > 0
    old = [
        s.replica_id
        for s in entries
        if boxes[s.replica_id] == "asks"
        and (not planned or tickets[s.replica_id].version >= newest_then)  # otherwise it only waited to join
    ]
    outside = [
        s.replica_id
        for s in (view.quorum.deferred if view.quorum else ())
        if s.replica_id in view.members and view.members[s.replica_id].incarnation == s.incarnation
    ]
    back = [r for r in outside if r in tickets]
    top = max([tickets[r].version for r in old], default=FRESH)
    deferred = []
    if old and all(tickets[r].defers or tickets[r].version < top for r in old):
        deferred = [r for r in old + back if FRESH <= tickets[r].version < top]
    old, back = [r for r in old if r not in deferred], [r for r in back if r not in deferred]
    gone = {s[:2] for s in entries if s.replica_id not in live}
    left = {(d.replica_id, d.incarnation) for d in view.departed.values() if d.how == "left"}
    if old and (all(tickets[r].few_will_do for r in old) or (gone and gone <= left)):
        policy = msgspec.structs.replace(policy, min_replicas=1)
    first = min([view.tickets_seen.get(r, now) for r in old], default=now)

    at_work = [r for r in [*live, *outside] if asks(view, r) is None]
    ahead = [view.tickets_seen.get(r, now) for r in old if tickets[r].version.step == top.step]
    if old and at_work and now < min(ahead) + policy.join_timeout:
        return "wait", min(ahead) + policy.join_timeout, None

    new = sorted(r for r in tickets if r not in old + back + deferred)
    if len(old) >= policy.min_replicas:
        if any(tickets[r].shrink_only for r in old):
            new = []
        if view.quorum is not None and view.quorum.restored:
            same = [tickets[r].version for r in old if tickets[r].version.step > 0]
            new = [r for r in new if tickets[r].version not in same]
    queue = old + back + new
    room = policy.max_replicas if policy.max_replicas else len(queue)
    newest = max([tickets[r].version for r in queue], default=FRESH)
    if not any(tickets[r].version == newest for r in queue[:room]):
        queue = [r for r in queue if tickets[r].version == newest] + [
            r for r in queue if tickets[r].version != newest
        ]
    chosen = sorted(queue[:room])
    if len(chosen) < policy.min_replicas or newest < FRESH:
        return "wait", None, None

    absent: list[str] = []
    if not old or max(tickets[r].version for r in old) < max(s.version for s in entries):
        doubtful = [s.replica_id for s in entries if boxes[s.replica_id] in ("works", "missing", "leaves")]
        since = []
        for r in doubtful:
            if r in live:
                if not old:
                    return "wait", None, None
                if now < first + policy.busy_timeout:
                    return "wait", first + policy.busy_timeout, None
                since.append(first)
            else:
                since.append(view.gone_since.get(r, now))
        if since and now < max(since) + policy.takeover_after:
            return "wait", max(since) + policy.takeover_after, None
        absent = [r for r in doubtful if r not in view.members]
    if not old and view.finished is None and all(tickets[r].stood_still for r in chosen):
        last = max(view.tickets_seen.get(r, now) for r in chosen)
        if now < last + policy.takeover_after:
            return "wait", last + policy.takeover_after, None
    if not old and not (policy.max_replicas and len(chosen) >= policy.max_replicas):
        order = sorted(view.tickets_seen.get(r, now) for r in chosen)
        enough = order[max(policy.min_replicas, 1) - 1]
        if now < enough + policy.gather_window:
            return "wait", enough + policy.gather_window, None
    known = [0 if view.quorum is None else view.quorum.id]
    for ticket in tickets.values():
        known += [ticket.version.epoch, ticket.epoch - 1]
    proposed = tuple(QuorumMember(r, tickets[r].incarnation, tickets[r].version) for r in chosen)
    return "propose", max(known) + 1, (proposed, tuple(absent))
