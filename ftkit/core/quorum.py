"""Decide whether the next quorum, the set of replicas that train together, may form now.

Replicas request a new quorum by writing a key (a ticket) to etcd. The module has no clock, I/O or threads.
The caller passes in the cached etcd keys, the times at which it first saw them, and the current time. A
negative answer includes the reason, and the time at which a timeout may change the answer.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Collection, Iterable, Mapping

import msgspec

from ftkit.core.model import (
    BROKEN,
    FRESH,
    Departed,
    Finished,
    Policy,
    Quorum,
    QuorumMember,
    Record,
    Ticket,
    Version,
)

TOO_FEW = "{} of at least {} replicas are ready"
"""The reason for a wait that only another replica can end."""

NUM_PROPOSERS = 3

MAX_ABSENT = 100
"""The maximum number of replicas whose absence from etcd is checked in one transaction.

A new quorum may drop replicas that have disappeared from etcd. The transaction that writes the quorum checks
that they have not come back. etcd allows only 128 conditions per transaction.
"""

RETURN_S = 5.0
"""The seconds for which a replica must know etcd to be reachable before it takes over early.

Their recent keys also expire while etcd is cut off from everyone. Live members then reconnect within this
time. It is at most a quarter of `takeover_after`.
"""


class View(msgspec.Struct, kw_only=True):
    """A local copy of the job's etcd keys, from which the next quorum is decided.

    The functions in this module only read the copy. The subclass `Seen` keeps it up to date.
    """

    members: dict[str, Record] = {}
    tickets: dict[str, Ticket] = {}
    departed: dict[str, Departed] = {}
    quorum: Quorum | None = None
    finished: Finished | None = None
    tickets_seen: dict[str, float] = {}
    """For each replica that is asking for a new quorum, the time at which its request was first seen.

    The times come from the caller's clock. Timeouts are measured from them.
    """
    gone_since: dict[str, float] = {}
    """For each quorum member that has disappeared from etcd, the time at which that was first noticed.

    The times come from the caller's clock.
    """
    arrived_at: dict[str, float] = {}
    """For each replica whose key has appeared since the keys were listed, the time on the caller's clock."""
    behind: set[str] = set()
    """The replicas whose cached etcd entry may be outdated.

    For example, a replica restarts and joins a new quorum. etcd may deliver the new quorum before it delivers
    the replica's new entry. The old entry then does not match the quorum. This mismatch must not be mistaken
    for a second restart.
    """
    refusing: frozenset[str] = frozenset()
    """The members of the current quorum whose ports refused this replica's last attempt to connect."""
    emptied: bool = False
    """Whether etcd has lost data (invariant I9).

    This is set when the quorum in etcd disappears or is replaced by an older one. etcd may then also have
    lost newer quorums that this process never saw.
    """
    trusts_recent_keys: bool = False
    """Whether this replica may take over early; see `Propose.unless_recent`. An outage of etcd ends that."""
    reached_at: float = math.inf
    """A time before the first listing at which etcd has answered this host. `RETURN_S` may count from it."""


class Propose(msgspec.Struct, frozen=True, kw_only=True):
    """The decision that the next quorum may form, with the given `members`."""

    id: int
    members: tuple[QuorumMember, ...]
    reason: str
    after: int = 0
    """The id of the quorum that keeps training while the proposed one is prepared, or 0 if none does."""
    deferred: tuple[QuorumMember, ...] = ()
    """See `Quorum.deferred`."""
    absent: tuple[str, ...] = ()
    """The members that the new quorum excludes because their etcd keys have been missing for a long time.

    The proposal is valid only while those keys are still missing.
    """
    unless_recent: bool = False
    """Whether the proposal is valid only if etcd holds no recent key of the members in `absent`.

    A member's recent key outlives its registration by at least `takeover_after`. A replica that
    starts long after a total loss thus learns that the wait is already over.
    """


class Wait(msgspec.Struct, frozen=True, kw_only=True):
    """The decision that no quorum may form yet. `until` is the time to check again if nothing changes."""

    reason: str
    until: float | None = None


def quorum_id(view: View) -> int:
    """Return the id of the current quorum, 0 when there is none."""
    return 0 if view.quorum is None else view.quorum.id


