"""Choosing the correct state when members with the same version diverge, and healing the others."""

from __future__ import annotations

import pytest

from ftkit.core.drift import HeldState, choose, digest_of
from ftkit.core.model import Quorum, QuorumMember, Version
from ftkit.core.rank import Phase, Rank

NOW = Version(7, 100)
EVERY = 10


@pytest.mark.parametrize(
    ("held", "right"),
    [
        ([HeldState(5, 90), HeldState(4, 0), HeldState(5, 80)], 5),
        ([HeldState(0, 0), HeldState(0, 0), HeldState(4, 9)], 4),
        ([HeldState(5, 90), HeldState(4, 0)], 4),
        ([HeldState(5, 0), HeldState(4, 0)], 5),
        ([HeldState(5, 9), HeldState(4, 9), HeldState(4, 8), HeldState(5, 7)], 5),
    ],
    ids=["most", "who is behind has no say", "trained longest", "first in the list", "two against two"],
)
def test_the_majority_state_wins_and_the_longest_trained_member_breaks_a_tie(
    held: list[HeldState], right: int
) -> None:
    """The docstring of `StateDiffers` promises this rule."""
    assert choose(held) == right


def test_the_hash_of_a_group_changes_when_one_rank_diverges() -> None:
    """Each rank holds a part of the state, so one diverged rank makes the whole group diverge."""
    assert len({digest_of(words) for words in ([3, 4], [4, 3], [3, 5], [3], [3, -4])}) == 5
    assert 0 < digest_of([]) < 1 << 62


def meet(number: int, digests: dict[str, int], ranks: dict[str, Rank], **places: int) -> None:
    """Let the members enter a quorum, and exchange their hashes if that is the next phase."""
    entries = tuple(QuorumMember(name, name, rank.version) for name, rank in ranks.items())
    for rank in ranks.values():
        rank.apply_group_status(rank.group_status(0.0), 0.0)
        assert rank.offer(Quorum(id=number, members=entries))
    greetings = highest([rank.greeting() for rank in ranks.values()])
    for rank in ranks.values():
        rank.met(greetings)
    if all(rank.phase is Phase.COMPARING for rank in ranks.values()):
        told = highest(
            [rank.holding(digests[name], place=places.get(name, 0)) for name, rank in ranks.items()]
        )
        for rank in ranks.values():
            rank.compared(told)


def highest(rows: list[list[int]]) -> list[int]:
    return [max(column) for column in zip(*rows, strict=True)]


def vote(digests: dict[str, int], ranks: dict[str, Rank], *, finite: bool = True) -> bool:
    """Let all members make a step, and return whether it was committed."""
    for rank in ranks.values():
        rank.begin()
    compared = {name: digests[name] if rank.compares(finite=finite) else 0 for name, rank in ranks.items()}
    reduced = highest([rank.ballot(ok=True, ready=None, digest=compared[n]) for n, rank in ranks.items()])
    committed = {rank.conclude(rank.count(reduced)) for rank in ranks.values()}
    assert len(committed) == 1
    if committed == {True}:
        for rank in ranks.values():
            rank.applied()
    return committed == {True}


def heal(ranks: dict[str, Rank]) -> None:
    """Complete the heal on all members."""
    for rank in ranks.values():
        assert rank.plan is not None
        if rank.plan.heals:
            rank.begin_heal()
            rank.end_heal()
        rank.healed()


def three() -> dict[str, Rank]:
    ranks = {name: Rank(name, digest_every=EVERY) for name in "abc"}
    for rank in ranks.values():
        rank.version = NOW
    return ranks


EQUAL = dict.fromkeys("abc", 1)
B_DIFFERS = {**EQUAL, "b": 2}


def test_a_divergence_is_found_at_the_next_comparison_and_healed() -> None:
    """The step that finds the divergence is repeated, and no other work is lost."""
    ranks = three()
    meet(8, EQUAL, ranks)
    assert vote(EQUAL, ranks)
    for _ in range(EVERY - 1):
        assert vote(B_DIFFERS, ranks), "states are not compared in these steps"
    assert not vote(B_DIFFERS, ranks)
    meet(9, B_DIFFERS, ranks)
    for rank in ranks.values():
        assert rank.plan is not None
        assert (rank.plan.drifted, rank.plan.sources) == (("b",), ("a", "c"))
        assert rank.phase is Phase.HEALING
    heal(ranks)
    assert vote(EQUAL, ranks)


