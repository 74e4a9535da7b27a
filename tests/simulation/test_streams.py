"""Simulate joins whose moments arrive during the first step, and test that planted bugs are caught."""

from __future__ import annotations

import random
from dataclasses import replace

import msgspec
import pytest

from ftkit.core.model import BROKEN
from ftkit.core.rank import LEAVE_S, Rank
from tests.simulation import streams
from tests.simulation.faults import Fault
from tests.simulation.run import Schedule, draw_join, draw_planned, draw_saving, run
from tests.simulation.streams import SavingStreamingProcess, StreamingProcess
from tests.simulation.trainer import Process


def draw_deaths(seed: int) -> Schedule:
    """Draw a schedule in which a source, the joiner or all members fail soon after a join has begun."""
    rng = random.Random(f"stream {seed}")
    num, at = rng.choice((1, 2, 2, 3)), rng.uniform(2.0, 3.0)
    what = rng.choice(
        ("crash", "crash", "lose peers", "drain", "stop trainer", "isolate", "hang for a while")
    )
    who = num if what == "lose peers" else rng.randrange(num + 1)
    faults = (Fault(at, "join"), Fault(at + rng.uniform(0.5, 1.8), what, who, rng.uniform(0.3, 5.0)))
    saves = seed % 2 == 1
    return Schedule(seed, num, num_ranks=1 if saves else rng.choice((1, 2)), faults=faults, saves=saves)


def streaming(draw, seed):
    return replace(draw(seed), streams=True)


SEEDS = pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.extended)], ids=["first", "more"]
)


def check_streams(draw, seeds):
    """Check the invariants, and return the schedule and the reason of each step that a member has lost."""
    num_streams, failures = 0, []
    for seed in seeds:
        outcome = run(streaming(draw, seed))
        assert not outcome.violation, run(outcome.schedule, keep_story=True)
        num_streams += outcome.checks.job.num_streams
        failures += [(outcome.schedule, why) for _, _, why in outcome.checks.failures]
    assert num_streams
    return failures


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("draw", [draw_deaths, draw_join, draw_saving])
@SEEDS
def test_no_schedule_with_streams_breaks_an_invariant(draw, seeds):
    check_streams(draw, seeds)


@pytest.mark.slow
@pytest.mark.timeout(600)
@SEEDS
def test_only_a_drain_among_groups_of_several_ranks_may_cost_a_step_during_a_long_stream(seeds):
    """One rank may vote before the drain, while another still waits for the stream.

    That vote cannot agree on the next quorum, and afterwards the leaving replica has no time left for another
    step (`LEAVE_S`). A join must never cost a step.
    """
    for schedule, why in check_streams(lambda seed: replace(draw_planned(seed), expect=""), seeds):
        assert schedule.num_ranks > 1, schedule
        assert why.endswith(": drain"), schedule


@pytest.mark.slow
@pytest.mark.timeout(600)
@SEEDS
def test_a_drain_costs_no_step_if_the_streams_are_shorter_than_its_wait(monkeypatch, seeds):
    monkeypatch.setattr(streams, "STREAM_S", [seconds for seconds in streams.STREAM_S if seconds < LEAVE_S])
    check_streams(draw_planned, seeds)


def a_joiner_keeps_its_version_when_the_stream_breaks(patch):
    leave_quorum = Rank.leave_quorum

    def leave(self, why):
        self.lacks_moments = False
        leave_quorum(self, why)

    patch.setattr(Rank, "leave_quorum", leave)


def a_joiner_that_claims_its_version_is_believed(patch):
    a_joiner_keeps_its_version_when_the_stream_breaks(patch)
    patch.delattr(StreamingProcess, "tell")
    patch.delattr(StreamingProcess, "_compute")


def a_joiner_may_serve_and_store_during_the_stream(patch):
    patch.setattr(Rank, "held", property(lambda self: self.version if self.role.may_serve else BROKEN))


def a_joiner_writes_a_share_before_its_first_commit(patch):
    begin = SavingStreamingProcess._begin

    def begin_as_source(self, quorum, *rest, **options):
        plan = self.rank.plan
        self.rank.plan = msgspec.structs.replace(plan, sources=plan.sources + plan.healing)
        begin(self, quorum, *rest, **options)
        self.rank.plan = plan

    patch.setattr(SavingStreamingProcess, "_begin", begin_as_source)


def the_members_do_not_wait_for_the_stream(patch):
    patch.setattr(StreamingProcess, "_vote", Process._vote)


def a_joiner_votes_for_the_step_during_the_stream(patch):
    the_members_do_not_wait_for_the_stream(patch)
    ballot = Rank.ballot
    patch.setattr(Rank, "ballot", lambda self, **given: [0, *ballot(self, **given)[1:]])


def a_source_updates_whatever_the_joiner_votes(patch):
    the_members_do_not_wait_for_the_stream(patch)
    count = Rank.count

    def count_as_yes(self, reduced):
        return count(self, reduced if reduced is None or self.lacks_moments else [0, *reduced[1:]])

    patch.setattr(Rank, "count", count_as_yes)
    patch.delattr(StreamingProcess, "_perform")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "draw", "violation"),
    [
        (a_joiner_keeps_its_version_when_the_stream_breaks, draw_deaths, "claims"),
        (a_joiner_that_claims_its_version_is_believed, draw_deaths, "serves a half-written state"),
        (a_joiner_that_claims_its_version_is_believed, draw_deaths, "votes ok with a half-written state"),
        (a_joiner_may_serve_and_store_during_the_stream, draw_deaths, "may serve or store"),
        (a_joiner_writes_a_share_before_its_first_commit, draw_deaths, "writes a checkpoint"),
        (a_joiner_votes_for_the_step_during_the_stream, draw_deaths, "votes ok with a half-written state"),
        (a_source_updates_whatever_the_joiner_votes, draw_deaths, "has updated the moments"),
        (the_members_do_not_wait_for_the_stream, draw_planned, "a member voted no"),
    ],
)
def test_each_check_catches_its_bug(plant, draw, violation, monkeypatch):
    plant(monkeypatch)
    assert any(violation in run(streaming(draw, seed)).violation for seed in range(200))
