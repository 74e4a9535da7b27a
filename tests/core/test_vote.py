"""The vote: all members derive the same verdict."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.vote import ballot, tally

GOOD = {"ok": True, "next": 7, "quorum_id": 7, "step": 99}


def reduce(*ballots: list[int]) -> list[int]:
    """All-reduce with MAX."""
    return [max(column) for column in zip(*ballots, strict=True)]


def test_a_step_commits_when_all_members_vote_yes_for_the_same_step_and_quorum() -> None:
    good = ballot(**GOOD)  # type: ignore[arg-type]
    assert tally(reduce(good, good), participants=2, min_replicas=2).commit


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ({"ok": False}, "voted no"),
        ({"step": 98}, "different steps .98 to 99."),
        ({"quorum_id": 8}, "different quorums .7 to 8."),
    ],
)
def test_one_dissenting_ballot_prevents_the_commit_and_the_verdict_says_why(
    other: dict[str, int], why: str
) -> None:
    verdict = tally(
        reduce(ballot(**GOOD), ballot(**{**GOOD, **other})),  # type: ignore[arg-type]
        participants=2,
        min_replicas=1,
    )
    assert not verdict.commit
    with pytest.raises(AssertionError, match=why):
        raise AssertionError(verdict.why)


def test_too_few_participants_commit_nothing() -> None:
    good = ballot(**GOOD)  # type: ignore[arg-type]
    assert "1 participants, at least 2" in tally(good, participants=1, min_replicas=2).why


@pytest.mark.parametrize(("ready", "next_"), [((8, 8), 8), ((8, 7), 7), ((8, 9), 7)])
def test_the_next_quorum_is_entered_when_all_are_ready_for_it(ready: tuple[int, int], next_: int) -> None:
    """All members switch at the same step boundary, and a member that is not ready delays no step."""
    ballots = [ballot(**{**GOOD, "next": n}) for n in ready]  # type: ignore[arg-type]
    verdict = tally(reduce(*ballots), participants=2, min_replicas=1)
    assert (verdict.commit, verdict.next) == (True, next_)


votes = st.builds(
    ballot, ok=st.booleans(), next=st.integers(1, 4), quorum_id=st.integers(1, 3), step=st.integers(0, 3)
)


@given(st.lists(votes, min_size=1, max_size=5), st.integers(1, 4))
def test_the_reduced_ballots_give_the_same_verdict_as_all_ballots(
    ballots: list[list[int]], least: int
) -> None:
    """A MAX over a few integers keeps all information that the verdict needs."""
    verdict = tally(reduce(*ballots), participants=len(ballots), min_replicas=least)
    same = len({(b[3], b[5]) for b in ballots}) == 1
    assert verdict.commit == (same and not any(b[0] for b in ballots) and len(ballots) >= least)
    if verdict.commit and len({b[1] for b in ballots}) == 1:
        assert verdict.next == ballots[0][1]
