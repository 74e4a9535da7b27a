"""`check_gradients` tells a sick replica from a bad batch if two optimizers take turns on each batch."""

import math

import pytest
import torch

import ftkit
from ftkit.errors import ReplicaSick
from tests.support.turns import Turns

pytestmark = pytest.mark.slow

LENGTH, POISON = 24, 13
LOADERS = {
    "ftkit": lambda manager: ftkit.DataLoader(manager, range(LENGTH), shuffle=False, epochs=1),
    "prepared": lambda manager: ftkit.prepare(manager, torch.utils.data.DataLoader(range(LENGTH))),
    "lanes": lambda manager: ftkit.prepare(
        manager,
        torch.utils.data.DataLoader(
            ftkit.Lanes(lambda lane, _: range(8 * lane, 8 * lane + 8), 3, interleave=False)
        ),
    ),
}


def job(replicas, loader, is_bad, bad_turns):
    """Return the replicas that were excluded, and the samples on which both optimizers have trained."""
    trained = set()

    def run(manager, i):
        turns, batches = Turns(manager), LOADERS[loader](manager)
        try:
            for _ in manager.epochs(1):
                for ids in batches:
                    for turn in range(2):
                        spoils = turn in bad_turns and is_bad(i, manager.current_step(), ids.item())
                        turns.update(turn, torch.tensor([math.nan if spoils else 1.0]))
                    if all(optimizer.committed for _, optimizer in turns.pairs):
                        trained.add(ids.item())
        except ReplicaSick:
            return True
        first, second = turns.sums()
        assert first == pytest.approx(second)
        return False

    excluded = replicas(3, run, min_replicas=1, expected_replicas=3, check_gradients=True)
    return [i for i, is_excluded in enumerate(excluded) if is_excluded], trained


@pytest.mark.parametrize("bad_turns", [[0], [0, 1]], ids=str)
@pytest.mark.parametrize("loader", LOADERS)
def test_a_poisoned_batch_is_skipped_and_no_replica_is_excluded(replicas, loader, bad_turns):
    found = job(replicas, loader, lambda i, step, sample: sample == POISON, bad_turns)
    assert found == ([], {*range(LENGTH)} - {POISON})


@pytest.mark.parametrize("bad_turns", [[0], [0, 1]], ids=str)
@pytest.mark.parametrize("loader", LOADERS)
def test_a_sick_replica_is_excluded_and_leaves_no_gap(replicas, loader, bad_turns):
    found = job(replicas, loader, lambda i, step, sample: i == 0 and step >= 8, bad_turns)
    # An epoch with a length keeps its eight steps, of which two replicas train the last four.
    assert found == ([0], {*range(LENGTH if loader == "lanes" else 4 * 3 + 4 * 2)})