def is_live(view: View, entry: QuorumMember) -> bool:
    """Return whether a quorum member is still running: its etcd key exists, and it has not restarted."""
    record = view.members.get(entry.replica_id)
    return record is not None and record.incarnation == entry.incarnation


def pending_ticket(view: View, replica_id: str) -> Ticket | None:
    """Return the request with which a replica is asking for a new quorum, or None.

    Outdated requests are ignored. A request is outdated if the replica has since disappeared or restarted. It
    is also outdated if the requested quorum has already formed.
    """
    ticket = view.tickets.get(replica_id)
    record = view.members.get(replica_id)
    if ticket is None or record is None or ticket.incarnation != record.incarnation:
        return None
    return ticket if ticket.epoch > quorum_id(view) else None


def exit_reason(view: View, entry: QuorumMember) -> str | None:
    """Return how a member of the current quorum exited, or None if it is not known to have exited."""
    departed = view.departed.get(entry.replica_id)
    if departed is not None and departed.proves(entry.incarnation):
        return departed.how or "ended"
    record = view.members.get(entry.replica_id)
    if record is not None and record.incarnation != entry.incarnation and entry.replica_id not in view.behind:
        return "was started again"
    return None


def proposers(view: View, at_work: Quorum | None = None) -> tuple[str, ...]:
    """Return the replicas that may write the next quorum to etcd, in order of priority.

    `at_work` is the quorum that is currently training, if any. In that case, the result contains only its
    members, and no replica that is waiting to join.
    """
    quorum = at_work or view.quorum
    entries = () if quorum is None else quorum.members
    alive = (s.replica_id for s in entries if is_live(view, s))
    first = tuple(itertools.islice(alive, NUM_PROPOSERS))
    return first or tuple(heapq.nsmallest(NUM_PROPOSERS, view.members))