def test_non_finite_gradients_trigger_a_comparison_before_the_update() -> None:
    """The update would corrupt all states equally. If no member has diverged, it is applied."""
    ranks = three()
    meet(8, EQUAL, ranks)
    assert vote(EQUAL, ranks)
    assert vote(EQUAL, ranks, finite=False)
    assert vote(B_DIFFERS, ranks)
    assert not vote(B_DIFFERS, ranks, finite=False)


def test_a_diverged_member_is_no_source_even_before_the_next_regular_comparison() -> None:
    """I10: a joining replica receives parts of the state from all members."""
    ranks = three()
    ranks["d"] = Rank("d", digest_every=EVERY)
    meet(8, {**B_DIFFERS, "d": 3}, ranks)
    plan = ranks["d"].plan
    assert plan is not None
    assert (plan.sources, plan.healing, plan.drifted) == (("a", "c"), ("b", "d"), ("b",))


def test_states_are_compared_again_after_the_first_step_of_a_healed_member() -> None:
    """A script that mishandles a rejoin diverges in that step."""
    ranks = three()
    ranks["b"].version = Version(7, 99)
    for rank in ranks.values():
        rank.version = Version(7, rank.version.step + 3)
    meet(8, EQUAL, ranks)
    heal(ranks)
    assert vote(EQUAL, ranks)
    assert not vote(B_DIFFERS, ranks)


@pytest.mark.parametrize(("calm", "again"), [(False, True), (True, False)])
def test_a_member_that_diverges_twice_in_a_row_is_not_healed_again(calm: bool, again: bool) -> None:
    """Repeated divergence has a systematic cause, unlike an occasional bit flip."""
    ranks = three()
    meet(8, EQUAL, ranks)
    assert not vote(B_DIFFERS, ranks)
    meet(9, B_DIFFERS, ranks)
    heal(ranks)
    for _ in range(2 * EVERY if calm else EVERY):
        assert vote(EQUAL, ranks)
    assert not vote(B_DIFFERS, ranks)
    meet(10, B_DIFFERS, ranks)
    assert {name: rank.drift.own_again for name, rank in ranks.items()} == {
        "a": False,
        "b": again,
        "c": False,
    }


def test_a_member_that_missed_a_divergence_learns_of_it_at_the_next_rendezvous() -> None:
    """The result of a vote may not reach a member, but all members must enter the same phase."""
    ranks = three()
    meet(8, EQUAL, ranks)
    for rank in ranks.values():
        rank.begin()
    reduced = highest([r.ballot(ok=True, ready=None, digest=B_DIFFERS[n]) for n, r in ranks.items()])
    for name, rank in ranks.items():
        assert not rank.conclude(rank.count(None if name == "a" else reduced))
    meet(9, B_DIFFERS, ranks)
    assert {rank.phase for rank in ranks.values()} == {Phase.HEALING}


def test_salvaging_a_step_does_not_wait_for_a_hash() -> None:
    """Comparing states must not slow down the recovery from a kill."""
    ranks = three()
    meet(8, EQUAL, ranks)
    del ranks["c"]
    for rank in ranks.values():
        rank.begin()
        rank.fail("c died")
        rank.apply_group_status(rank.group_status(0.0, can_salvage=True), 0.0)
    meet(9, EQUAL, ranks)
    assert {rank.phase for rank in ranks.values()} == {Phase.COMPUTING}


@pytest.mark.parametrize(("place", "question", "drifted"), [(0, 0, ("b",)), (1, 0, ()), (0, 1, ())])
def test_a_member_elsewhere_in_its_loop_heals_but_has_not_diverged(place, question, drifted) -> None:
    """It has edited its weights in an epoch that its peer had yet to begin when a third joined."""
    ranks = {name: Rank(name, digest_every=50) for name in "abc"}
    for name in "ab":
        ranks[name].version, ranks[name].trains_since = Version(1, 4), 0
    ranks["b"].note_question(question)
    meet(2, {"a": 7, "b": 8, "c": 9}, ranks, b=place)
    assert {(rank.plan.healing, rank.plan.drifted) for rank in ranks.values()} == {(("b", "c"), drifted)}
