"""`checkpoint_interval="auto"` keeps the cost of checkpoints near 1 %, on generated jobs."""

from __future__ import annotations

import random
from itertools import pairwise
from statistics import median

import pytest

from ftkit.config import Settings
from ftkit.core.checkpoints import AUTO, FIRST_S, LEAST_S, SaveSchedule
from ftkit.errors import ConfigError


def train(step_s, block_s, write_s, slowdown=0.0, *, pauses=None, meets=None, is_writer=True, checkpoints=30):
    """Return when each checkpoint began, and the share of the time that they cost after the fifth.

    `pauses` gets the number of the last checkpoint and that of the step since it began, and returns the
    seconds of an evaluation in that step. The members change in the step `meets` after each checkpoint.
    """
    now = busy_until = cost_s = 0.0
    schedule, began, step = SaveSchedule(0, AUTO, now), [], 0
    while len(began) <= checkpoints:
        if schedule.due:
            cost_s *= len(began) != 5
            began.append(now)
            schedule.begin(now)
            schedule.auto.blocked_s += block_s * is_writer
            now, cost_s, busy_until, step = now + block_s, cost_s + block_s, now + block_s + write_s, 0
        step += 1
        now += pauses(len(began), step) if pauses else 0.0
        if step == meets:
            schedule.met(schedule.greeting(now), now)
        extra_s = slowdown * min(step_s, max(0.0, busy_until - now))
        now, cost_s = now + step_s + extra_s, cost_s + extra_s
        schedule.count(schedule.ballot(1, now, busy=now < busy_until, failed=False), now)
    return began, cost_s / (now - began[5])


def gaps(began):
    return [later - earlier for earlier, later in pairwise(began)]


@pytest.mark.parametrize("seed", range(40))
def test_the_interval_is_the_shortest_that_costs_one_percent_and_rests_the_storage(seed):
    dice = random.Random(seed)
    step_s, block_s, write_s = (10 ** dice.uniform(*bounds) for bounds in ((-1, 1), (-3, 0.5), (-2, 1.3)))
    slowdown = dice.choice((0.0, 0.2))
    began, share = train(step_s, block_s, write_s, slowdown)
    interval_s = median(gaps(began[5:]))
    assert share < 0.0105
    assert interval_s >= max(LEAST_S, 2 * write_s)
    busy_s = block_s + write_s * (1 + slowdown) + step_s
    assert interval_s <= max(LEAST_S, 2 * busy_s, 100 * (block_s + slowdown * write_s)) + 2 * step_s


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("number", [1, 2, 10])
def test_an_evaluation_beside_a_checkpoint_does_not_lengthen_the_interval(number, step):
    began, _ = train(1.0, 0.1, 2.0, pauses=lambda *place: 3600.0 * (place == (number, step)))
    assert max(gaps(began[number:])) < 12


def test_an_evaluation_during_every_write_counts_as_a_step_and_a_second():
    began, _ = train(1.0, 0.0, 10.0, pauses=lambda number, step: 3600.0 * (step == 3))
    assert max(gaps(began)) < 3610  # The next checkpoint is due when the evaluation ends.
    began, _ = train(1.0, 0.0, 10.0, pauses=lambda number, step: 60.0 * (step == 3))
    assert max(gaps(began)) < 202


@pytest.mark.parametrize(("block_s", "slowdown"), [(20.0, 0.0), (0.0, 0.5)])
def test_a_long_delay_counts_in_full_on_a_rank_that_does_not_write(block_s, slowdown):
    _, share = train(5.0, block_s, 100.0, slowdown, is_writer=False)
    assert 0.009 < share < 0.0105


@pytest.mark.parametrize("write_s", [0.5, 5.0])
@pytest.mark.parametrize("meets", [1, 2])
def test_the_interval_adapts_although_the_members_change_during_every_checkpoint(meets, write_s):
    began, _ = train(1.0, 0.5, write_s, meets=meets, pauses=lambda number, step: 20.0 * (step == meets))
    assert all(50 <= gap_s < 52 for gap_s in gaps(began[2:]))


def test_a_joiner_adopts_the_interval_and_asks_for_no_early_checkpoint():
    member, joiner = SaveSchedule(0, AUTO, 0.0), SaveSchedule(0, AUTO, 0.0)
    assert joiner.ballot(1, FIRST_S, busy=False, failed=False)[0]
    for _ in range(2):
        member.begin(0.0)
        member.auto.blocked_s += 3.0
        member.count([0, 0, 0], 0.0)
    joiner.met([*map(max, member.greeting(1.0), joiner.greeting(1.0))], 1.0)
    assert [joiner.ballot(1, now, busy=False, failed=False)[0] for now in (299.0, 301.0)] == [0, 1]


@pytest.mark.parametrize(("interval_s", "wanted"), [(0, [0, 0]), (60, [0, 1])])
def test_a_fixed_interval_measures_nothing(interval_s, wanted):
    schedule = SaveSchedule(0, interval_s, 0.0)
    schedule.met([0, 0, 1000], 0.0)
    assert schedule.auto is None
    assert [schedule.ballot(1, now, busy=False, failed=False)[0] for now in (59.0, 61.0)] == wanted


def test_the_setting_takes_auto_or_a_time():
    assert Settings.resolve({"FTKIT_CHECKPOINT_INTERVAL": " Auto"}).checkpoint_interval == AUTO
    assert Settings.resolve({}, checkpoint_interval="2m").checkpoint_interval == 120
    with pytest.raises(ConfigError, match="`auto` is valid too"):
        Settings.resolve({}, checkpoint_interval="often")
