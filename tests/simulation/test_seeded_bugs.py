"""Test that the check of each invariant catches a bug that is planted for it.

A simulation without violations is evidence only if it can detect violations. The docstring of each function
that plants a bug describes the faulty behaviour.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from ftkit.core import drift, heal_plan, machine, planned_change, proposing, quorum, rank, seen, vote
from ftkit.core import events as ev
from ftkit.core.hang import Activity
from ftkit.core.iteration import Iteration
from ftkit.core.machine import Member
from ftkit.core.model import BROKEN, Policy, Quorum, Version
from ftkit.core.rank import Phase, Rank
from ftkit.core.status import GroupStatus
from tests.simulation import keeper, trainer
from tests.simulation.faults import Fault
from tests.simulation.run import (
    Schedule,
    draw_any,
    draw_end,
    draw_evaluation,
    draw_flap,
    draw_hang,
    draw_last_holder,
    draw_lives,
    draw_outage,
    draw_places,
    draw_planned,
    draw_questions,
    draw_schedule,
    draw_start,
    draw_takeover,
    draw_wipe,
    run,
)

MOST_SEEDS = 1500

Plant = Callable[[pytest.MonkeyPatch], None]


def forget_the_quorum_of_the_last_commit(patch: pytest.MonkeyPatch) -> None:
    """A version carries the id of the member's previous quorum instead of the quorum that commits it."""
    original = Rank.applied

    def applied(self: Rank) -> None:
        before = self.version
        original(self)
        self.version = Version(max(before.epoch, 1), before.step + 1)

    patch.setattr(Rank, "applied", applied)


def a_delta_fits_any_quorum(patch: pytest.MonkeyPatch) -> None:
    """A keeper applies a delta without comparing the hash of the result."""
    patch.setattr("ftkit.core.delta._digest", lambda quorum: "")


def propose_without_compare(patch: pytest.MonkeyPatch) -> None:
    """A proposer writes its quorum without comparing the revision of the key."""

    def put_quorum(self: keeper.Keeper, effect: ev.PutQuorum) -> object:
        self.etcd.put("epoch", effect.quorum)
        return "put"

    patch.setattr(keeper.Keeper, "_put_quorum", put_quorum)


def a_spare_joins_a_full_quorum(patch: pytest.MonkeyPatch) -> None:
    """A planned change ignores `max_replicas`."""
    follow = proposing.follow

    def without_limit(view, running, version, policy, now, **options):
        return follow(view, running, version, msgspec.structs.replace(policy, max_replicas=0), now, **options)

    patch.setattr(proposing, "follow", without_limit)


def hangs_are_not_detected(patch: pytest.MonkeyPatch) -> None:
    """No keeper learns that the peers wait, so the salvager of a hung member joins every quorum."""
    patch.setattr(Member, "complaint", lambda self: 0)


def failures_of_peers_count(patch: pytest.MonkeyPatch) -> None:
    """A member gives up after a peer has failed too often."""
    patch.setattr(Rank, "_is_fault_of_peer", lambda self: False)


def any_abort_is_a_complaint(patch: pytest.MonkeyPatch) -> None:
    """A death during a phase that is slow on all members makes the survivors look hung."""
    patch.setattr(Member, "complaint", lambda self: 0 if self.seen.abort is None else self.seen.abort.epoch)


def the_wait_for_a_member_counts_from_a_salvage(patch: pytest.MonkeyPatch) -> None:
    """The first member that finishes a long step excludes a peer that needs a moment longer."""
    decide = quorum.decide

    def deciding(view: quorum.View, policy: Policy, now: float) -> Any:
        if any(not t.salvages and t.version.step for t in view.tickets.values()):
            tickets = {r: msgspec.structs.replace(t, salvages=False) for r, t in view.tickets.items()}
            view = msgspec.structs.replace(view, tickets=tickets)
        return decide(view, policy, now)

    patch.setattr(proposing, "decide", deciding)


def misread(patch: pytest.MonkeyPatch, change: Callable[[Activity], Activity]) -> None:
    """Let the keepers see a changed report of their ranks' activity."""
    activity = trainer.Trainer.activity
    patch.setattr(trainer.Trainer, "activity", lambda self: change(activity(self)))


def sections_are_ignored(patch: pytest.MonkeyPatch) -> None:
    """A slow section has the same limit as any other phase."""
    misread(patch, lambda activity: activity._replace(allowed_s=0.0))


