"""Simulate jobs with a planned batch, and test that the checks of I25 catch planted bugs."""

from dataclasses import replace

import pytest

from ftkit.config import settings
from ftkit.core import draw
from ftkit.core.draw import BatchRule
from ftkit.core.ledger import Ledger
from ftkit.runtime.step.planned import PlannedBatch
from ftkit.runtime.step.training_step import TrainingStep
from tests.simulation.planned import draw_plan, draw_skips
from tests.simulation.run import first_violation, run
from tests.simulation.seeds import fresh_seeds

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
each_range = pytest.mark.parametrize(
    "seeds",
    [fresh_seeds()[:40], pytest.param(range(600), marks=pytest.mark.extended)],
    ids=["fresh", "many"],
)


@each_range
def test_each_planned_batch_counts_once_in_its_step_whoever_is_present(seeds):
    assert not first_violation(map(draw_plan, seeds))


@each_range
def test_the_members_agree_to_average_late_after_a_skipped_backward_pass(seeds):
    """Members that average at different points would wait for each other in every step."""
    assert not first_violation(map(draw_skips, seeds))


def test_the_schedules_commit_steps_with_absent_replicas_and_with_spares():
    jobs = [run(draw_plan(seed)).checks.job for seed in range(20)]
    assert any(min(job.observer.sizes) < max(job.observer.sizes) == job.planned_replicas for job in jobs)
    assert any(len(job.replicas) > job.planned_replicas for job in jobs)


def change_draws(patch, change):
    original = draw.make_draw
    patch.setattr(draw, "make_draw", lambda *given: change(original(*given)))


def a_slot_has_no_taker(patch):
    change_draws(patch, lambda one: replace(one, parts=one.parts[: len(one.ranks)]))


def a_slot_is_taken_twice(patch):
    def copies(one):
        return (part._replace(taker=one.ranks[0]) for part in one.parts[len(one.ranks) :])

    change_draws(patch, lambda one: replace(one, parts=(*one.parts, *copies(one))))


def the_divisor_counts_the_present_ranks(patch):
    change_draws(patch, lambda one: replace(one, divisor=len(one.ranks)))


def a_seed_names_the_rank(patch):
    def reseeded(one):
        return (part._replace(seed=(0, 0, one.ranks.index(part.taker))) for part in one.parts)

    change_draws(patch, lambda one: replace(one, parts=tuple(reseeded(one))))


def a_draw_takes_a_batch_for_each_present_rank(patch):
    patch.setattr(BatchRule, "count", lambda _, ranks: len(ranks))


def a_commit_does_not_move_the_ledger(patch):
    patch.setattr(Ledger, "commit", lambda self, _: self.put_back())


def a_step_is_salvaged_with_its_stale_draw(patch):
    patch.setattr(TrainingStep, "_may_salvage", lambda _: True)


def more_members_than_the_plan_are_admitted(patch):
    original = settings._derive

    def derive(found, origin):
        original(found, origin)
        found["max_replicas"] = 0

    patch.setattr(settings, "_derive", derive)


def each_member_averages_late_by_its_own_knowledge(patch):
    original = PlannedBatch._read_opening
    patch.setattr(PlannedBatch, "_read_opening", lambda self, _: original(self, [self._has_seen_skip]))


def only_the_member_that_has_skipped_remembers(patch):
    patch.setattr(PlannedBatch, "_read_opening", lambda self, told: setattr(self, "averages_late", any(told)))


def a_skip_is_not_recorded(patch):
    patch.setattr(PlannedBatch, "note_skip", lambda _: True)


@pytest.mark.parametrize(
    ("plant", "schedule", "words"),
    [
        (a_slot_has_no_taker, draw_plan, "counts 0 times"),
        (a_slot_is_taken_twice, draw_plan, "counts 2 times"),
        (the_divisor_counts_the_present_ranks, draw_plan, "counts 3/2 times"),
        (a_seed_names_the_rank, draw_plan, "I25: batch"),
        (a_draw_takes_a_batch_for_each_present_rank, draw_plan, "I25: batch"),
        (a_commit_does_not_move_the_ledger, draw_plan, "times in step 2"),
        (a_step_is_salvaged_with_its_stale_draw, draw_plan, "counts 0 times"),
        (more_members_than_the_plan_are_admitted, draw_plan, "has no part"),
        (each_member_averages_late_by_its_own_knowledge, draw_skips, "at another point"),
        (only_the_member_that_has_skipped_remembers, draw_skips, "has forgotten"),
        (a_skip_is_not_recorded, draw_skips, "I6"),
    ],
)
def test_each_check_catches_its_bug(plant, schedule, words, monkeypatch):
    plant(monkeypatch)
    seed = next((seed for seed in range(60) if words in run(schedule(seed)).violation), None)
    assert seed is not None
    monkeypatch.undo()
    assert not run(schedule(seed)).violation, "the schedule also fails without the planted bug"
