"""Run the simulation with the default plan, and test that its checks catch planted bugs."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from msgspec import structs

from ftkit.core import proposing
from ftkit.core.rank import Rank
from tests.simulation.run import draw_schedule, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def draw(seed):
    """Draw a job that never takes over, always does after its first step, or later meets an obstacle."""
    rng = random.Random(f"default plan {seed}")
    schedule = draw_schedule(seed)
    planned = max(schedule.num_replicas - rng.choice((0, 0, 1)), 1)
    takes_over = range(1, rng.choice((0, 20, 60, 10**9)))
    return replace(schedule, min_replicas=1, max_replicas=0, default_plan=planned, takes_over=takes_over)


@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 600), marks=pytest.mark.extended)], ids=["first", "more"]
)
def test_no_schedule_breaks_an_invariant(seeds):
    for seed in seeds:
        assert not run(draw(seed)).violation, run(draw(seed), keep_story=True)


def a_rank_never_waits(patch):
    plan_for = Rank.plan_for
    patch.setattr(Rank, "plan_for", lambda self, size, **_: plan_for(self, size, needs_all=False))


def a_request_does_not_name_the_plan(patch):
    want = Rank.want
    patch.setattr(
        Rank, "want", lambda self, **given: structs.replace(want(self, **given), planned_replicas=0)
    )


def a_running_quorum_admits_any_joiner(patch):
    sized = proposing.sized
    patch.setattr(proposing, "sized", lambda view, policy, **kind: policy if kind else sized(view, policy))


@pytest.mark.parametrize(
    "plant", [a_rank_never_waits, a_request_does_not_name_the_plan, a_running_quorum_admits_any_joiner]
)
def test_the_check_catches_each_bug(plant, monkeypatch):
    plant(monkeypatch)
    assert any(run(draw(seed)).invariant == "I25" for seed in range(200))