def an_evaluation_has_the_limit_of_a_step(patch: pytest.MonkeyPatch) -> None:
    """A member that is busy between two steps is killed after `hang_grace`."""
    misread(patch, lambda activity: activity._replace(between_steps=()))


def any_rank_makes_progress_for_its_group(patch: pytest.MonkeyPatch) -> None:
    """The progress of a healthy rank hides the hang of another rank."""
    misread(
        patch,
        lambda activity: activity._replace(progress=dict.fromkeys(activity.progress, activity.progress)),
    )


def the_last_holder_is_killed(patch: pytest.MonkeyPatch) -> None:
    """A keeper kills its hung group although all peers have died."""
    patch.setattr(Member, "is_last_holder", lambda self: False)


def any_live_peer_counts_as_a_holder(patch: pytest.MonkeyPatch) -> None:
    """A keeper kills its hung group because a peer has restarted, although that peer has no state."""
    patch.setattr(
        machine, "is_held_elsewhere", lambda seen, name, version: bool(seen.members.keys() - {name})
    )


def nobody_waits_for_the_last_holder(patch: pytest.MonkeyPatch) -> None:
    """Restarted replicas train from the beginning, and then overwrite the state of the busy member."""
    patch.setattr(quorum, "_wait_for_last_holder", lambda *_: None)


def skip_rule_4(patch: pytest.MonkeyPatch) -> None:
    """The live replicas form a quorum regardless of what happened to the members of the previous quorum."""
    patch.setattr(quorum, "_wait_to_replace", lambda *_: None)


def take_over_without_waiting_for_the_state(patch: pytest.MonkeyPatch) -> None:
    """Any one member of the previous quorum is enough to continue, even if it has just begun to heal."""
    wait = quorum._wait_to_replace

    def impatient(view: Any, unproven: Any, policy: Policy, now: float, begun: float | None) -> Any:
        return None if begun is not None else wait(view, unproven, policy, now, begun)

    patch.setattr(quorum, "_wait_to_replace", impatient)


def a_busy_holder_is_replaced_like_a_vanished_one(patch: pytest.MonkeyPatch) -> None:
    """Members that lack the state wait only `takeover_after` for a live member that holds it."""
    wait = quorum._wait_to_replace

    def impatient(view: Any, unproven: Any, policy: Policy, now: float, begun: float | None) -> Any:
        return wait(view, unproven, msgspec.structs.replace(policy, busy_timeout=0.0), now, begun)

    patch.setattr(quorum, "_wait_to_replace", impatient)


def a_section_counts_only_after_a_complaint(patch: pytest.MonkeyPatch) -> None:
    """Members that lack the state give up on its holder although its section may last longer."""
    patch.setattr(Member, "is_missed", lambda self: False)


def only_the_writer_records_the_end(patch: pytest.MonkeyPatch) -> None:
    """A writer that has died after its loop finds no trace of the end when it restarts."""
    patch.setattr("ftkit.core.judge.unconfirmed_end", lambda seen: None)


def a_peer_settles_what_the_writer_owes(patch: pytest.MonkeyPatch) -> None:
    """A writer that has died in its final save takes a peer's record of the end for a success."""
    patch.setattr("ftkit.core.failures.debtor", lambda end, departed: None)


def a_refusal_is_a_proof_of_death(patch: pytest.MonkeyPatch) -> None:
    """The members give up the newest state as soon as its only holder refuses a connection."""
    reason = quorum.exit_reason
    patch.setattr(quorum, "exit_reason", lambda v, e: "dead" if e.replica_id in v.refusing else reason(v, e))


def a_ticket_counts_only_once_it_is_written(patch: pytest.MonkeyPatch) -> None:
    """The only holder of the newest state proposes a quorum without itself, because etcd lacks its ticket."""
    patch.setattr(seen.Seen, "note_own", lambda self, ticket, now: None)


def no_fence(patch: pytest.MonkeyPatch) -> None:
    """A member keeps committing although it has lost contact with etcd."""
    patch.setattr(trainer.Trainer, "fenced", lambda self: False)


def trust_a_lease_before_the_watches(patch: pytest.MonkeyPatch) -> None:
    """A member whose lease is renewed continues before its watches have shown the current quorum."""

    def holds_keys(self: keeper.Keeper) -> bool:
        return self.lease is not None and f"members/{self.name}" in self.lease.keys

    patch.setattr(keeper.Keeper, "_holds_keys", holds_keys)


