"""Simulate a writer that dies after its loop, and test that the checks of I24 catch planted bugs."""

from functools import partial

import pytest
from msgspec.structs import replace

from ftkit.core import ending, failures
from ftkit.core.ending import PeerDuty
from tests.simulation import keeper
from tests.simulation.ending import DELAYS, check_repeated, check_result, draw_ending
from tests.simulation.run import first_violation, run
from tests.simulation.seeds import fresh_seeds

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
each_range = pytest.mark.parametrize(
    "seeds", [fresh_seeds(), pytest.param(range(1000), marks=pytest.mark.extended)], ids=["fresh", "many"]
)
draw_delays = partial(draw_ending, kinds=DELAYS)


@each_range
def test_the_file_is_complete_or_the_job_fails(seeds):
    assert not first_violation(map(draw_ending, seeds), check_result)


@each_range
def test_the_peers_let_a_restarted_writer_save(seeds):
    """Failing the job would be safe too, but it would lose the training."""
    assert not first_violation(map(draw_delays, seeds), check_repeated)


def test_a_peer_that_has_missed_the_last_vote_and_outlives_the_restarted_writer_leaves():
    assert not first_violation([draw_ending(356)], check_result)


def test_some_schedules_serve_a_restart_and_others_fail_the_job():
    results = [run(draw_ending(seed)).checks.job.observer for seed in range(30)]
    assert any(result.num_served and result.saved for result in results)
    assert any(2 in result.codes.values() for result in results)


def replace_duty(patch, right, wrong):
    original = ending.review_stay

    def review_stay(*given, **more):
        duty = original(*given, **more)
        return wrong if duty is right else duty

    patch.setattr(ending, "review_stay", review_stay)


def the_peers_do_not_wait_for_a_restart(patch):
    replace_duty(patch, PeerDuty.AWAIT_RESTART, PeerDuty.RECORD)


def the_peers_wait_without_limit(patch):
    replace_duty(patch, PeerDuty.GO, PeerDuty.WAIT)


def a_restart_is_taken_for_the_dead_start(patch):
    patch.setattr(ending, "restarted_writer", lambda *_: False)


def a_peer_records_that_nothing_is_owed(patch):
    patch.setattr(keeper, "merge_ends", lambda _, own: replace(own, owed_by=None))


def a_restart_ignores_what_it_owes(patch):
    patch.setattr(failures, "failure_after_training", lambda *_: None)


@pytest.mark.parametrize(
    ("plant", "words"),
    [
        (the_peers_do_not_wait_for_a_restart, "have not let the writer save"),
        (the_peers_wait_without_limit, "I6"),
        (a_restart_is_taken_for_the_dead_start, "have not let the writer save"),
        (a_peer_records_that_nothing_is_owed, "but the file holds None"),
        (a_restart_ignores_what_it_owes, "all exit with 0"),
    ],
)
def test_each_check_catches_its_bug(plant, words, monkeypatch):
    plant(monkeypatch)
    assert any(words in run(draw_delays(seed), watch=check_repeated).violation for seed in range(100))
