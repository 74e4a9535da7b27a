"""Decide whether the members that hold a ticket may form the next quorum.

Pure: no clock, no I/O, no threads. The caller says what it saw, since when, and what time it is. A
"no" carries its reason, and the time at which time alone may turn it into a "yes".
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Collection, Iterable, Mapping

import msgspec

from ftkit.core.model import BROKEN, FRESH, Departed, Finished, Policy, Quorum, Record, Seat, Ticket

NUM_PROPOSERS = 3

MAX_ABSENT = 100
"""How many members' absence one transaction checks; etcd allows 128 comparisons by default."""


class View(msgspec.Struct, kw_only=True):
    """What a keeper has seen of its job's keys. `Seen` keeps one up to date; the rules only read it."""

    members: dict[str, Record] = {}
    tickets: dict[str, Ticket] = {}
    departed: dict[str, Departed] = {}
    quorum: Quorum | None = None
    finished: Finished | None = None
    tickets_seen: dict[str, float] = {}
    """Since when each ticket has been standing, by the caller's own clock."""
    gone_since: dict[str, float] = {}
    """Since when each member of `quorum` that is not live has been missing, by the caller's own clock."""
    behind: set[str] = set()
    """Members of whom `members` may show an incarnation that is older than the one `quorum` names."""
    emptied: bool = False
    """Etcd has lost the newest quorum that was seen, and perhaps later ones (I9)."""


class Propose(msgspec.Struct, frozen=True, kw_only=True):
    """The next quorum may be formed, of these seats."""

    id: int
    seats: tuple[Seat, ...]
    reason: str
    after: int = 0
    """See `Quorum.after`."""
    absent: tuple[str, ...] = ()
    """Members who are given up for having been gone too long: it only holds while they are."""


class Wait(msgspec.Struct, frozen=True, kw_only=True):
    """No quorum may be formed yet; `until` is when to look again even if nothing changes."""

    reason: str
    until: float | None = None


def quorum_id(view: View) -> int:
    """Return the id of the current quorum, 0 when there is none."""
    return 0 if view.quorum is None else view.quorum.id


def is_live(view: View, seat: Seat) -> bool:
    """Say whether this very incarnation holds its member key."""
    record = view.members.get(seat.replica_id)
    return record is not None and record.incarnation == seat.incarnation


def standing_ticket(view: View, replica_id: str) -> Ticket | None:
    """Return a live member's ticket for a quorum after the current one, if it holds one."""
    ticket, record = view.tickets.get(replica_id), view.members.get(replica_id)
    if ticket is None or record is None or ticket.incarnation != record.incarnation:
        return None
    return ticket if ticket.epoch > quorum_id(view) else None


def obituary(view: View, seat: Seat) -> str | None:
    """Say how a member of the current quorum is known to have ended, or None when it is not proven."""
    departed = view.departed.get(seat.replica_id)
    if departed is not None and departed.proves(seat.incarnation):
        return departed.how or "ended"
    record = view.members.get(seat.replica_id)
    if record is not None and record.incarnation != seat.incarnation and seat.replica_id not in view.behind:
        return "was started again"
    return None


def proposers(view: View, at_work: Quorum | None = None) -> tuple[str, ...]:
    """Name the members that may propose the next quorum, in the order in which they try.

    `at_work`: the quorum whose members train; of those who wait to join them, none decides for them.
    """
    quorum = at_work or view.quorum
    seats = () if quorum is None else quorum.seats
    alive = (s.replica_id for s in seats if is_live(view, s))
    first = tuple(itertools.islice(alive, NUM_PROPOSERS))
    return first or tuple(heapq.nsmallest(NUM_PROPOSERS, view.members))