def trust_old_news(patch: pytest.MonkeyPatch) -> None:
    """Timers keep running during an etcd outage, and a proposal does not check for returned members."""

    handle, put = Member.handle, keeper.Keeper._put_quorum
    patch.setattr(
        Member,
        "handle",
        lambda self, *events, now: handle(
            self, *(ev.Tick() if isinstance(e, ev.Silence) else e for e in events), now=now
        ),
    )
    patch.setattr(
        keeper.Keeper, "_put_quorum", lambda self, e: put(self, msgspec.structs.replace(e, absent=()))
    )


def a_recent_key_ends_with_the_lease(patch: pytest.MonkeyPatch) -> None:
    """A member's recent key disappears together with its member key."""
    patch.setattr(keeper.Keeper, "recent_s", lambda self: 0.0)


def believe_an_older_record(patch: pytest.MonkeyPatch) -> None:
    """A member key with another incarnation counts as proof of death, even if it predates the quorum."""
    patch.setattr(seen.Seen, "_is_behind", lambda self, name: False)


def compare_versions_by_step(patch: pytest.MonkeyPatch) -> None:
    """Two members at the same step are assumed to hold the same state."""
    original = rank.plan

    def by_step(
        quorum: Quorum, replica_id: str, *, versions: Sequence[Version], **more: Any
    ) -> heal_plan.Plan:
        level = max(v.epoch for v in versions)
        flat = [Version(level, v.step) for v in versions]
        made = original(quorum, replica_id, versions=flat, **more)
        best = max(v for v in versions if v.step == made.version.step)
        return msgspec.structs.replace(made, version=best)

    patch.setattr(rank, "plan", by_step)


def enter_the_next_quorum_when_one_is_ready(patch: pytest.MonkeyPatch) -> None:
    """A member enters the next quorum after its own rendezvous, even if its peers are not ready."""
    original = Rank.conclude

    def conclude(self: Rank, outcome: Sequence[int]) -> bool:
        mine = 0 if self._next is None else self._next.id
        return original(self, [outcome[0], mine, -mine, *outcome[3:]])

    patch.setattr(Rank, "conclude", conclude)


def ranks_of_a_group_commit_one_by_one(patch: pytest.MonkeyPatch) -> None:
    """Each rank acts on the result of its own vote, and ignores the results of its group's other ranks."""
    original = Rank.count

    def count(self: Rank, reduced: Sequence[int] | None) -> list[int]:
        self.mine = original(self, reduced)  # type: ignore[attr-defined]
        return self.mine  # type: ignore[attr-defined, no-any-return]

    patch.setattr(Rank, "count", count)
    conclude = Rank.conclude
    patch.setattr(Rank, "conclude", lambda self, outcome: conclude(self, self.mine))


def a_question_is_asked_again_though_others_are_elsewhere(patch: pytest.MonkeyPatch) -> None:
    """A member repeats a collective although its peers have the result and have begun their next step."""
    original = Rank.met

    def met(self: Rank, greetings: Sequence[int]) -> heal_plan.Plan:
        found = original(self, greetings)
        self.all_ask = True
        return found

    patch.setattr(Rank, "met", met)


def members_step_different_optimizers(patch: pytest.MonkeyPatch) -> None:
    """A member that lost a step moves on to the next optimizer, although its peers repeat that step."""
    patch.setattr(Iteration, "met", lambda self, greetings: None)


def a_rank_goes_on_without_another_one_of_its_group(patch: pytest.MonkeyPatch) -> None:
    """A rank continues while another rank of its group is still in a step that both have lost."""
    original = Iteration.apply_group_status

    def apply(self: Iteration, status: GroupStatus) -> None:
        original(self, status)
        self.is_ahead = False

    patch.setattr(Iteration, "apply_group_status", apply)
    # The bug shows when the next quorum forms just as the ranks give up their step, so make that likely.
    patch.setattr(trainer, "SALVAGE_S", 0.02)


def a_salvage_has_no_time_limit(patch: pytest.MonkeyPatch) -> None:
    """A step that has lost its quorum blocks the script until a new quorum forms, however long that takes."""
    patch.setattr(trainer.Process, "_give_step_up", lambda self: None)


