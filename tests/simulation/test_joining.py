"""Replicas that arrive together join in one quorum, and a latecomer joins one step later (I15)."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

import msgspec
import pytest

from ftkit.core import planned_change, proposing
from ftkit.core.planned_change import PAUSE_S
from tests.simulation import run as simulation
from tests.simulation import trainer
from tests.simulation.faults import Fault
from tests.simulation.replica import Job
from tests.simulation.world import World

POLICY = msgspec.structs.replace(simulation.POLICY, always_gathers=False)
"""The policy of a job without a `gather_window` of its own."""
SEEDS = range(4)


@pytest.fixture(autouse=True)
def _long_steps(monkeypatch):
    """Give the members the time to connect to a new quorum within one step."""
    monkeypatch.setattr(trainer, "COMPUTE_S", (0.5, 0.6))


def joins(seed, arrivals):
    """Add replicas to a job of two, and return the records of the quorums that have trained since.

    Each arrival has the time at which the replica registers, and the seconds until it then asks to join.
    """
    world = World(seed=seed)
    job = Job(world, msgspec.structs.replace(POLICY, expected_replicas=2), 1.0, num_ranks=1 + seed % 2)

    def arrive(name, setup_s):
        start = trainer.Trainer.start
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(trainer.Trainer, "start", lambda self: world.after(setup_s, start, self))
            job.add(name)

    job.add("a")
    job.add("b")
    for number, (at, setup_s) in enumerate(arrivals):
        world.after(4.0 + 0.15 * seed + at, arrive, f"r{number}", setup_s)
    world.run(12.0)
    assert not job.checks.failures
    return [lived for lived in job.checks.lived.values() if lived.commits][1:]


def sizes_after_a_burst(seed):
    uniform = random.Random(seed).uniform
    arrivals = [(0.05 * number, uniform(0.0, 0.6)) for number in range(6)]
    return [len(lived.quorum.members) for lived in joins(seed, arrivals)]


def steps_before_a_latecomer(seed):
    first, second = joins(seed, [(0.0, 0.0), (0.25, 0.0)])
    assert len(second.quorum.members) == 4
    return len(first.commits)


def fewest_steps_between_three_joins(seed):
    quorums = joins(seed, [(0.45 * number, 0.0) for number in range(8)])[:-1]
    return min(len(one.commits) + len(other.commits) for one, other in itertools.pairwise(quorums))


@pytest.mark.parametrize("seed", SEEDS)
def test_six_replicas_that_arrive_together_join_in_one_quorum(seed):
    assert sizes_after_a_burst(seed) == [8]


def test_the_check_finds_a_window_that_ignores_who_else_has_arrived(monkeypatch):
    monkeypatch.setattr(planned_change, "TOGETHER_S", POLICY.gather_window)
    assert any(sizes_after_a_burst(seed) != [8] for seed in SEEDS)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_replica_that_has_just_missed_a_quorum_joins_after_one_step(seed):
    assert steps_before_a_latecomer(seed) == 1


def test_the_check_finds_a_proposer_that_waits_for_the_first_commit(monkeypatch):
    monkeypatch.setattr(proposing.Proposing, "_follow_heal", lambda *_: proposing.Wait(reason=""))
    assert steps_before_a_latecomer(0) >= 3


@pytest.mark.parametrize("seed", SEEDS)
def test_a_stream_of_joiners_does_not_interrupt_every_step(seed):
    assert fewest_steps_between_three_joins(seed) > 1 + PAUSE_S / max(trainer.COMPUTE_S)


def test_the_check_finds_latecomers_that_skip_every_pause(monkeypatch):
    def never_pauses(_self, seen, running, version, now):
        return planned_change.follow(seen, running, version, POLICY, now)

    monkeypatch.setattr(proposing.Proposing, "_follow_heal", never_pauses)
    assert any(fewest_steps_between_three_joins(seed) == 2 for seed in SEEDS)


def test_a_replica_that_never_asks_does_not_keep_a_joiner_out():
    (lived,) = joins(0, [(0.0, 0.0), (0.0, 1e6)])
    assert lived.quorum.entry("r0") is not None


def draw_waves(seed):
    """Draw a schedule in which faults strike while a second wave of joiners follows the first."""
    rng = random.Random(f"waves {seed}")
    faults = [Fault(4.0 + delay, "join") for delay in (0.0, rng.uniform(0.0, 0.5), rng.uniform(0.2, 1.5))]
    for _ in range(rng.randint(1, 3)):
        what = rng.choice(simulation.WITHOUT_WIPE)
        faults.append(Fault(rng.uniform(4.0, 6.5), what, rng.randrange(6), rng.uniform(0.2, 6.0)))
    return replace(simulation.draw_join(seed), faults=tuple(sorted(faults)))


@pytest.mark.slow
def test_all_invariants_hold_when_faults_strike_between_two_waves(monkeypatch):
    monkeypatch.setattr(simulation, "POLICY", POLICY)
    for seed in range(60):
        assert not simulation.run(draw_waves(seed)).violation, seed