def decide(view: View, policy: Policy, now: float) -> Propose | Wait:
    """Apply the six rules of quorum formation to what was seen.

    1 candidates hold a ticket, and can reach each other; 2 live members are waited for; 3 `min_replicas`;
    4 intersection with the current quorum; 5 `shrink_only`; 6 the new id is above each one that a candidate
    has been in.
    """
    tickets = {r: t for r in view.tickets if (t := standing_ticket(view, r)) is not None}
    candidates = {r: t for r, t in tickets.items() if not t.leaving}
    seats = () if view.quorum is None else view.quorum.seats
    staying = [
        s.replica_id for s in seats if is_live(view, s) and s.replica_id not in tickets.keys() - candidates
    ]
    newest = BROKEN if view.quorum is None or not view.quorum.after else view.quorum.newest()
    # Who only waited to join those at work in `after` has never been in the quorum.
    old = [r for r in staying if r in candidates and candidates[r].version >= newest]
    if not candidates:
        return Wait(reason="no member asks for a new quorum")
    # Where others have left in order, training may be over: who is slower begins a step that it never makes.
    has_ended = {obituary(view, s) for s in seats if not is_live(view, s)} == {"left"}
    if old and (has_ended or all(candidates[r].few_will_do for r in old)):
        policy = msgspec.structs.replace(policy, min_replicas=1)  # they commit nothing there

    begun = min((view.tickets_seen.get(r, now) for r in old), default=now)
    missing = [r for r in staying if r not in candidates]  # rule 2
    if missing and old and now < begun + policy.join_timeout:
        waited = f"{now - begun:.1f} s of {policy.join_timeout:g} s"
        return Wait(
            reason=f"waiting for {_names(missing)} of quorum {quorum_id(view)} to stop, {waited}",
            until=begun + policy.join_timeout,
        )

    chosen = _admit(view, candidates, old, policy)  # rule 5
    chosen = _within_reach(candidates, chosen, old, policy)
    if len(chosen) < policy.min_replicas:  # rule 3
        return Wait(reason=f"{len(chosen)} of at least {policy.min_replicas} replica groups are ready")
    best = max(candidates[r].version for r in chosen)
    if best < FRESH:
        return Wait(reason="no live member has a whole state; one that has must join")

    given_up = []
    newest = max((candidates[r].version for r in old), default=BROKEN)
    if not old or (view.quorum is not None and newest < view.quorum.newest()):  # rule 4
        asking = {(r, ticket.incarnation) for r, ticket in candidates.items()}
        given_up = [s for s in seats if s[:2] not in asking and obituary(view, s) is None]
        wait = _wait_to_replace(view, given_up, policy, now, begun if old else None)
        if wait is not None:
            return wait
    reason = describe({s.replica_id for s in seats}, set(chosen), joined=set(chosen) - set(old))
    if not old:
        wait = _wait_to_lead(view, candidates, chosen, policy, now)
        is_first = all(candidates[r].trains_since is None for r in chosen)
        if is_first and len(chosen) < policy.expected_replicas:
            wait = wait or _wait_for_expected(view, chosen, policy, now)
            reason += f"; only {len(chosen)} of {policy.expected_replicas} expected replica groups were ready"
        wait = wait or _wait_to_gather(view, chosen, policy, now)
        if wait is not None:
            return wait
    return Propose(
        id=next_id(view, candidates.values()),
        seats=tuple(Seat(r, candidates[r].incarnation, candidates[r].version) for r in chosen),
        reason=reason,
        absent=tuple(s.replica_id for s in given_up if s.replica_id not in view.members)[:MAX_ABSENT],
    )


def _admit(view: View, candidates: Mapping[str, Ticket], old: list[str], policy: Policy) -> list[str]:
    """Choose the members of the next quorum: those of the current one first, spares are left out."""
    # Who wants no newcomers has a step to salvage; with too few members left there is nothing to salvage.
    shrink = len(old) >= policy.min_replicas and any(candidates[r].shrink_only for r in old)
    newcomers = [] if shrink else sorted(set(candidates) - set(old))
    if view.quorum is not None and view.quorum.restored and len(old) >= policy.min_replicas:
        # I8: in a wiped etcd an unrelated job may have counted up to the same version as ours.
        ours = {candidates[r].version for r in old if candidates[r].version.step > 0}
        newcomers = [r for r in newcomers if candidates[r].version not in ours]
    order = [*old, *newcomers]
    limit = policy.max_replicas or len(order)
    best = max((candidates[r].version for r in order), default=FRESH)
    if limit < len(order) and all(candidates[r].version < best for r in order[:limit]):
        # Somebody must bring the newest state.
        order.sort(key=lambda r: candidates[r].version < best)
    return sorted(order[:limit])


def _within_reach(
    candidates: Mapping[str, Ticket], chosen: list[str], old: list[str], policy: Policy
) -> list[str]:
    """Leave out as few members as may be, so that all others can reach each other (I6).

    Nobody is left out who alone has the newest state, nor when too few would remain: then there is nothing
    to gain, and all meet again.
    """
    apart: dict[str, set[str]] = {r: set() for r in chosen}
    for r in chosen:
        for other in candidates[r].unreached:
            if other in apart and other != r:
                apart[r].add(other)
                apart[other].add(r)
    if not any(apart.values()):
        return chosen
    best = max(candidates[r].version for r in chosen)
    members = set(old)
    for newest_first in (False, True):
        order = sorted(
            chosen,
            key=lambda r: (
                newest_first and candidates[r].version < best,
                len(apart[r]),
                r not in members,
                candidates[r].version < best,
                r,
            ),
        )
        kept: set[str] = set()
        for r in order:
            if not apart[r] & kept:
                kept.add(r)
        whole = any(candidates[r].version == best for r in kept)
        if whole and len(kept) >= policy.min_replicas and (kept & members or not members):
            return sorted(kept)
    return chosen