def one_rank_of_a_group_saves_its_step(patch: pytest.MonkeyPatch) -> None:
    """One rank waits for a quorum to salvage its step, while another rank waits for it at the vote."""
    original = Rank.apply_group_status

    def apply(self: Rank, words: Sequence[int], now: float) -> None:
        mine = self.group_status(now, can_salvage=self.place % 2 == 0)  # type: ignore[attr-defined]
        original(self, [*words[:2], mine[2], *words[3:]], now)

    patch.setattr(Rank, "apply_group_status", apply)
    start = trainer.Process.__init__

    def init(self: trainer.Process, *words: Any) -> None:
        start(self, *words)
        self.rank.place = self.place  # type: ignore[attr-defined]

    patch.setattr(trainer.Process, "__init__", init)


def a_step_is_saved_although_somebody_has_to_heal(patch: pytest.MonkeyPatch) -> None:
    """Some members continue with the gradients of their step, while others wait to be healed."""
    original = Rank.met

    def met(self: Rank, greetings: Sequence[int]) -> heal_plan.Plan:
        resumes, made = self.resumes, original(self, greetings)
        if resumes:
            self.resumes, self.phase = True, Phase.COMPUTING
        return made

    patch.setattr(Rank, "met", met)


def half_healed_member_votes(patch: pytest.MonkeyPatch) -> None:
    """The beginning of a heal does not mark the state as broken."""
    patch.setattr(Rank, "begin_heal", lambda self: None)


def broken_state_is_a_source(patch: pytest.MonkeyPatch) -> None:
    """A quorum forms although no member has a complete state, and its members train on partial states."""
    patch.setattr(quorum, "FRESH", BROKEN)
    patch.setattr(rank, "FRESH", BROKEN)


def the_vote_compares_no_states(patch: pytest.MonkeyPatch) -> None:
    """A member that has diverged keeps training with its peers."""
    patch.setattr(rank, "ballot", lambda digest, **more: vote.ballot(**more))


def a_drifted_member_serves_until_a_vote_finds_it(patch: pytest.MonkeyPatch) -> None:
    """A member that heals between two comparisons receives parts of different states."""
    patch.setattr(drift.Drift, "must_compare", lambda self, made: self.found)


def the_first_member_is_right(patch: pytest.MonkeyPatch) -> None:
    """The state of the first member wins, even if the majority holds another state."""
    patch.setattr(drift, "choose", lambda held: next(state.digest for state in held if state.digest))


def each_rank_of_a_group_compares_for_itself(patch: pytest.MonkeyPatch) -> None:
    """One rank of a group finds that it has to heal, and the others do not."""
    patch.setattr(trainer, "digest_of", lambda words: drift.digest_of(words[:1]))


def effects_are_not_repeated(patch: pytest.MonkeyPatch) -> None:
    """An effect that was requested once is assumed to have succeeded."""

    def due(self: seen.Repeater, slot: str, effect: object, now: float, *, once: bool = False) -> bool:
        if self._last.get(slot, (None, 0.0, 0.0))[0] == effect:
            return False
        self._last[slot] = (effect, now, 0.0)
        return True

    patch.setattr(seen.Repeater, "due", due)


def tickets_are_not_renewed(patch: pytest.MonkeyPatch) -> None:
    """A member that a quorum excludes waits for the next quorum without requesting it."""
    original = Member._renew_ticket
    patch.setattr(Member, "_renew_ticket", lambda self: original(self) if self.ticket is None else None)


def quorums_are_formed_for_nobody(patch: pytest.MonkeyPatch) -> None:
    """A member over the limit of max_replicas makes the others form a quorum at each step."""
    original = proposing.follow

    def tactless(
        view: quorum.View, running: Quorum, version: Version, policy: Policy, now: float, *, begun: float
    ) -> Any:
        answer = original(view, running, version, policy, now, begun=begun)
        if (
            isinstance(answer, quorum.Wait)
            and answer.reason == "no replica can join yet"
            and not answer.until
        ):
            entries = tuple(s._replace(version=version) for s in running.members)
            return quorum.Propose(id=quorum.quorum_id(view) + 1, members=entries, reason="", after=running.id)
        return answer

    patch.setattr(proposing, "follow", tactless)


def wish_that_crosses_an_offer_counts(patch: pytest.MonkeyPatch) -> None:
    """Ranks that repeated their request enter the quorum already offered; their keeper enters the next."""
    original = Member._on_want
    patch.setattr(
        Member,
        "_on_want",
        lambda self, want: original(self, msgspec.structs.replace(want, offered=None)),
    )


