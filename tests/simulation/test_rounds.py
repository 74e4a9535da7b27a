"""Simulate the final round of local training, and test that the check of L8 catches planted bugs."""

import pytest

from ftkit.core import rounds
from ftkit.core.rounds import Need
from tests.simulation.rounds import check_end, draw_local
from tests.simulation.run import first_violation
from tests.simulation.seeds import fresh_seeds


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "seeds", [fresh_seeds(), pytest.param(range(1000), marks=pytest.mark.extended)], ids=["fresh", "many"]
)
def test_each_replica_ends_with_the_steps_of_all(seeds):
    """The loops have different lengths, and votes are lost in the last rounds."""
    assert not first_violation(map(draw_local, seeds), check_end)


def test_a_replica_with_a_state_trains_on_after_a_newcomer_has_ended_without_a_round():
    assert not first_violation([draw_local(260909874)], check_end)


def one_fragment_is_enough(patch):
    patch.setattr(rounds, "has_unsent", lambda done, sent: done > max(sent))


def the_lowest_need_counts(patch):
    original = rounds.need_of
    patch.setattr(rounds, "need_of", lambda *given, **more: -original(*given, **more))
    patch.setattr(Need, "is_idle", property(lambda self: self == -Need.NONE))


def the_last_steps_are_dropped(patch):
    patch.setattr(Need, "is_idle", Need.is_waiting)


def a_round_is_never_needless(patch):
    patch.setattr(rounds, "has_unsent", lambda *_: True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "words"),
    [
        (one_fragment_is_enough, "ends with"),
        (the_lowest_need_counts, "ends with"),
        (the_last_steps_are_dropped, "ends with"),
        (a_round_is_never_needless, "never end"),
    ],
)
def test_the_check_catches_its_bug(plant, words, monkeypatch):
    plant(monkeypatch)
    violation = first_violation(map(draw_local, range(50)), check_end).rpartition("\n")[2]
    assert violation.startswith("L8")
    assert words in violation
