"""Tests that the metrics of a job cause a bounded number of writes to etcd, and are still up to date."""

from __future__ import annotations

import time

import pytest

from ftkit.keeper.progress import RankProgress
from ftkit.keeper.stats import StatsSchedule

HOUR = 3600


def publications(num_groups, *, is_first=False, urgent=lambda _: 0, routine=lambda _: ""):
    """Return the seconds of an hour in which one group publishes its metrics."""
    schedule, progress = StatsSchedule(10.0), RankProgress()
    schedule.resize(num_groups, is_first=is_first)
    start = float(int(time.monotonic()) + 1)
    return [s for s in range(HOUR) if schedule.due(progress, urgent(s), routine(s), start + s)]


@pytest.mark.parametrize("num_groups", [8, 64, 1000])
def test_the_regular_writes_of_a_job_do_not_grow_with_its_size(num_groups):
    first, other = (len(publications(num_groups, is_first=is_first)) - 2 for is_first in (True, False))
    assert first == HOUR / 10 - 1
    assert 0 < (num_groups - 1) * other <= 4 * HOUR / 10


def test_every_group_of_a_small_job_publishes_once_per_interval():
    assert publications(5)[:5] == [0, 2, 12, 22, 32]


def test_a_section_in_every_step_at_most_doubles_the_writes():
    assert len(publications(64, routine=lambda s: s % 2)) <= 2 * len(publications(64)) + 8


def test_a_rare_section_is_published_when_it_starts_and_when_it_ends():
    assert {1000, 1030} <= set(publications(1000, routine=lambda s: 1000 <= s < 1030))


def test_a_fault_is_published_at_once_however_many_sections_came_before():
    assert 1001 in publications(1000, urgent=lambda s: s > 1000, routine=lambda s: s % 2)