def suspects_are_taken_for_dead(patch: pytest.MonkeyPatch) -> None:
    """A member key that vanishes ends the quorum, even without proof of death."""
    original = machine.end_of

    def hasty(seen_: seen.Seen, replica_id: str, running: Quorum, *rest: Any, **more: Any) -> str | None:
        gone = [s.replica_id for s in running.members if s.replica_id not in seen_.members]
        return original(seen_, replica_id, running, *rest, **more) or (
            f"{gone[0]} vanished" if gone else None
        )

    patch.setattr(machine, "end_of", hasty)


def wiped_quorum_is_not_put_back(patch: pytest.MonkeyPatch) -> None:
    """Members do not write their running quorum back to an etcd that has lost it."""
    patch.setattr(Member, "_restore_quorum", lambda self: False)


def number_quorums_after_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After etcd is wiped, the quorum ids that follow the checkpoint's quorum id are reused."""
    patch.setattr(keeper, "number_by_time", lambda _: 0)


def unrelated_quorum_is_taken_for_ours(patch: pytest.MonkeyPatch) -> None:
    """After etcd is wiped, a member mistakes an unrelated quorum with the same id for its own."""
    original = Member._restore_quorum

    def restore(self: Member) -> bool:
        quorum, last = self.seen.quorum, self.last_quorum
        return not (quorum is not None and last is not None and quorum.id == last.id) and original(self)

    patch.setattr(Member, "_restore_quorum", restore)


def a_checkpoint_of_the_current_version_skips_the_heal(patch: pytest.MonkeyPatch) -> None:
    """The replica then lacks all state that the checkpoint does not contain."""
    original = rank.plan
    patch.setattr(rank, "plan", lambda *words, new, **more: original(*words, **more))


def members_of_the_last_quorum_train_on(patch: pytest.MonkeyPatch) -> None:
    """A replica that has rejoined commits more steps alone after the others have finished."""
    patch.setattr(proposing, "final_step", lambda seen_, run_: None)


def a_proposal_compares_only_the_revision(patch: pytest.MonkeyPatch) -> None:
    """A member with a stale view overwrites a quorum that has the same revision in an emptied etcd."""
    put = keeper.Keeper._put_quorum
    patch.setattr(
        keeper.Keeper, "_put_quorum", lambda self, e: put(self, msgspec.structs.replace(e, replaces=None))
    )


def a_proposal_ignores_an_end_that_it_has_not_seen(patch: pytest.MonkeyPatch) -> None:
    """The proposer knows that a member has left, but its watch has not yet shown `finished`."""
    put = keeper.Keeper._put_quorum

    def unguarded(self: keeper.Keeper, effect: ev.PutQuorum) -> object:
        return put(self, msgspec.structs.replace(effect, finished_revision=None))

    patch.setattr(keeper.Keeper, "_put_quorum", unguarded)


def the_first_replica_starts_alone(patch: pytest.MonkeyPatch) -> None:
    """The first quorum does not wait for `expected_replicas`."""
    patch.setattr(quorum, "_wait_for_expected", lambda *_: None)


def the_first_quorum_waits_without_limit(patch: pytest.MonkeyPatch) -> None:
    """One expected replica that never starts blocks the job."""
    patch.setattr(quorum, "_wait_for_expected", lambda *_: quorum.Wait(reason="waiting"))


def a_replaced_planned_quorum_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    """The keeper knows only the newest planned quorum, although its ranks may have entered an older one."""
    original = Member._on_entered

    def on_entered(self: Member, event: ev.Entered) -> None:
        self._offered = {} if self.following is None else {self.following.id: self.following}
        original(self, event)

    patch.setattr(Member, "_on_entered", on_entered)


def quorum_ids_ignore_an_old_abort(patch: pytest.MonkeyPatch) -> None:
    """A member requests a quorum id that an abort from before etcd's data loss already covers."""
    original = Member._renew_ticket

    def renew_ticket(self: Member) -> None:
        abort, self.seen.abort = self.seen.abort, None
        original(self)
        self.seen.abort = abort

    patch.setattr(Member, "_renew_ticket", renew_ticket)


def a_restored_quorum_is_taken_for_the_newest(patch: pytest.MonkeyPatch) -> None:
    """New replicas continue with the id after a restored quorum, although etcd has lost later quorums."""
    original = Member._emit

    def emit(self: Member, slot: str, effect: Any, *, once: bool = False) -> None:
        if slot == "restore":
            effect = msgspec.structs.replace(
                effect, quorum=msgspec.structs.replace(effect.quorum, restored=False)
            )
        original(self, slot, effect, once=once)

    patch.setattr(Member, "_emit", emit)


