"""A simulated group takes snapshots through random faults, and the invariants S1, S2, S4 and S5 hold.

The ranks use the real decisions of `ftkit.core.snapshots`. A host's folder is a set of parts. S3 depends on
manifests, so `tests/runtime/checkpoints/test_snapshots.py` checks it on real files.
"""

import random
from collections import Counter

import pytest

from ftkit.core import snapshots
from ftkit.core.model import BROKEN, Version
from ftkit.core.snapshots import Cycle, Found, SnapshotStage
from tests.simulation.world import Violation

INTERVAL_S = 3.0


class Group:
    def __init__(self, seed):
        self.random = random.Random(seed)
        sizes = [self.random.randint(1, 3) for _ in range(self.random.randint(1, 4))]
        self.hosts = [f"host-{index}" for index, size in enumerate(sizes) for _ in range(size)]
        self.random.shuffle(self.hosts)
        self.ranks = range(len(self.hosts))
        self.are_copies = seed % 3 == 2
        self.writers = [snapshots.writers_of(self.hosts, r, are_copies=self.are_copies) for r in self.ranks]
        self.disks = {host: set() for host in self.hosts}
        self.marks = {host: Counter() for host in self.hosts}
        self.starts = Counter()
        """How many starts have loaded each snapshot since a host was last lost."""
        self.stored = self.version = Version(1, 0)
        self.now = 0.0
        self.num_loaded = 0
        self.restart()

    def restart(self):
        self.cycles = [Cycle(INTERVAL_S) for _ in self.ranks]
        self.work = [[] for _ in self.ranks]
        self.failed = [False for _ in self.ranks]
        self.safe = BROKEN
        """The newest snapshot that this start has completed."""

    def step(self):
        self.now += 1.0
        for rank, cycle in zip(self.ranks, self.cycles, strict=True):
            if cycle.stage is SnapshotStage.DUE:
                cycle.begin(self.version, self.now + self.random.random())
                disk, kept = self.disks[self.hosts[rank]], (cycle.complete, cycle.current)
                disk -= {one for one in disk if one[0] not in kept}
                self.work[rank], self.failed[rank] = [rank] if rank == self.writers[rank][0] else [], False
            if self.work[rank] and self.random.random() < 0.6:
                if self.random.random() < 0.02:
                    self.work[rank], self.failed[rank] = [], True
                else:
                    self.disks[self.hosts[rank]].add((cycle.current, self.work[rank].pop()))
        self.version = self.version._replace(step=self.version.step + 1)
        ballots = [
            c.ballot(self.now, busy=bool(work)) for c, work in zip(self.cycles, self.work, strict=True)
        ]
        reduced = [max(column) for column in zip(*ballots, strict=True)]
        (ended,) = {cycle.count(reduced, self.now, failed=any(self.failed)) for cycle in self.cycles}
        if ended is SnapshotStage.WRITING:
            self.work = [
                snapshots.copied_parts(self.hosts, r, are_copies=self.are_copies) for r in self.ranks
            ]
        elif ended is SnapshotStage.COPYING:
            self.safe = self.cycles[0].complete

    def crash(self):
        if self.random.random() < 0.5:
            lost = self.random.choice(self.hosts)
            for forgotten in (self.disks[lost], self.marks[lost], self.starts):
                forgotten.clear()
            self.safe = self.safe if len(self.disks) > 1 else BROKEN
        found = [
            Found(*one, "", self.marks[host][one], self.writers[one[1]])
            for host, disk in self.disks.items()
            for one in disk
        ]
        reasons = snapshots.objections(found, len(self.hosts), self.stored)
        loaded = next((one for one, why in reasons.items() if not why), self.stored)
        if any("starts have loaded" in why and self.starts[one] < 2 for one, why in reasons.items()):
            raise Violation("S5", "a snapshot is dropped because a host was lost")
        if loaded < self.safe:
            raise Violation("S2", f"{loaded} is loaded, although {self.safe} was complete")
        if loaded < self.stored:
            raise Violation("S4", f"{loaded} is loaded in place of the stored {self.stored}")
        self.restart()
        if loaded != self.stored:
            if {one.part for one in found if one.version == loaded} != {w[0] for w in self.writers}:
                raise Violation("S1", f"a part of {loaded} is missing")
            self.starts[loaded] += 1
            self.num_loaded += 1
            if self.starts[loaded] > 2:
                raise Violation("S5", f"a third start loads {loaded}")
            for cycle in self.cycles:
                cycle.complete = loaded
            for host, part in {(self.hosts[r], p) for r, p in snapshots.parts_by_rank(found, loaded).items()}:
                self.disks[host].add((loaded, part))
                self.marks[host][loaded, part] += 1
        self.version = Version(self.version.epoch + 1, loaded.step)

    def run(self):
        for _ in range(300):
            chance = self.random.random()
            if chance < 0.08:
                self.crash()
            elif chance < 0.09:
                self.stored = self.version
            else:
                self.step()
        return self.num_loaded


def test_no_schedule_breaks_an_invariant():
    assert sum(Group(seed).run() for seed in range(60)) > 300


def a_part_is_enough(patch):
    real = snapshots.objections
    patch.setattr(snapshots, "objections", lambda found, ranks, stored: real(found, 1, stored))


def a_host_copies_its_own_parts(patch):
    patch.setattr(snapshots, "copied_parts", lambda hosts, rank, are_copies: [] if are_copies else [rank])


def a_shared_part_serves_only_its_first_rank(patch):
    def parts_by_rank(found, version):
        return {one.part: one.part for one in found if one.version == version}

    patch.setattr(snapshots, "parts_by_rank", parts_by_rank)


def a_failure_is_ignored(patch):
    real = Cycle.count
    patch.setattr(Cycle, "count", lambda self, reduced, now, failed: real(self, reduced, now, failed=False))


def nobody_waits_for_a_slow_rank(patch):
    real = Cycle.ballot
    patch.setattr(Cycle, "ballot", lambda self, now, busy: real(self, now, busy=False))


def the_stored_checkpoint_is_ignored(patch):
    real = snapshots.objections
    patch.setattr(snapshots, "objections", lambda found, ranks, stored: real(found, ranks, BROKEN))


def starts_are_not_limited(patch):
    patch.setattr(snapshots, "MOST_STARTS", 100)


def a_lost_host_counts_as_a_crash(patch):
    def objections(found, ranks, stored, real=snapshots.objections):
        most = {one.version: one.starts for one in sorted(found, key=lambda one: one.starts)}
        return real([one._replace(starts=most[one.version]) for one in found], ranks, stored)

    patch.setattr(snapshots, "objections", objections)


@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        (a_part_is_enough, "S1"),
        (a_host_copies_its_own_parts, "S2"),
        (a_shared_part_serves_only_its_first_rank, "S2"),
        (a_failure_is_ignored, "S2"),
        (nobody_waits_for_a_slow_rank, "S2"),
        (the_stored_checkpoint_is_ignored, "S4"),
        (starts_are_not_limited, "S5"),
        (a_lost_host_counts_as_a_crash, "S5"),
    ],
)
def test_a_planted_bug_breaks_its_invariant(bug, invariant, monkeypatch):
    bug(monkeypatch)
    with pytest.raises(Violation, match=invariant):
        sum(Group(seed).run() for seed in range(60))