def decide(view: View, policy: Policy, now: float) -> Propose | Wait:
    """Decide whether the next quorum may form, based on the cached etcd keys in `view`.

    A candidate is a replica that has requested a new quorum. Seven rules apply:

    1. The candidates can reach each other.
    2. The candidates wait for the live members of the current quorum, unless those refuse connections and
       do not outnumber the members that ask.
    3. A quorum has at least `min_replicas` members.
    4. The new quorum shares a member with the current quorum, unless the current quorum can be replaced
       safely. It also waits for a busy replica that is the last holder of a newer state.
    5. No replica joins while a member asks for `shrink_only`.
    6. The new id is higher than the id of every quorum that a candidate has been in.
    7. Members that are behind are deferred while all other tickets say `defers`. Rule 2 waits for deferred
       replicas too, and rule 5 does not keep them out.
    """
    tickets = {r: t for r in view.tickets if (t := pending_ticket(view, r)) is not None}
    candidates = {r: t for r, t in tickets.items() if not t.leaving}
    entries = () if view.quorum is None else view.quorum.members
    leaving = tickets.keys() - candidates
    staying = [s.replica_id for s in entries if is_live(view, s) and s.replica_id not in leaving]
    newest = BROKEN if view.quorum is None or not view.quorum.after else view.quorum.newest()
    # A replica that only waited to join the members of the quorum `after` has never been in the quorum.
    old = [r for r in staying if r in candidates and candidates[r].version >= newest]
    if not candidates:
        return Wait(reason="no member asks for a new quorum")
    outside = () if view.quorum is None else view.quorum.deferred
    awaited = [s.replica_id for s in outside if is_live(view, s) and s.replica_id not in leaving]
    deferred = _defer(candidates, old, awaited)  # rule 7
    old = [r for r in old if r not in deferred]
    returning = [r for r in awaited if r in candidates and r not in deferred]
    # If members have left gracefully, training may be over. A slower member may then begin a step that it
    # never completes.
    has_ended = {exit_reason(view, s) for s in entries if not is_live(view, s)} == {"left"}
    if old and (has_ended or all(candidates[r].few_will_do for r in old)):
        policy = msgspec.structs.replace(policy, min_replicas=1)  # such a quorum commits nothing

    missing = [r for r in (*staying, *awaited) if r not in candidates]  # rule 2
    if missing and old and not (view.refusing.issuperset(missing) and len(missing) <= len(old)):
        reason = f"waiting for {_names(missing)} of quorum {quorum_id(view)} to stop"
        # A member that salvages its step may still be computing, and the step may be long on all members.
        since = min((view.tickets_seen.get(r, now) for r in old if not candidates[r].salvages), default=None)
        if since is None:
            return Wait(reason=reason)
        # A member that has missed a commit asks at once, whereas the others may first evaluate (I21).
        step = max(candidates[r].version for r in old).step
        since = max(
            since, min(view.tickets_seen.get(r, now) for r in old if candidates[r].version.step == step)
        )
        if now < since + policy.join_timeout:
            waited = f"{now - since:.1f} s of {policy.join_timeout:g} s"
            return Wait(reason=f"{reason}, {waited}", until=since + policy.join_timeout)

    admissible = {r: ticket for r, ticket in candidates.items() if r not in deferred}
    chosen = _admit(view, admissible, old, returning, policy)  # rule 5
    chosen = _within_reach(candidates, chosen, old, policy)
    if len(chosen) < policy.min_replicas:  # rule 3
        return Wait(reason=TOO_FEW.format(len(chosen), policy.min_replicas))
    best = max(candidates[r].version for r in chosen)
    if best < FRESH:
        return Wait(reason="no live member has a complete state; a replica that has one must join")

    wait = _wait_for_last_holder(view, tickets, best)  # rule 4
    if wait is not None:
        return wait
    given_up = []
    is_early = False
    newest = max((candidates[r].version for r in old), default=BROKEN)
    if not old or (view.quorum is not None and newest < view.quorum.newest()):  # rule 4
        asking = {(r, ticket.incarnation) for r, ticket in candidates.items()}
        given_up = [s for s in entries if s[:2] not in asking and exit_reason(view, s) is None]
        begun = min((view.tickets_seen.get(r, now) for r in old), default=None)
        wait = _wait_to_replace(view, given_up, policy, now, begun)
        if wait is not None:
            early_at = math.inf if old else _early_takeover_at(view, given_up, policy)
            if now < early_at:
                return Wait(reason=wait.reason, until=wait.until and min(wait.until, early_at))
            is_early = True
    reason = describe({s.replica_id for s in entries}, set(chosen), joined=set(chosen) - set(old))
    if not old:
        wait = _wait_to_lead(view, candidates, chosen, policy, now)
        is_first = all(candidates[r].trains_since is None for r in chosen)
        if is_first and len(chosen) < policy.expected_replicas:
            wait = wait or _wait_for_expected(view, chosen, policy, now)
            reason += f"; only {len(chosen)} of {policy.expected_replicas} expected replicas were ready"
        wait = wait or _wait_to_gather(view, chosen, policy, now)
        if wait is not None:
            return wait
    return Propose(
        id=next_id(view, candidates.values()),
        members=tuple(QuorumMember(r, candidates[r].incarnation, candidates[r].version) for r in chosen),
        reason=reason,
        deferred=tuple(
            QuorumMember(r, candidates[r].incarnation, candidates[r].version) for r in sorted(deferred)
        ),
        absent=tuple(s.replica_id for s in given_up if s.replica_id not in view.members)[:MAX_ABSENT],
        unless_recent=is_early,
    )


def _defer(candidates: Mapping[str, Ticket], old: list[str], awaited: list[str]) -> set[str]:
    """Return the replicas that must wait outside the next quorum, because no member can heal them yet.

    A replica without a complete state is never deferred, because it would exit after `takeover_after`.
    """
    best = max((candidates[r].version for r in old), default=BROKEN)
    if not all(candidates[r].defers for r in old if candidates[r].version == best):
        return set()
    return {r for r in (*old, *awaited) if r in candidates and FRESH <= candidates[r].version < best}