def every_quorum_pauses_before_a_join(patch: pytest.MonkeyPatch) -> None:
    """A replica that has died once waits until the survivors have trained for the whole pause."""
    patch.setattr(proposing, "restarts_pause", lambda previous, running: True)


def a_failed_heal_starts_no_pause(patch: pytest.MonkeyPatch) -> None:
    """A replica that dies during each heal is admitted again at once, so its peers hardly train."""

    def restarts_pause(previous: Quorum | None, running: Quorum) -> bool:
        return previous is None or not {s[:2] for s in running.members} <= {s[:2] for s in previous.members}

    patch.setattr(proposing, "restarts_pause", restarts_pause)


def a_joiner_that_leaves_is_proposed_again(patch: pytest.MonkeyPatch) -> None:
    """A joiner's request to leave cancels each planned quorum, but the next one names the joiner again."""
    original = planned_change._still_waits
    patch.setattr(
        planned_change,
        "_still_waits",
        lambda view, entry, now: original(msgspec.structs.replace(view, tickets={}), entry, now),
    )


def revisions_outlive_their_lease(patch: pytest.MonkeyPatch) -> None:
    """A delayed write names a revision from before etcd lost its data, and deletes a newer ticket."""

    def lease_lost(self: keeper.Keeper) -> None:
        if self.lease is not None and not self.lease.alive:
            self.lease = None
            self.hear(ev.Held(None, member=False))

    patch.setattr(keeper.Keeper, "lease_lost", lease_lost)


def several(draw: Callable[..., Schedule], **more: Any) -> Callable[[], Iterable[Schedule]]:
    """Draw schedules of one kind."""
    return lambda: (draw(seed, **more) for seed in range(MOST_SEEDS))


def scripted(*faults: Fault, **more: Any) -> Callable[[], Iterable[Schedule]]:
    """Repeat one list of faults with different seeds."""
    return lambda: (Schedule(seed=seed, faults=faults, window=22.0, **more) for seed in range(MOST_SEEDS))


RETURN = scripted(
    Fault(3.0, "cut", 0, 3.0),
    Fault(3.2, "join"),
    Fault(4.5, "suspend machine", 1, 10.0),
    Fault(14.0, "slow watches", 0, 6.0),
    num_replicas=1,
)
"""A member is absent, and the replica that waits to replace it is suspended while the member returns."""

NEW_KEEPER = scripted(
    Fault(2.95, "cut", 0, 1.6),
    Fault(2.98, "kill keeper", 0),
    Fault(4.05, "suspend machine", 0, 8.9),
    Fault(4.5, "join"),
    num_replicas=1,
)
"""A member is replaced while its host is suspended, and it has a new keeper when the host resumes."""

REPLACED = scripted(
    Fault(1.0, "join"),
    Fault(3.0, "slow members", 1, 6.0),
    Fault(3.1, "lose machine", 0),
    *(Fault(4.0 + 0.2 * i, "slow watches", 0, 3.0) for i in range(10)),
    num_replicas=1,
    max_replicas=1,
)
"""A member restarts and forms a quorum before a spare has learned of its death."""

CROSSING = scripted(
    Fault(3.0, "isolate", 1, 6.0),
    Fault(3.05, "late writes", 0, 8.0),
    Fault(3.1, "busy keeper", 0, 8.0),
    num_replicas=2,
)
"""One member is lost, and the other member's ranks repeat their request while an offer is in flight."""

MUTE = scripted(
    Fault(3.5, "bad updates", 0, 5.0),
    Fault(3.5, "lost tickets", 0, 14.0),
    Fault(3.6, "join"),
    busy_timeout=0.0,  # a longer wait would hide the bug
    num_replicas=2,
)
"""One member's state is broken, and the member with a complete state cannot write its ticket."""

ONE_WHOLE = scripted(
    Fault(3.0, "bad updates", 0, 1.1),
    Fault(3.2, "join"),
    Fault(4.0, "suspend machine", 0, 2.2),
    num_replicas=2,
)
"""One member's state is broken, and the member with a complete state is briefly suspended."""

REJECTED = scripted(
    Fault(3.0, "bad updates", 0, 1.1), Fault(3.2, "join"), Fault(3.2, "reject", 0, 2.2), num_replicas=2
)
"""One member's state is broken, and the member with a complete state briefly refuses connections."""

CLASH = scripted(
    Fault(3.8, "slow watches", 0, 2.5),
    Fault(4.0, "wipe", 0, 0.2),
    Fault(4.1, "join"),
    num_replicas=1,
    expect="wipe",
)
"""Etcd loses quorum 1, and a joining replica that never saw it forms another quorum 1."""

