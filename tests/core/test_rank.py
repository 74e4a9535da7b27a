"""The phases of a single rank. The simulation tests many ranks together."""

from __future__ import annotations

import pytest

from ftkit.core.iteration import Iteration
from ftkit.core.model import BROKEN, FRESH, Quorum, QuorumMember, Version
from ftkit.core.rank import ALL_LEAVE, ITERATION_S, LEAVE_S, SERVES_AGAIN, Phase, Rank

MINE = Version(6, 99)


def quorum(number: int, names: str = "ab", after: int = 0) -> Quorum:
    return Quorum(id=number, members=tuple(QuorumMember(r, f"{r}1", MINE) for r in names), after=after)


def go_on(rank: Rank, now: float = 0.0) -> Phase:
    """Run the status exchange of a rank that is alone in its group, and return its next phase."""
    rank.apply_group_status(rank.group_status(now), now)
    return rank.phase


def greet(
    rank: Rank, *others: Version, cannot: int = 0, question: int = 0, loop: Iteration | None = None
) -> None:
    """Run the rendezvous with members that have these versions.

    `question` and `loop` describe one of them.
    """
    mine = rank.greeting()
    asked = [max(mine[2], question), max(mine[3], -question)]
    position = (loop or rank.loop).position
    places = map(max, mine[4:6], (position, -position))
    versions = [*mine[6:9], *(x for v in others for x in (*v, mine[8]))]
    greetings = [max(mine[0], cannot), mine[1], *asked, *places, *versions]
    rank.met(greetings)


def ready(number: int = 7, **more: int) -> Rank:
    """Return a rank that can begin a step of quorum 7, with one other member."""
    rank = Rank("a", **more)
    rank.version = MINE
    assert rank.offer(quorum(number))
    greet(rank, MINE)
    assert go_on(rank) is Phase.READY
    return rank


def voting(following: Quorum | None = None, **more: int) -> Rank:
    """Return a rank that has voted on its first step."""
    rank = ready(**more)
    rank.begin()
    if following is not None:
        assert rank.offer(following)
    assert rank.ballot(ok=True, ready=following)[0] == 0
    return rank


def test_the_version_of_a_committed_step_names_its_quorum() -> None:
    rank = voting()
    assert rank.conclude(rank.count([0, 7, -7, 99, -99, 7, -7, 0, 0, 0, 0]))
    assert rank.phase is Phase.APPLYING
    rank.applied()
    assert (rank.phase, rank.version) == (Phase.READY, Version(7, 100))


def test_all_ranks_of_a_group_commit_or_none_does() -> None:
    """Each rank has voted only with its counterparts in the other groups."""
    rank = voting()
    mine = rank.count([0, 7, -7, 99, -99, 7, -7, 0, 0, 0, 0])
    assert not rank.conclude([1, *mine[1:]])
    assert go_on(rank) is Phase.OUT
    assert rank.version == MINE


def test_a_failed_vote_leaves_the_version_unchanged() -> None:
    """The other members may have committed, in which case this member heals (I4)."""
    rank = voting()
    assert not rank.conclude(rank.count(None))
    assert go_on(rank) is Phase.OUT
    assert (rank.version, rank.want(offered=7).left) == (MINE, 7)


def test_the_next_quorum_is_entered_at_the_vote_in_which_all_are_ready() -> None:
    following = quorum(8, "abc", after=7)
    for newest, phase, number in [(8, Phase.MEETING, 8), (7, Phase.READY, 7)]:
        rank = voting(following)
        assert rank.conclude(rank.count([0, 8, -newest, 99, -99, 7, -7, 0, 0, 0, 0]))
        rank.applied()
        assert (rank.phase, rank.quorum and rank.quorum.id) == (phase, number)


def test_a_member_that_the_next_quorum_excludes_leaves_at_the_vote() -> None:
    rank = voting(quorum(8, "b", after=7))
    rank.leave("drain", 0.0)
    rank.conclude(rank.count([0, 8, -8, 99, -99, 7, -7, 0, 0, 0, 0]))
    rank.applied()
    assert go_on(rank) is Phase.LEAVING
    assert rank.planned


def test_all_members_can_leave_with_one_vote() -> None:
    """When a whole job is stopped, its members stop at the same step."""
    for other, phase in [(ALL_LEAVE, Phase.LEAVING), (7, Phase.READY)]:
        rank = ready()
        rank.leave("SIGTERM", 0.0)
        rank.begin()
        mine = rank.ballot(ok=True, ready=None)[1]
        assert rank.conclude(
            rank.count([0, max(mine, other), max(-mine, -other), 99, -99, 7, -7, 0, 0, 0, 0])
        )
        rank.applied()
        assert (go_on(rank), rank.version) == (phase, Version(7, 100))


def test_a_leaving_member_waits_briefly_for_a_quorum_without_it() -> None:
    rank = ready()
    rank.leave("SIGTERM", 10.0)
    assert go_on(rank, 10.0) is Phase.READY
    assert go_on(rank, 10.0 + LEAVE_S) is Phase.LEAVING
    assert not rank.planned