def _admit(
    view: View, candidates: Mapping[str, Ticket], old: list[str], returning: list[str], policy: Policy
) -> list[str]:
    """Choose which of the waiting replicas get into the next quorum.

    Members of the current quorum come first, then those that it has deferred (`returning`), and then new
    replicas. Replicas beyond `max_replicas` are left out and wait as spares.
    """
    # A member that refuses joiners has a step to salvage, which is impossible if too few members remain.
    shrink = len(old) >= policy.min_replicas and any(candidates[r].shrink_only for r in old)
    joiners = [] if shrink else sorted(set(candidates) - {*old, *returning})
    if view.quorum is not None and view.quorum.restored and len(old) >= policy.min_replicas:
        # I8: in a wiped etcd, an unrelated job may have reached the same version as this job.
        ours = {candidates[r].version for r in old if candidates[r].version.step > 0}
        joiners = [r for r in joiners if candidates[r].version not in ours]
    order = [*old, *returning, *joiners]
    limit = policy.max_replicas or len(order)
    best = max((candidates[r].version for r in order), default=FRESH)
    if limit < len(order) and all(candidates[r].version < best for r in order[:limit]):
        # At least one chosen member must hold the newest state.
        order.sort(key=lambda r: candidates[r].version < best)
    return sorted(order[:limit])


