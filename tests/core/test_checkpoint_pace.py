"""`checkpoint_interval="auto"` keeps the cost of checkpoints near 1 %, on generated jobs."""

from __future__ import annotations

import random
from itertools import pairwise
from statistics import median

import pytest

from ftkit.config import Settings
from ftkit.core.checkpoints import AUTO, FIRST_S, LEAST_S, Schedule
from ftkit.errors import ConfigError


def train(step_s, block_s, write_s, slowdown=0.0, pauses=lambda number: 0.0, checkpoints=30):
    """Return when each checkpoint began, and the share of the time that they cost after the fifth."""
    now = busy_until = cost_s = 0.0
    schedule, began = Schedule(0, AUTO, now), []
    while len(began) <= checkpoints:
        if schedule.due:
            cost_s *= len(began) != 5
            began.append(now)
            schedule.begin(now)
            schedule.pace.blocked_s += block_s
            now, cost_s, busy_until = now + block_s, cost_s + block_s, now + block_s + write_s
            now += pauses(len(began))
        extra_s = slowdown * min(step_s, max(0.0, busy_until - now))
        now, cost_s = now + step_s + extra_s, cost_s + extra_s
        schedule.count(schedule.ballot(1, now, busy=now < busy_until, failed=False))
    return began, cost_s / (now - began[5])


@pytest.mark.parametrize("seed", range(40))
def test_the_interval_is_the_shortest_that_costs_one_percent_and_rests_the_storage(seed):
    dice = random.Random(seed)
    step_s, block_s, write_s = (10 ** dice.uniform(*bounds) for bounds in ((-1, 1), (-3, 0.5), (-2, 1.3)))
    slowdown = dice.choice((0.0, 0.2))
    began, share = train(step_s, block_s, write_s, slowdown)
    interval_s = median(later - earlier for earlier, later in pairwise(began[5:]))
    assert share < 0.0105
    assert interval_s >= max(LEAST_S, 2 * write_s)
    busy_s = block_s + write_s * (1 + slowdown) + step_s
    assert interval_s <= max(LEAST_S, 2 * busy_s, 100 * (block_s + slowdown * write_s)) + 2 * step_s


def test_an_evaluation_beside_a_checkpoint_does_not_lengthen_the_interval():
    began, _ = train(1.0, 0.1, 2.0, pauses=lambda number: 3600.0 * (number == 10))
    assert max(later - earlier for earlier, later in pairwise(began[10:])) < 12


def test_a_joiner_adopts_the_interval_and_asks_for_no_early_checkpoint():
    member, joiner = Schedule(0, AUTO, 0.0), Schedule(0, AUTO, 0.0)
    assert joiner.ballot(1, FIRST_S, busy=False, failed=False)[0]
    member.pace.interval_s = 300.0
    joiner.met([*map(max, member.greeting(1.0), joiner.greeting(1.0))], 1.0)
    assert [joiner.ballot(1, now, busy=False, failed=False)[0] for now in (299.0, 301.0)] == [0, 1]


def test_the_setting_takes_auto_or_a_time():
    assert Settings.resolve({"FTKIT_CHECKPOINT_INTERVAL": " Auto"}).checkpoint_interval == AUTO
    assert Settings.resolve({}, checkpoint_interval="2m").checkpoint_interval == 120
    with pytest.raises(ConfigError, match="`auto` is valid too"):
        Settings.resolve({}, checkpoint_interval="often")