def move(rank: Rank, place: int) -> None:
    """End the step, with this place predicted for the next one."""
    rank.loop.turns.following = place
    rank.loop.end()


def test_a_leaving_member_completes_an_iteration_with_several_updates_unless_that_takes_long() -> None:
    """The last checkpoint of a preempted GAN would otherwise hold the critic's update alone."""
    rank = ready()
    rank.begin()
    rank.leave("SIGTERM", 10.0)
    move(rank, 1)
    assert ALL_LEAVE not in rank.ballot(ok=True, ready=None)
    assert not rank.leaves_now(10.0 + LEAVE_S)
    assert rank.leaves_now(10.0 + ITERATION_S)
    move(rank, 0)
    assert ALL_LEAVE in rank.ballot(ok=True, ready=None)
    assert rank.leaves_now(10.0 + LEAVE_S)


@pytest.mark.parametrize("switch", [False, True])
def test_a_partly_applied_update_marks_the_state_as_broken(switch: bool) -> None:
    """I5. If the vote also enters another quorum, the member heals there and the others lose no step."""
    following = quorum(8, after=7) if switch else None
    rank = voting(following)
    to = 8 if switch else 7
    rank.conclude(rank.count([0, to, -to, 99, -99, 7, -7, 0, 0, 0, 0]))
    rank.broke("out of memory")
    assert rank.version == BROKEN < FRESH
    assert go_on(rank) is (Phase.MEETING if switch else Phase.OUT)
    if switch:
        greet(rank, Version(7, 100))
        assert rank.phase is Phase.HEALING
        assert rank.plan is not None
        assert rank.plan.heals


def test_a_half_healed_member_votes_no() -> None:
    """I5."""
    rank = ready()
    rank.begin_heal()
    rank.begin()
    assert rank.ballot(ok=True, ready=None)[0] == 1


def test_no_replica_joins_in_the_middle_of_a_loop_with_several_steps() -> None:
    """With several optimizers, each makes its own step, and all members must continue with the same one."""
    rank = ready()
    following = quorum(8, "abc", after=7)
    assert rank.offer(following)
    for place, number in ((1, 7), (0, 8)):
        move(rank, place)
        want = rank.want(offered=8)
        assert want.shrink_only is want.few_will_do is (rank.loop.place > 0)
        rank.phase = Phase.COMPUTING
        assert rank.ballot(ok=True, ready=following)[1] == number


@pytest.mark.parametrize(("other", "again"), [(2, True), (0, False), (3, False)])
def test_a_collective_between_steps_is_repeated_only_if_no_member_has_its_result(
    other: int, again: bool
) -> None:
    """A member that has the result is already at its next collective or step, and would not take part."""
    rank = ready(min_replicas=3)
    rank.fail("c has died")
    go_on(rank)
    rank.question = 2
    want = rank.want(offered=7)
    assert (want.shrink_only, want.few_will_do) == (True, True)
    assert rank.offer(quorum(8))
    greet(rank, MINE, question=other)
    assert rank.all_ask is again
    assert not rank.lacks_members
    rank.question = 0
    assert rank.lacks_members  # a step needs more members


def test_a_member_that_cannot_send_its_state_refuses_joiners_for_a_while() -> None:
    """It would otherwise fail with every joiner, and exit with the only copy of the state."""
    rank = ready()
    following = quorum(8, "abc", after=7)
    assert rank.offer(following)
    rank.could_not_serve()
    assert (rank.want(offered=8).shrink_only, rank.want(offered=8).few_will_do) == (True, False)
    assert rank.ballot(ok=True, ready=following)[1] == 7
    rank.version = Version(7, MINE.step + SERVES_AGAIN)
    assert not rank.want(offered=8).shrink_only


def fail_in_step(can_salvage: bool = True) -> Rank:
    """Return a rank whose peer has died during a step, after the status exchange with its group."""
    rank = ready()
    rank.begin()
    rank.fail("b died")
    rank.apply_group_status(rank.group_status(0.0, can_salvage=can_salvage), 0.0)
    return rank


@pytest.mark.parametrize(
    ("cannot", "other", "phase"),
    [(0, MINE, Phase.COMPUTING), (1, MINE, Phase.READY), (0, FRESH, Phase.HEALING)],
)
def test_a_step_is_salvaged_if_all_members_can_continue_it(cannot: int, other: Version, phase: Phase) -> None:
    rank = fail_in_step()
    assert rank.want(offered=7).shrink_only
    assert rank.offer(quorum(8))
    greet(rank, other, cannot=cannot)
    assert go_on(rank) is phase
    assert not rank.resumes


