"""A group's surviving node writes the proof of death that its lost keeper could not write."""

import random
from dataclasses import replace

import pytest

from ftkit.core import failures
from tests.simulation.faults import NODES, Fault
from tests.simulation.replica import Replica
from tests.simulation.run import POLICY, WITHOUT_WIPE, Schedule, draw_schedule, run
from tests.simulation.survivor import Survivor


def draw_nodes(seed):
    """Draw a schedule in which groups lose one of their nodes, and a surviving node proves their death."""
    rng = random.Random(f"nodes {seed}")
    at = rng.uniform(2.0, 3.0)
    if seed % 3 == 0:  # A second replica waits, because the quorum is full.
        faults = [Fault(at - 0.5, "join"), Fault(at, "lose first node for good", 0, rng.uniform(0.5, 3.0))]
        return Schedule(seed, 1, max_replicas=1, faults=tuple(faults), num_ranks=2)
    if seed % 3 == 1:  # The old node wakes up while the restarted group trains without etcd.
        cut_at = at + rng.uniform(4.0, 5.0)
        faults = [
            Fault(at, "replace other node", 0, cut_at - at + rng.uniform(0.0, 1.5)),
            Fault(cut_at, "isolate", 0, rng.uniform(1.5, 9.0)),
            Fault(cut_at + rng.uniform(0.1, 1.0), "join"),
        ]
        return Schedule(seed, 1, faults=tuple(faults), num_ranks=2, window=18.0)
    kinds = [*WITHOUT_WIPE, *8 * [kind for kind in NODES if "for good" not in kind]]
    return replace(draw_schedule(seed, kinds=kinds), num_ranks=2)


def broken_invariant(seed):
    """Return the invariant that a schedule breaks, or "". A needless wait for a takeover breaks I6."""
    outcome = run(draw_nodes(seed))
    has_waited = seed % 3 == 0 and outcome.checks.longest_gap >= POLICY.takeover_after
    return outcome.invariant or ("I6" if has_waited else "")


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 48), marks=pytest.mark.slow)])
def test_the_proof_of_a_surviving_node_ends_the_wait_and_splits_no_job(seeds):
    for seed in seeds:
        assert not broken_invariant(seed), str(run(draw_nodes(seed), keep_story=True))


def no_node_writes_a_proof(patch):
    """The other replicas wait for `takeover_after`."""
    patch.setattr(failures, "missing_proof", lambda view, name, incarnation: None)


def a_node_proves_whichever_start_the_quorum_lists(patch):
    """A node that the group has replaced declares the restarted group dead."""
    original = failures.missing_proof

    def missing_proof(view, name, incarnation):
        entry = view.quorum and view.quorum.entry(name)
        return entry and original(view, name, entry.incarnation)

    patch.setattr(failures, "missing_proof", missing_proof)


def a_node_proves_a_death_before_it_has_reaped_its_ranks(patch):
    """The expiry of the keeper's lease is taken for the group's death, although the ranks still train."""
    original = Replica.set_cut

    def set_cut(self, on):
        original(self, on)
        if on and self.trainer is not None:
            Survivor(self, self.trainer.incarnation)

    patch.setattr(Replica, "set_cut", set_cut)


@pytest.mark.parametrize(
    ("plant", "seeds", "invariant"),
    [
        (no_node_writes_a_proof, range(0, 90, 3), "I6"),
        (a_node_proves_whichever_start_the_quorum_lists, range(1, 90, 3), "I3"),
        (a_node_proves_a_death_before_it_has_reaped_its_ranks, range(1, 90, 3), "I3"),
    ],
)
def test_a_planted_bug_in_the_proof_is_caught(monkeypatch, plant, seeds, invariant):
    plant(monkeypatch)
    assert any(broken_invariant(seed) == invariant for seed in seeds)
