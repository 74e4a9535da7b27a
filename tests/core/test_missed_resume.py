"""A newcomer whose script has loaded a step gives way to the peers that may have resumed there (C6)."""

from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.checkpoints import has_missed_resume
from ftkit.core.heal_plan import plan
from ftkit.core.model import BROKEN, FRESH, Version
from tests.support.quorums import quorum

LOADED = Version(8, 100)


def gives_way(*versions, after=0):
    """The first member is the newcomer."""
    formed = quorum(9, {f"r{rank}": version for rank, version in enumerate(versions)}, after=after)
    return has_missed_resume(formed, plan(formed, "r0"))


def test_a_newcomer_gives_way_to_a_peer_with_the_same_version():
    assert gives_way(LOADED, LOADED)
    assert gives_way(LOADED, LOADED, FRESH)


def test_the_only_holder_of_the_newest_version_keeps_it():
    assert not gives_way(LOADED)
    assert not gives_way(LOADED, FRESH)


def test_a_newcomer_that_is_healed_anyway_does_not_give_way():
    assert not gives_way(Version(8, 99), LOADED, LOADED)
    assert not gives_way(FRESH, LOADED, LOADED)


def test_a_newcomer_keeps_its_version_beside_an_older_trained_state():
    """If the peer gave way too, the third member's state would be the newest."""
    assert not gives_way(LOADED, LOADED, Version(7, 50))


def test_members_that_keep_training_have_not_resumed():
    assert not gives_way(LOADED, LOADED, after=8)


@given(st.lists(st.sampled_from([BROKEN, FRESH, Version(0, 100), Version(7, 50), LOADED]), min_size=1))
def test_giving_way_never_lets_an_older_state_win(versions):
    if gives_way(*versions):
        assert max(versions[1:]) == versions[0]
        assert all(version == versions[0] or version <= FRESH for version in versions)
