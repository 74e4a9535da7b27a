"""Tests of straggler detection and of the drain policy, with seeded synthetic step times."""

from __future__ import annotations

import random

import pytest

from ftkit.core.model import FRESH, QuorumMember
from ftkit.core.stragglers import WINDOW, Detector, DrainPolicy, OwnTimes, PlannedLoad, read_window

SEEDS = range(20)


def noisy(rng, seconds):
    """Vary a step time by 3 %, and delay one step in ten by up to twice its length, as on a busy host."""
    return seconds * (rng.gauss(1, 0.03) + (rng.random() < 0.1) * rng.uniform(0, 2))


class Job:
    """Replicas in lockstep. `own(name, step)` returns a replica's own time, all of which is computing."""

    def __init__(self, size, own, *, network_s=0.0, min_replicas=1, drains=False, shares=None, loads=False):
        self.own, self.network_s, self.min_replicas, self.drains = own, network_s, min_replicas, drains
        self.shares, self.loads, self.load = shares, loads, None
        self.detector, self.policies, self.members = Detector(), {}, []
        self.step, self.drained, self.history = 0, [], []
        for name in range(size):
            self.join(name)

    def join(self, name):
        self.policies[name] = DrainPolicy()
        self.form([*self.members, QuorumMember(name, f"at {self.step}", FRESH)])

    def form(self, entries):
        self.members = entries
        self.detector.keep(entries)
        for policy in self.policies.values():
            policy.restart()

    def run(self, steps):
        for _ in range(steps // WINDOW):
            self.window()
        return self

    def window(self):
        names, size = [entry.replica_id for entry in self.members], len(self.members)
        times = [OwnTimes() for _ in names]
        for self.step in range(self.step + 1, self.step + 1 + WINDOW):  # noqa: B020
            own = [self.own(name, self.step) for name in names]
            for its, own_s in zip(times, own, strict=True):
                its.add(own_s, own_s * self.loads, max(own) + self.network_s)
        ballots = [
            its.numbers(
                rank,
                size,
                fraction=self.shares[name] if self.shares else 1 / size,
                veto=not self.drains or self.policies[name].objects,
            )
            for rank, (name, its) in enumerate(zip(names, times, strict=True))
        ]
        window = read_window([max(numbers) for numbers in zip(*ballots, strict=True)], self.members)
        self.detector.add(window)
        self.history.append(sorted(name for name, _ in self.detector.named))
        first, *others = (
            self.policies[name].add(window, size - self.min_replicas, self.load) for name in names
        )
        assert all(other == first for other in others), "all members decide alike"
        if first:
            self.drained += [name for name, _ in first]
            self.form([entry for entry in self.members if entry[:2] not in first])

    @property
    def changes(self):
        """The successive sets of stragglers."""
        return [now for before, now in zip([[], *self.history], self.history, strict=False) if now != before]


@pytest.mark.parametrize("size", [2, 3, 8])
def test_a_replica_that_is_a_fifth_slower_is_named_within_50_steps(size):
    for seed in SEEDS:
        rng = random.Random(seed)
        job = Job(size, lambda name, _, rng=rng: noisy(rng, 0.12 if name == 1 else 0.1)).run(48)
        assert job.changes == [[1]], seed


def test_it_is_named_within_50_steps_even_if_every_step_is_delayed_by_about_as_much():
    for seed in SEEDS:
        rng = random.Random(seed)
        job = Job(2, lambda name, _, rng=rng: (0.048 if name else 0.04) + rng.gammavariate(2, 0.004)).run(48)
        assert job.changes == [[1]], seed


def test_a_straggler_is_named_among_more_replicas_than_slots():
    rng = random.Random(0)
    job = Job(200, lambda name, _: rng.gauss(1.2 if name == 177 else 1, 0.02)).run(48)
    assert job.changes == [[177]]


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    "own",
    [
        lambda rng, name, step: noisy(rng, 0.1),
        lambda rng, name, step: rng.lognormvariate(0, 0.5),  # batches of very different lengths
        lambda rng, name, step: rng.gauss(0.1, 0.003) + (name == 0 and step % 50 == 0) * 5,  # evaluation
        lambda rng, name, step: rng.gauss(0.1, 0.003) * (3 if name == 0 and 100 < step < 116 else 1),
        lambda rng, name, step: 0.0009 if name else 0.0003,
    ],
    ids=["busy host", "uneven batches", "periodic duty", "short episode", "tiny steps"],
)
def test_no_replica_is_named_for_noise(size, own):
    for seed in SEEDS:
        rng = random.Random(seed)
        assert not Job(size, lambda *at, rng=rng: own(rng, *at)).run(400).changes, seed


