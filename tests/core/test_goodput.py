"""Tests of the goodput ledger, with synthetic step times."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from ftkit.core.goodput import NUM_FIELDS, Disruption, Loads, TimeAccount, Totals, describe


def running(steps=20, *, first=1, stored=None, run="", now=0.0):
    """Return the ledger of a replica that has committed steps of one second."""
    ledger = TimeAccount()
    ledger.add(first, 1.0)
    ledger.open(stored or Totals(), run, now)
    for step in range(first + 1, first + steps + 1):
        ledger.add(step, 1.0)
    return ledger


def seconds(ledger):
    totals = ledger.totals(1, "", 0.0)
    return {"productive": totals.productive_s, **totals.lost_s}


def exchange(*ledgers):
    ballots = [ledger.numbers(rank) for rank, ledger in enumerate(ledgers)]
    reduced = [max(numbers) for numbers in zip(*ballots, strict=True)]
    for ledger, ballot in zip(ledgers, ballots, strict=True):
        ledger.adopt(ballot, reduced)


@pytest.mark.parametrize(
    ("work_s", "disruption", "expected"),
    [
        (2.5, None, {"productive": 22.5}),
        (60, None, {"productive": 21, "pauses": 59}),
        (6, Disruption(failed=True), {"productive": 21, "failures": 5}),
        (6, Disruption(failed=True, hidden_quorum_s=2), {"productive": 21, "failures": 3, "quorum": 2}),
        (1, Disruption(failed=True, regroup_s=2, discarded_s=1), {"productive": 21, "failures": 3}),
        (1.5, Disruption(joined=True, regroup_s=2), {"productive": 21, "joins": 2.5}),
        (1, Disruption(True, True, quorum_s=9, regroup_s=2), {"productive": 21, "quorum": 9, "joins": 2}),
    ],
)
def test_lost_time_is_assigned_to_its_cause(work_s, disruption, expected):
    ledger = running()
    ledger.add(22, work_s, 0.0, disruption)
    assert seconds(ledger) == expected


@pytest.mark.parametrize("seed", range(5))
def test_every_second_is_counted_once(seed):
    rng, ledger, total_s = random.Random(seed), running(0), 0.0
    for step in range(2, 500):
        work_s, checkpoint_s, *lost = (rng.expovariate(1) for _ in range(6))
        disruption = Disruption(rng.random() < 0.5, rng.random() < 0.5, *lost) if step % 7 == 0 else None
        ledger.add(step % 400, work_s, checkpoint_s, disruption)
        total_s += work_s + checkpoint_s + (sum(lost[:3]) if disruption else 0)
    assert sum(seconds(ledger).values()) == pytest.approx(total_s, abs=0.01)


@pytest.mark.parametrize(
    ("draws", "averages_each", "own_s", "work_s", "idle_s"),
    [
        (["abab"], False, 2, 2, 0),
        (["abca"], False, 2, 2, 2 / 3),
        (["abcb"], False, 1, 2, 2 / 3),
        (["abca"], False, 2, 10, 2 / 3),
        (["abca", "abcb", "abcc"], False, 4, 4, 0),
        (["abca", "abcb", "abcc"], True, 4, 6, 2),
        ([], False, 1, 1, 0),
    ],
    ids=["even", "busiest", "waiting", "slow all-reduce", "no_sync", "without no_sync", "no planned batch"],
)
def test_a_rank_idles_for_the_passes_that_it_has_fewer_than_the_busiest(
    draws, averages_each, own_s, work_s, idle_s
):
    """Each letter is a batch of that rank, and takes a second. Rank a keeps the account."""
    loads = Loads()
    for takers in draws:
        loads.add(takers, takers.count("a"))
        if averages_each:
            loads.average()
    assert loads.idle_s(own_s, work_s) == pytest.approx(idle_s)


def test_idle_passes_are_not_productive():
    ledger = running(3)
    ledger.add(5, 2.0, idle_s=0.5)
    assert seconds(ledger) == {"productive": 4.5, "idle_passes": 0.5}
    assert (
        describe(ledger.totals(1, "", 0.0).goodput()) == "goodput 90.0 % of 5.0 s; lost to idle passes 0.5 s"
    )


def test_a_joiner_gets_the_idle_passes():
    survivor, joiner = running(3), TimeAccount()
    survivor.add(5, 2.0, idle_s=0.5)
    assert len(survivor.numbers(0)) == NUM_FIELDS
    exchange(joiner, survivor)
    assert seconds(joiner) == {"productive": 4.5, "idle_passes": 0.5}
    assert joiner.totals(1, "", 0.0).highest == 5


def test_steps_that_become_longer_for_good_are_soon_productive_again():
    ledger = running()
    for step in range(22, 122):
        ledger.add(step, 10.0)
    assert seconds(ledger)["pauses"] <= 5 * 9


def test_a_short_round_of_local_training_is_compared_by_its_inner_steps():
    ledger = running(0)
    ledger.add(2, 100.0, size=100)
    ledger.add(3, 14.0, 0.0, Disruption(joined=True), size=10)
    assert seconds(ledger) == {"productive": 110, "joins": 4}


def test_replicas_that_missed_steps_adopt_the_totals_even_if_they_come_first():
    new, unread, frozen, survivor = running(0, first=50), TimeAccount(), running(20), running(49)
    frozen.add(50, 1000.0)
    exchange(new, unread, frozen, survivor)
    assert [seconds(ledger) for ledger in (new, unread, frozen, survivor)] == [{"productive": 49}] * 4


STORED = Totals(productive_s=100, lost_s={"joins": 2}, highest=100, time=1000.0, run="a")


@pytest.mark.parametrize(
    ("end", "first", "run", "expected"),
    [
        ("", 95, "b", {"productive": 115, "joins": 2, "failures": 30, "repeated": 5}),
        ("", 1, "a", {"productive": 100, "joins": 2, "failures": 30, "repeated": 20}),
        ("left", 101, "b", {"productive": 120, "joins": 2, "quorum": 30}),
        ("finished", 101, "a", {"productive": 120, "joins": 2}),
        ("finished", 1, "a", {"productive": 20}),
        ("left", 1, "b", {"productive": 20}),
    ],
)
def test_the_stored_totals_continue_unless_the_job_is_trained_anew(end, first, run, expected):
    assert seconds(running(first=first, stored=replace(STORED, end=end), run=run, now=1030.0)) == expected


def test_no_stored_counter_falls_when_another_replica_takes_over():
    """Prometheus takes any fall for a reset, and then counts the whole total again."""
    stored = replace(STORED, productive_s=84.201, lost_s={"joins": 2, "pauses": 1})
    later = Totals(productive_s=84.2, lost_s={"joins": 3}, time=1001.0).after(stored)
    assert (later.productive_s, later.lost_s) == (84.201, {"joins": 3, "pauses": 1})


def test_only_the_totals_of_the_earlier_training_are_replaced():
    anew = running(stored=STORED, run="b")
    first = anew.totals(1, "b", 2000.0).after(STORED)
    assert first.productive_s == 20
    assert anew.totals(1, "b", 2001.0).after(replace(first, productive_s=20.001)).productive_s == 20.001


def test_the_description_names_the_largest_loss_first():
    totals = Totals(productive_s=6000, lost_s={"failures": 20, "quorum": 1900, "joins": 0.001})
    assert describe(totals.goodput(idle_s=80)) == (
        "goodput 75.0 % of 2h 13m; lost to waiting for a quorum 31m 40s, failures 20 s; no step for 1m 20s"
    )