WIPED_PLAN = scripted(Fault(3.0, "join"), Fault(3.15, "resume in an emptied etcd", 0, 10.0), num_replicas=1)
"""Etcd loses a planned quorum, and a stopped member writes its predecessor back. Seed 98 is the first."""

NO_QUORUM = scripted(Fault(3.0, "etcd down", 0, 6.0), Fault(3.1, "crash"), num_replicas=3, expect="salvage")
"""A member dies while etcd is down, so no new quorum can form within the time limit of a salvage."""

HANGS = several(draw_hang)
LONG_SECTION = Schedule(
    0,
    3,
    min_replicas=2,
    window=60.0,
    faults=(Fault(5.0, "compile", 0, 50.0), Fault(5.5, "lose peers", 0, 4.0)),
)
"""Restarted replicas enter a quorum with the holder, which cannot serve them, so nobody complains."""
LATE_WRITES = Schedule(
    15,
    3,
    window=12.0,
    faults=(
        Fault(0.0, "late writes", 0, 12.0),
        Fault(0.0, "doubled writes", 0, 12.0),
        Fault(2.0, "resume in an emptied etcd", 0, 4.0),
        Fault(7.0, "resume in an emptied etcd", 1, 4.0),
    ),
)
CRASH_LOOP = scripted(
    Fault(3.0, "bad heals", 1, 15.0),
    *(Fault(3.0 + second, "crash", 1) for second in range(14)),
    num_replicas=2,
    min_replicas=2,
    expected_replicas=2,
    expect="hang",
)
"""A member cannot train without its peer, and the peer keeps crashing or failing to heal."""
ANY = several(draw_any)
TAKEOVERS = several(draw_takeover)
HEALS = several(draw_schedule, kinds=["kill source", "bad heals", "crash", "join"])
DRIFTS = several(draw_schedule, kinds=["drift", "drift", "join", "crash"])
WRITES = several(draw_schedule, kinds=["lost writes", "unanswered writes", "crash", "join"])
SPLITS = several(draw_schedule, kinds=["split votes", "island", "suspend machine", "isolate", "crash"])
CRASHES_IN_TURNS = several(
    lambda seed: replace(draw_schedule(seed, kinds=["crash"]), num_ranks=2, num_places=2)
)