@pytest.mark.parametrize(("workers", "steps"), [(2, 48), (4, 48), (8, 48), (3, 96)])
def test_a_loader_that_stalls_once_per_round_of_its_workers_is_named(workers, steps):
    rng = random.Random(0)

    def own(name, step):
        return rng.gauss(0.1, 0.001) + (name == 1 and step % workers == 0) * 0.02 * workers

    (found,) = Job(2, own, loads=True).run(steps).detector.named.values()
    assert found.cause == "data"
    assert found.slowdown == pytest.approx(1.2, abs=0.04)


def test_the_cost_is_the_share_of_the_step_that_the_others_wait():
    job = Job(4, lambda name, _: (1.0, 1.0, 1.05, 2.0)[name], network_s=0.5).run(48)
    (found,) = job.detector.named.values()
    assert (found.slowdown, found.cost, found.cause) == (2.0, (2 - 1.05) / 2.5, "compute")


def test_a_borderline_straggler_is_named_once_and_released_when_it_recovers():
    rng = random.Random(0)
    job = Job(2, lambda name, step: rng.gauss(1.11 if name and step < 800 else 1, 0.02)).run(1000)
    assert job.changes == [[1], []]


def test_a_restarted_straggler_starts_with_a_clean_record():
    job = Job(3, lambda name, step: 2.0 if name == 2 and step <= 48 else 1.0).run(48)
    job.form(job.members[:2])
    job.join(2)
    assert job.run(8).changes == [[2], []]


@pytest.mark.parametrize(
    ("seconds", "options", "drained"),
    [
        ([1, 3], {}, [1]),
        ([1, 1.9], {}, []),  # Two replicas at 1.9 s train more samples than one at 1 s.
        ([1, 3], {"min_replicas": 2}, []),
        ([1, 3], {"network_s": 2}, []),
        ([1, 3], {"shares": [0.25, 0.75]}, []),  # It is slower because it does more of the work.
        ([1, 3], {"drains": False}, []),
        ([1] * 15 + [1.2], {}, [15]),
        ([1] * 3 + [1.2], {}, []),
        ([1, 1, 1, 4, 4], {}, [3, 4]),
        ([1, 1, 1, 4, 4], {"min_replicas": 4}, []),  # The one that stays would slow the job as much.
    ],
)
def test_stragglers_are_drained_only_if_the_job_gains(seconds, options, drained):
    rng = random.Random(0)
    job = Job(len(seconds), lambda name, _: seconds[name] * rng.gauss(1, 0.01), **{"drains": True, **options})
    assert job.run(200).drained == drained


@pytest.mark.parametrize(
    ("slowdown", "planned", "waiting", "is_drained"),
    [
        (1.2, 16, 0, False),
        (2, 17, 0, False),
        (2.3, 16, 0, True),
        (1.2, 16, 1, True),
        (1.2, 256, 0, True),
        (1.2, 32, 0, False),
    ],
)
def test_a_drain_counts_the_whole_batches_that_the_others_would_take(slowdown, planned, waiting, is_drained):
    """Without one of 16 replicas, a plan of 16 takes two passes, although only a sixteenth is missing."""
    job = Job(16, lambda name, _: slowdown if name == 3 else 1.0, drains=True)
    job.load = PlannedLoad(planned, 16, waiting)
    assert job.run(200).drained == [3] * is_drained


def test_a_slowdown_of_a_few_seconds_drains_nobody():
    job = Job(2, lambda name, step: 0.05 if name and step < 150 else 0.01, drains=True).run(400)
    assert (job.changes, job.drained) == ([[1], []], [])


def test_a_drained_replica_that_returns_is_not_drained_again():
    job = Job(3, lambda name, _: 5.0 if name == 2 else 1.0, drains=True).run(200)
    job.join(2)
    assert job.run(400).drained == [2]
    assert job.history[-1] == [2]


def test_draining_stops_if_the_slowness_moves_to_the_next_replica():
    """The first member of a quorum often has extra work, such as logging."""
    job = Job(8, lambda name, _: 3.0 if name == job.members[0].replica_id else 1.0, drains=True)
    assert job.run(800).drained == [0]
