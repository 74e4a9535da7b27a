"""Simulate missed commits under a Trainer, and test that the checks of I21 catch planted bugs."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from ftkit.core import machine, proposing, quorum
from ftkit.core.rank import Rank
from tests.simulation.faults import Fault
from tests.simulation.run import Schedule, draw_questions, run


def long_tail(seed):
    replicas, ranks = 2 + seed % 2, 1 + seed // 2 % 2
    least = replicas if seed % 5 == 4 else 1
    common = Schedule(seed, replicas, ranks, least, expected_replicas=replicas, window=55.0)
    return replace(common, num_questions=2, expect="long tail")


def split_votes(seed):
    drawn = draw_questions(seed)
    return replace(drawn, defers=True, faults=(Fault(0.5, "split votes", seconds=10.0), *drawn.faults))


@pytest.mark.slow
def test_a_long_tail_after_a_missed_commit_costs_no_step_and_excludes_nobody():
    for seed in range(12):
        outcome = run(long_tail(seed))
        assert not outcome.violation, run(long_tail(seed), keep_story=True)
        assert any(lived.quorum.deferred for lived in outcome.checks.lived.values())


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 600), marks=pytest.mark.extended)], ids=["first", "more"]
)
def test_no_schedule_with_deferred_replicas_breaks_an_invariant(seeds):
    num_deferrals = 0
    for seed in seeds:
        outcome = run(split_votes(seed))
        assert not outcome.violation, run(split_votes(seed), keep_story=True)
        num_deferrals += sum(bool(lived.quorum.deferred) for lived in outcome.checks.lived.values())
    assert num_deferrals > len(seeds) / 2


def nobody_is_deferred(patch):
    patch.setattr(quorum, "_defer", lambda *_: set())


def the_members_forget_the_deferred(patch):
    patch.setattr(Rank, "keeps_peers_waiting", False)


def a_busy_member_does_not_claim_its_commit(patch):
    patch.setattr(machine, "missed_commit", lambda *_: [])


def the_wait_for_members_counts_from_the_first_ticket(patch):
    def decide(view, policy, now):
        first = dict.fromkeys(view.tickets_seen, min(view.tickets_seen.values(), default=now))
        return quorum.decide(msgspec.structs.replace(view, tickets_seen=first), policy, now)

    patch.setattr(proposing, "decide", decide)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "text"),
    [
        (nobody_is_deferred, "from the middle of its tail"),
        (the_members_forget_the_deferred, "while a replica is deferred"),
        (a_busy_member_does_not_claim_its_commit, "which is healthy"),
        (the_wait_for_members_counts_from_the_first_ticket, "healthy"),
    ],
)
def test_each_check_catches_its_bug(plant, text, monkeypatch):
    plant(monkeypatch)
    assert any(text in run(long_tail(seed)).violation for seed in range(24))
