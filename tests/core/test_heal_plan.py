"""Every member derives the same heal plan from the same quorum."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.heal_plan import plan
from ftkit.core.model import BROKEN, FRESH, Quorum, QuorumMember, Version


def quorum(**versions: Version) -> Quorum:
    return Quorum(id=9, members=tuple(QuorumMember(r, f"{r}1", v) for r, v in sorted(versions.items())))


def test_members_with_the_highest_version_are_sources_and_the_others_heal() -> None:
    made = plan(quorum(a=Version(8, 101), b=Version(7, 101), c=Version(8, 101), d=FRESH), "b")
    assert made.version == Version(8, 101)
    assert made.sources == ("a", "c")
    assert made.healing == ("b", "d")
    assert made.heals
    assert (made.replica_rank, made.num_replicas) == (1, 4)


def test_the_same_step_of_an_older_quorum_is_not_up_to_date() -> None:
    """I4: b continued alone to step 101, and a has a different step 101."""
    assert plan(quorum(a=Version(7, 101), b=Version(8, 101)), "a").heals


def test_at_step_0_the_first_member_is_the_only_source() -> None:
    """Two newly built models differ, unless the user declares that they are equal."""
    made = plan(quorum(a=FRESH, b=FRESH), "b")
    assert made.sources == ("a",)
    assert made.heals
    without = plan(quorum(a=FRESH, b=FRESH), "b", init_sync=False)
    assert without.sources == ("a", "b")
    assert not without.heals


def test_a_partly_written_state_is_never_a_source_next_to_a_complete_one() -> None:
    """I5 also holds at step 0."""
    made = plan(quorum(a=BROKEN, b=FRESH), "a")
    assert made.sources == ("b",)
    assert made.heals
    assert plan(quorum(a=BROKEN, b=FRESH), "a", init_sync=False).heals


def test_a_newcomer_does_not_overwrite_a_member_that_has_begun_the_first_epoch() -> None:
    assert plan(quorum(a=FRESH, b=FRESH, c=FRESH), "a", new={"a"}).sources == ("b",)
    assert plan(quorum(a=FRESH, b=FRESH), "a", new={"a", "b"}).sources == ("a",)
    assert not plan(quorum(a=FRESH, b=FRESH), "a", new={"a"}, init_sync=False).heals


def test_a_replica_outside_of_the_quorum_has_no_plan() -> None:
    with pytest.raises(KeyError, match="x is not a member of quorum 9"):
        plan(quorum(a=FRESH), "x")


some_versions = st.builds(Version, st.integers(-1, 3), st.integers(0, 3))


@given(st.dictionaries(st.sampled_from("abcdef"), some_versions, min_size=1), st.booleans())
def test_the_plans_of_all_members_are_consistent(versions: dict[str, Version], init_sync: bool) -> None:
    """The members do not negotiate, so the plan must not depend on which member computes it."""
    made = [plan(quorum(**versions), r, init_sync=init_sync) for r in sorted(versions)]
    assert len({(m.version, m.sources, m.healing) for m in made}) == 1
    assert [m.replica_rank for m in made] == list(range(len(made)))
    first = made[0]
    assert first.sources
    assert not set(first.sources) & set(first.healing)
    assert all(versions[r] == first.version for r in first.sources)
    assert all(r in first.healing for r, v in versions.items() if v < first.version)
    assert [m.heals for m in made] == [r in first.healing for r in sorted(versions)]