def _wait_to_replace(
    view: View, unproven: list[Seat], policy: Policy, now: float, begun: float | None
) -> Wait | None:
    """Rule 4: may these members of the current quorum be replaced, who are not known to be dead?

    They may still be at work in it (I3). Or, when some of its members are candidates since `begun`, but
    none with a state as new as the one that the quorum began with, they alone have the state that it has
    led to (I1); a newcomer may have the one that it began with, but not what was committed since.
    """
    alive = [s.replica_id for s in unproven if is_live(view, s)]
    if alive and begun is None:
        return Wait(
            reason=f"quorum {quorum_id(view)} is held by {_names(alive)}, who did not ask for a new one"
        )
    since = max((_missing_since(view, s, begun, now) for s in unproven), default=None)
    if since is None or now >= since + policy.takeover_after:
        return None
    until = since + policy.takeover_after
    names, quorum = _names([s.replica_id for s in unproven]), f"quorum {quorum_id(view)}"
    why = f"{names} of {quorum} disappeared without proof of death"
    if begun is not None:
        why = f"only {names} had the state of {quorum}"
    return Wait(reason=f"{why}; taking over when {policy.takeover_after:g} s have passed", until=until)


def _missing_since(view: View, seat: Seat, begun: float | None, now: float) -> float:
    if begun is not None and is_live(view, seat):
        return begun
    return view.gone_since.get(seat.replica_id, now)


def _wait_to_lead(
    view: View, candidates: Mapping[str, Ticket], chosen: list[str], policy: Policy, now: float
) -> Wait | None:
    """Let those who went on without these candidates come back, perhaps from a checkpoint, and lead (I9).

    Once training has finished they do not: who missed its end goes on to that of its script alone.
    """
    until = max(view.tickets_seen.get(r, now) for r in chosen) + policy.takeover_after
    if now >= until or view.finished is not None or not all(candidates[r].stood_still for r in chosen):
        return None
    who = f"{_names(chosen)} stood still while others may have gone on"
    return Wait(reason=f"{who}; waiting {until - now:.1f} s for them to come back", until=until)


def _wait_for_expected(view: View, chosen: list[str], policy: Policy, now: float) -> Wait | None:
    """Delay the first quorum of a run for the missing replicas, but at most for `start_timeout` (I12).

    A replica that trained alone would hold the only copy of the state, and would make steps with a smaller
    batch than the job was planned for.
    """
    until = min(view.tickets_seen.get(r, now) for r in chosen) + policy.start_timeout
    if now >= until:
        return None
    ready = f"{len(chosen)} of {policy.expected_replicas} expected replica groups are ready"
    return Wait(reason=f"{ready}; waiting up to {policy.start_timeout:g} s for the others", until=until)


def _wait_to_gather(view: View, chosen: list[str], policy: Policy, now: float) -> Wait | None:
    """Give replica groups that start together the time to be in the first quorum together."""
    seen = sorted(view.tickets_seen.get(r, now) for r in chosen)
    until = seen[max(policy.min_replicas, 1) - 1] + policy.gather_window
    late = [r for r in view.members if r not in view.tickets]
    full = policy.max_replicas and len(chosen) >= policy.max_replicas
    if now >= until or full:
        return None
    more = f"; {_names(late)} may still ask" if late else ""
    return Wait(reason=f"gathering replica groups for {policy.gather_window:g} s{more}", until=until)


def next_id(view: View, tickets: Iterable[Ticket]) -> int:
    """Rule 6; a ticket also tells the newest quorum that its holder has heard of."""
    return max(quorum_id(view), *(max(t.version.epoch, t.epoch - 1) for t in tickets), 0) + 1


def describe(before: set[str], after: set[str], joined: set[str] | None = None) -> str:
    """Say in words how the members change."""
    joined = after - before if joined is None else joined
    parts = [f"joined: {_names(joined)}"] if joined else []
    parts += [f"without: {_names(before - after)}"] if before - after else []
    return "; ".join(parts) or "same members again"


def _names(replica_ids: Collection[str]) -> str:
    """Join a few names, and say how many more there are."""
    shown = heapq.nsmallest(4, replica_ids)
    more = len(replica_ids) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
