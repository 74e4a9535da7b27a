"""Simulated replicas train through their notices, and the last of them still saves in time.

The simulation uses the real decision and the real schedule. Steps and saves vary within the margin.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field

import pytest

from ftkit.core import checkpoints, notice
from ftkit.core.checkpoints import SaveSchedule
from ftkit.core.notice import Act, Times, decide

NOTICE_S, TICK_S = 120.0, 0.2


@dataclass
class Replica:
    noticed_at: float
    schedule: SaveSchedule
    is_leaving: bool = False
    has_asked: bool = False


@dataclass
class Result:
    used: list[float] = field(default_factory=list)
    """The share of its notice for which each replica has trained."""
    is_late: bool = False
    num_saves: int = 0


def simulate(seed: int, step_s: float, whole_s: float, notices: list[float], interval_s: float) -> Result:
    """Run until the replicas with a notice have gone. A leaving one takes part in the next vote."""
    rng, result = random.Random(seed), Result()
    members = [Replica(at, SaveSchedule(0, interval_s, 0.0)) for at in notices]
    for one in members:
        one.schedule.measure(whole_s / len(members), whole_s / len(members), len(members))
    now = busy_until = 0.0
    while any(one.noticed_at < math.inf for one in members):
        leaving, end = [one for one in members if one.is_leaving], now + step_s * rng.uniform(0.8, 1.4)
        while now < end:
            now = min(end, now + TICK_S)
            for one in (one for one in members if one.noticed_at <= now and not one.is_leaving):
                times = Times(step_s=step_s, save_s=one.schedule.alone_s)
                is_last = len(members) == 1 or one.schedule.all_have_notice
                act = decide(one.noticed_at + NOTICE_S - now, times, is_last=is_last)
                one.schedule.hear_notice(holds_back=bool(is_last) and act is not Act.SAVE)
                one.is_leaving = act is Act.LEAVE
                if act is Act.SAVE and not one.has_asked:
                    one.schedule.requested = one.has_asked = True
        ballots = [one.schedule.ballot(1, now, busy=now < busy_until, failed=False) for one in members]
        for one in members:
            assert not one.schedule.count([*map(max, zip(*ballots, strict=True))], now)
        save_s = whole_s / len(members) * rng.uniform(0.8, 1.4)
        members = [one for one in members if one not in leaving]
        for one in leaving:
            gone_at = now if members else max(now, busy_until) + save_s
            result.is_late |= gone_at > one.noticed_at + NOTICE_S
            result.used.append((now - one.noticed_at) / NOTICE_S)
        if members and members[0].schedule.due:
            busy_until = now + whole_s / len(members) * rng.uniform(0.8, 1.4)
            result.num_saves += 1
            for one in members:
                one.schedule.begin(now)
    return result


def generated(seed: int) -> Result:
    rng = random.Random(seed)
    notices = [rng.choice([0, rng.uniform(0, 2), rng.uniform(0, 150)]) for _ in range(rng.randint(1, 4))]
    return simulate(seed, rng.uniform(0.2, 6), rng.uniform(0.1, 35), notices, rng.choice([5, 40, 600]))


def test_the_last_replica_has_saved_by_its_deadline() -> None:
    assert [seed for seed in range(300) if generated(seed).is_late] == []


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (notice, "MARGIN", 0.8),
        (checkpoints, "_NOTICE", 0),
        (SaveSchedule, "hear_notice", lambda self, holds_back: setattr(self, "has_notice", True)),
        (SaveSchedule, "measure", lambda self, took_s, *_: setattr(self, "alone_s", took_s)),
    ],
)
def test_the_simulation_finds_a_planted_bug(monkeypatch, owner: object, name: str, bug: object) -> None:
    monkeypatch.setattr(owner, name, bug)
    assert any(generated(seed).is_late for seed in range(300))


@pytest.mark.parametrize(("whole_s", "peer", "num_saves"), [(5, 0, 1), (500, math.inf, 0)])
def test_most_of_a_notice_becomes_training(whole_s: float, peer: float, num_saves: int) -> None:
    """Only the last holders save early, and only they keep time for a save."""
    result = simulate(0, 1.0, whole_s, [0, peer], 600)
    assert min(result.used) >= 0.85
    assert result.num_saves == num_saves


@pytest.mark.parametrize(
    ("times", "is_last"),
    [
        (Times(step_s=None, save_s=1), False),
        (Times(step_s=1, save_s=None, idle_s=10), None),
        (Times(step_s=1, save_s=None, tried_s=70), True),
        (Times(step_s=1, save_s=70, idle_s=10), None),
    ],
)
def test_a_replica_that_cannot_know_that_it_has_time_leaves(times: Times, is_last: bool | None) -> None:
    assert decide(100, times, is_last=is_last) is Act.LEAVE


def test_the_wait_for_the_peers_nccl_group_begins_early_and_ends_before_the_deadline() -> None:
    times = Times(step_s=1, save_s=20, handover_s=10)
    assert [decide(left_s, times, is_last=False) for left_s in (19, 18)] == [Act.TRAIN, Act.LEAVE]
    assert notice.handover_left_s(18, times, is_last=False) >= 10
    assert notice.handover_left_s(12, times, is_last=False) + 1 + notice.EXIT_S < 12
    assert notice.handover_left_s(30, times, is_last=True) < 0, "the last checkpoint matters more"