BUGS: list[tuple[Plant, str, Callable[[], Iterable[Schedule]]]] = [
    (forget_the_quorum_of_the_last_commit, "I1", SPLITS),
    (take_over_without_waiting_for_the_state, "I1", ONE_WHOLE),
    (a_refusal_is_a_proof_of_death, "I1", lambda: (replace(one, seed=one.seed + 5154) for one in REJECTED())),
    (a_ticket_counts_only_once_it_is_written, "I1", MUTE),
    (propose_without_compare, "I2", ANY),
    (a_delta_fits_any_quorum, "I2", ANY),
    (skip_rule_4, "I3", TAKEOVERS),
    (no_fence, "I3", TAKEOVERS),
    (a_recent_key_ends_with_the_lease, "I3", TAKEOVERS),
    (trust_a_lease_before_the_watches, "I3", NEW_KEEPER),
    (trust_old_news, "I3", RETURN),
    (believe_an_older_record, "I3", REPLACED),
    (compare_versions_by_step, "I4", SPLITS),
    (enter_the_next_quorum_when_one_is_ready, "planned", several(draw_planned)),
    (ranks_of_a_group_commit_one_by_one, "I1", SPLITS),
    (one_rank_of_a_group_saves_its_step, "I6", HEALS),
    (a_step_is_saved_although_somebody_has_to_heal, "I6", ANY),
    (a_salvage_has_no_time_limit, "I6", NO_QUORUM),
    (half_healed_member_votes, "I5", HEALS),
    (broken_state_is_a_source, "I5", HEALS),
    (the_vote_compares_no_states, "I10", DRIFTS),
    (a_drifted_member_serves_until_a_vote_finds_it, "I10", DRIFTS),
    (the_first_member_is_right, "I10", DRIFTS),
    (each_rank_of_a_group_compares_for_itself, "I10", DRIFTS),
    (effects_are_not_repeated, "I6", WRITES),
    (tickets_are_not_renewed, "I6", ANY),
    (quorums_are_formed_for_nobody, "I6", ANY),
    (a_question_is_asked_again_though_others_are_elsewhere, "I6", several(draw_questions)),
    (members_step_different_optimizers, "I1", several(draw_places)),
    (a_rank_goes_on_without_another_one_of_its_group, "I6", CRASHES_IN_TURNS),
    (wish_that_crosses_an_offer_counts, "I6", CROSSING),
    (suspects_are_taken_for_dead, "I7", several(draw_outage)),
    (wiped_quorum_is_not_put_back, "I8", several(draw_wipe)),
    (unrelated_quorum_is_taken_for_ours, "I8", CLASH),
    (number_quorums_after_the_checkpoint, "I9", several(draw_lives)),
    (a_checkpoint_of_the_current_version_skips_the_heal, "I4", several(draw_schedule, kinds=["crash"])),
    (members_of_the_last_quorum_train_on, "I11", several(draw_end)),
    (a_proposal_ignores_an_end_that_it_has_not_seen, "I11", several(draw_end)),
    (the_first_replica_starts_alone, "I12", several(draw_start)),
    (every_quorum_pauses_before_a_join, "I15", several(draw_flap)),
    (a_failed_heal_starts_no_pause, "I15", several(draw_flap)),
    (a_spare_joins_a_full_quorum, "I17", several(draw_schedule)),
    (hangs_are_not_detected, "I6", HANGS),
    (failures_of_peers_count, "I13", CRASH_LOOP),
    (any_abort_is_a_complaint, "I13", HANGS),
    (sections_are_ignored, "I13", HANGS),
    (any_rank_makes_progress_for_its_group, "I6", lambda: [draw_any(7043716)]),
    (an_evaluation_has_the_limit_of_a_step, "I16", several(draw_evaluation)),
    (nobody_waits_for_the_last_holder, "I16", several(draw_evaluation)),
    (the_last_holder_is_killed, "I16", several(draw_last_holder)),
    (any_live_peer_counts_as_a_holder, "I16", several(draw_last_holder)),
    (the_wait_for_a_member_counts_from_a_salvage, "I13", lambda: [replace(draw_any(8122564), seed=28)]),
    (the_first_quorum_waits_without_limit, "I6", several(draw_start)),
    (a_replaced_planned_quorum_is_forgotten, "planned", lambda: [draw_any(5044721)]),
    (quorum_ids_ignore_an_old_abort, "I6", lambda: [draw_any(5050423)]),
    (a_restored_quorum_is_taken_for_the_newest, "I9", lambda: itertools.islice(WIPED_PLAN(), 98, None)),
    (a_joiner_that_leaves_is_proposed_again, "I6", lambda: [draw_any(951035478)]),
    (revisions_outlive_their_lease, "I6", lambda: [LATE_WRITES]),
    (a_proposal_compares_only_the_revision, "I2", lambda: [draw_any(961003881)]),
    (a_busy_holder_is_replaced_like_a_vanished_one, "I1", lambda: [replace(draw_any(301002730), seed=3)]),
    (a_section_counts_only_after_a_complaint, "I1", lambda: [LONG_SECTION]),
    (
        only_the_writer_records_the_end,
        "I11",
        scripted(num_replicas=2, expected_replicas=2, num_steps=20, expect="failed save"),
    ),
    (
        a_peer_settles_what_the_writer_owes,
        "I24",
        scripted(num_replicas=2, expected_replicas=2, num_steps=20, expect="failed save"),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "invariant", "schedules"), BUGS, ids=[f"{b[1]}-{b[0].__name__}" for b in BUGS]
)
def test_the_check_of_each_invariant_catches_its_bug(
    plant: Plant,
    invariant: str,
    schedules: Callable[[], Iterable[Schedule]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The bug may also violate other invariants, but the expected violation must be detected."""
    plant(monkeypatch)
    seen_ = set()
    for schedule in schedules():
        outcome = run(schedule, member_class=machine.Member)
        seen_.add(outcome.invariant)
        assert outcome.invariant != "error", outcome.violation
        if outcome.invariant == invariant:
            monkeypatch.undo()
            assert not run(schedule).violation, "the schedule also fails without the planted bug"
            return
    pytest.fail(f"no violation of {invariant} in {MOST_SEEDS} schedules, only of {sorted(seen_)}")


def test_without_the_bug_a_salvage_ends_at_its_time_limit() -> None:
    """Random schedules do not check this limit, because a suspended rank exceeds it."""
    for schedule in itertools.islice(NO_QUORUM(), 10):
        outcome = run(schedule)
        assert not outcome.invariant, outcome.violation