def test_a_member_that_is_ahead_in_its_loop_continues_alone_to_the_top() -> None:
    """The others are about to begin the step that it has lost, and would average it with its next step."""
    rank = fail_in_step()
    rank.loop.turns.load(None, [3])
    move(rank, 0)
    rank.loop.begin()
    assert rank.offer(quorum(8))
    greet(rank, MINE, cannot=1, loop=Iteration())
    for following, counts in ((1, False), (2, False), (0, True)):
        assert rank.loop.is_out_of_step
        move(rank, following)
        assert go_on(rank) is Phase.READY
        rank.begin()
        assert (rank.phase is Phase.COMPUTING) is counts


def test_an_iteration_that_ends_earlier_than_predicted_brings_the_rank_back_in_step() -> None:
    """No vote follows its last update, and the rank would otherwise lose the whole next iteration."""
    loop = Iteration()
    loop.turns.load(None, [3])
    loop.turns.begin_batch(lambda: True)
    for can_commit in (True, False):
        loop.begin(can_commit=can_commit)
        loop.turns.take(loop)
        loop.end()
    assert (loop.place, loop.is_out_of_step) == (2, True)
    loop.turns.end_batch(is_whole=False)
    assert (loop.place, loop.is_out_of_step) == (0, False)
    loop.turns.begin_batch(lambda: True)
    for _ in range(3):
        loop.begin()
        assert not loop.is_out_of_step
        loop.turns.take(loop)
        loop.end()


def test_a_rank_waits_for_a_rank_of_its_group_that_is_still_in_a_lost_step() -> None:
    """The ranks share the script's collectives, such as FSDP's, and must run each step together."""
    rank = ready()
    words = rank.group_status(0.0)
    rank.apply_group_status([*words[:-1], 1], 0.0)
    assert rank.loop.is_ahead
    rank.apply_group_status(words, 0.0)
    assert not rank.loop.is_ahead


def test_a_step_that_is_lost_for_one_rank_of_a_group_is_lost_for_all() -> None:
    """One rank would otherwise wait for a quorum while the others wait for it in the script's collective."""
    assert not fail_in_step(can_salvage=False).resumes
    rank = ready()
    rank.begin()
    words = rank.group_status(0.0, can_salvage=True)
    rank.apply_group_status([1, 0, 1, *words[3:]], 0.0)
    assert (rank.phase, rank.resumes, bool(rank.error)) == (Phase.COMPUTING, False, True)
    saved = ready()
    saved.begin()
    saved.apply_group_status([1, 0, 0, *words[3:]], 0.0)
    assert (saved.phase, saved.resumes) == (Phase.OUT, True), "with the others, though it had no error itself"


def test_a_leaving_member_abandons_the_step_that_it_is_salvaging() -> None:
    """The keeper will not offer it another quorum."""
    rank = fail_in_step()
    rank.leave("SIGTERM", 1.0)
    assert go_on(rank, 1.0) is Phase.LEAVING


def test_an_interrupted_vote_ends_the_quorum() -> None:
    """The script's signal handler has raised an exception, and the script has caught it."""
    assert go_on(voting()) is Phase.OUT


def test_the_failure_of_a_quorum_may_be_reported_before_its_offer() -> None:
    rank = ready()
    rank.fail("c died", quorum_id=8)
    assert not rank.error
    rank.fail("b died")
    go_on(rank)
    assert rank.offer(quorum(8))
    assert rank.error == "c died"


def test_a_rank_that_left_a_quorum_does_not_enter_its_planned_successor() -> None:
    rank = ready()
    rank.fail("b died")
    go_on(rank)
    assert not rank.offer(quorum(8, after=7))
    assert rank.offer(quorum(9, after=8)), "but it may join those who have gone on"


@pytest.mark.parametrize("place", [0, 1])
def test_only_a_whole_iteration_ends_a_row_of_failures(place: int) -> None:
    """A GAN whose critic commits and whose generator always fails would repeat one batch for ever."""
    rank = Rank("a", max_retries=2)
    for number in range(1, 4):
        rank.offer(quorum(number, "a"))
        greet(rank)
        rank.begin()
        move(rank, place)
        assert rank.conclude(rank.count(rank.ballot(ok=True, ready=None)))
        rank.applied()
        rank.fail("out of memory", own=True)
        go_on(rank)
    assert bool(rank.gave_up) == bool(place)


@pytest.mark.parametrize("has_joiner", [False, True])
def test_other_data_positions_after_a_join_make_the_members_compare_states(has_joiner: bool) -> None:
    """Otherwise most steps would fail until the next periodic comparison."""
    rank = voting(digest_every=50)
    rank.has_joiner = has_joiner
    assert not rank.conclude(rank.count([0, 7, -7, 99, -99, 7, -7, 0, 0, 2, -1]))
    assert rank.drift.found == has_joiner


def test_a_rank_gives_up_after_too_many_failures() -> None:
    rank = Rank("a", max_retries=2)
    for number in range(1, 4):
        assert not rank.gave_up
        rank.offer(quorum(number))
        greet(rank, FRESH)
        rank.fail("out of memory", own=True)
        go_on(rank)
    assert "this replica caused 3 failures in a row: out of memory" in rank.gave_up