def _within_reach(
    candidates: Mapping[str, Ticket], chosen: list[str], old: list[str], policy: Policy
) -> list[str]:
    """Drop as few replicas as possible from the next quorum, so that the rest can reach each other.

    This handles network partitions (invariant I6). A replica with the only copy of the newest state is never
    dropped. If too few replicas would remain, none is dropped, and they all try to connect again.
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


def _wait_for_last_holder(view: View, asking: Collection[str], best: Version) -> Wait | None:
    """Decide whether to wait for a replica whose state is newer than `best`, but whose script is busy.

    A quorum that trained from an older state would make that replica's state obsolete (invariant I16). The
    wait has no deadline here, because the replica itself withdraws its claim after some time.
    """
    for name, record in view.members.items():
        held = record.last_holder_of
        if held is not None and held > best and name not in asking:
            return Wait(reason=f"only {name} holds the state of step {held.step}, and it is busy or hangs")
    return None


def _wait_to_replace(
    view: View, unproven: list[QuorumMember], policy: Policy, now: float, begun: float | None
) -> Wait | None:
    """Decide whether to wait before forming a quorum without members that may still be alive.

    `unproven` lists the members that may still be alive. There are two reasons to wait for them (rule 4 of
    `decide`):

    1. They may still be training, and two quorums must never train at once (invariant I3).

    2. They may have the only copies of the newest state (invariant I1).

    The second reason applies if the members that request a new quorum have not yet received the newest state.
    `begun` is then the time at which they first asked. A joining replica cannot supply that state, because it
    lacks the steps that the current quorum has committed. A live member may be evaluating, and its keeper
    claims the state only after a complaint, so that member gets at least `busy_timeout` (invariant I16).
    """
    alive = [s.replica_id for s in unproven if is_live(view, s)]
    if alive and begun is None:
        return Wait(
            reason=f"quorum {quorum_id(view)} is held by {_names(alive)}, which did not request a new quorum"
        )
    if alive and begun is not None and now < begun + policy.busy_timeout:
        return Wait(
            reason=f"only {_names(alive)} may hold the state of quorum {quorum_id(view)}; the other replicas "
            f"wait {policy.busy_timeout:g} s for a script that is busy or hangs",
            until=begun + policy.busy_timeout,
        )
    since = max((_missing_since(view, s, begun, now) for s in unproven), default=None)
    if since is None or now >= since + policy.takeover_after:
        return None
    until = since + policy.takeover_after
    names = _names([s.replica_id for s in unproven])
    quorum = f"quorum {quorum_id(view)}"
    why = f"{names} of {quorum} disappeared without proof of death"
    if begun is not None:
        why = f"only {names} had the state of {quorum}"
    then = f"the other replicas wait up to {policy.takeover_after:g} s (takeover_after) before they continue"
    return Wait(reason=f"{why}; {then}", until=until)


def _early_takeover_at(view: View, unproven: list[QuorumMember], policy: Policy) -> float:
    """Return the time from which the recent keys may decide whether the members are gone for long enough.

    Those keys cannot tell if etcd has lost its data, or if one transaction cannot check them all.
    """
    if (
        not view.trusts_recent_keys
        or view.quorum is None
        or view.quorum.restored
        or len(unproven) > MAX_ABSENT
    ):
        return math.inf
    if any(s.replica_id in view.members for s in unproven):
        return math.inf
    since = max(view.gone_since.get(s.replica_id, math.inf) for s in unproven)
    return_s = min(RETURN_S, policy.takeover_after / 4)
    # After an outage that has begun since that answer, the members return before their recent keys expire.
    if since + return_s - policy.takeover_after < view.reached_at < since:
        since = view.reached_at
    return since + return_s


def _missing_since(view: View, entry: QuorumMember, begun: float | None, now: float) -> float:
    if begun is not None and is_live(view, entry):
        return begun
    return view.gone_since.get(entry.replica_id, now)


def _wait_to_lead(
    view: View, candidates: Mapping[str, Ticket], chosen: list[str], policy: Policy, now: float
) -> Wait | None:
    """Delay a new quorum if all of its members were recently suspended (invariant I9).

    Other replicas may have kept training during the suspension, and may have crashed since. The delay gives
    them time to restart from a checkpoint that is newer than the suspended members' state.

    There is no delay once training has finished, because the other replicas will not restart. A replica that
    was suspended at the end of training then runs the rest of its script alone.
    """
    until = max(view.tickets_seen.get(r, now) for r in chosen) + policy.takeover_after
    if now >= until or view.finished is not None or not all(candidates[r].stood_still for r in chosen):
        return None
    who = f"other members may have continued during the suspension of {_names(chosen)}"
    return Wait(reason=f"{who}; waiting {until - now:.1f} s for those members to return", until=until)


def _wait_for_expected(view: View, chosen: list[str], policy: Policy, now: float) -> Wait | None:
    """Decide whether the first quorum of a run should wait for more replicas (invariant I12).

    The job expects `expected_replicas` replicas, and waits for them for at most `start_timeout` seconds. A
    replica that started alone would hold the only copy of the training state. It would also train with a
    smaller global batch than planned.
    """
    until = min(view.tickets_seen.get(r, now) for r in chosen) + policy.start_timeout
    if now >= until:
        return None
    ready = f"{len(chosen)} of {policy.expected_replicas} expected replicas are ready"
    return Wait(reason=f"{ready}; waiting up to {policy.start_timeout:g} s for the others", until=until)


def _wait_to_gather(view: View, chosen: list[str], policy: Policy, now: float) -> Wait | None:
    """Decide whether the first quorum should wait a moment for more replica groups.

    Groups that are launched together become ready at slightly different times. A wait of `gather_window`
    seconds lets them all enter the same quorum.
    """
    seen = sorted(view.tickets_seen.get(r, now) for r in chosen)
    until = seen[max(policy.min_replicas, 1) - 1] + policy.gather_window
    late = [r for r in view.members if r not in view.tickets]
    full = policy.max_replicas and len(chosen) >= policy.max_replicas
    if now >= until or full:
        return None
    more = f"; {_names(late)} may still ask to join" if late else ""
    return Wait(reason=f"gathering replicas for {policy.gather_window:g} s{more}", until=until)


def next_id(view: View, tickets: Iterable[Ticket]) -> int:
    """Return the id for the next quorum.

    Each replica's join request in `tickets` shows which quorum ids the replica has seen. The new id is higher
    than all of them, so that no id is used twice.
    """
    return max(quorum_id(view), *(max(t.version.epoch, t.epoch - 1) for t in tickets), 0) + 1


def describe(before: set[str], after: set[str], joined: set[str] | None = None) -> str:
    """Return a short text that names the replicas that have joined and left, for messages."""
    joined = after - before if joined is None else joined
    parts = [f"joined: {_names(joined)}"] if joined else []
    parts += [f"without: {_names(before - after)}"] if before - after else []
    return "; ".join(parts) or "same members again"


def _names(replica_ids: Collection[str]) -> str:
    """Format replica ids for a message, for example as `a, b, c, d and 3 more`."""
    shown = heapq.nsmallest(4, replica_ids)
    more = len(replica_ids) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
