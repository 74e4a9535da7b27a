"""A script's loop over a prepared loader, with real replicas whose loops do not run alike."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.data.batches import Batches
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]


def script(manager, rank, size, loader=None, **options):
    """Return the batches of a replica, and a function that trains on one and returns whether it committed."""
    model = torch.nn.Linear(1, 1)
    ftkit.replicate(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
    if loader is None:
        sampler = DistributedSampler(range(size), 2, rank % 2, shuffle=False)
        loader = DataLoader(range(size), 2, sampler=sampler)

    def train(batch):
        optimizer.zero_grad()
        model(batch.float()[:, None]).mean().backward()
        optimizer.step()
        return optimizer.committed

    return Batches(manager, loader, lambda _: None, name="data", restarts=True, **options), train


def test_three_replicas_train_on_each_sample_of_a_loader_for_two_once(replicas):
    def run(manager, rank):
        batches, train = script(manager, rank, 16)
        return [
            [x for batch in batches if train(batch) and not batches.stands_in for x in batch.tolist()]
            for _ in range(2)
        ]

    for epoch in zip(*replicas(3, run), strict=True):
        assert sorted(x for found in epoch for x in found) == list(range(16))


def test_a_batch_that_one_replica_always_leaves_out_is_skipped_by_all(replicas, caplog):
    def run(manager, rank):
        batches, train = script(manager, rank, 16)
        return [x for batch in batches if 4 not in batch and train(batch) for x in batch.tolist()]

    assert replicas(2, run) == [[0, 2, 8, 10, 12, 14], [1, 3, 9, 11, 13, 15]]
    assert "2 batches of 'data' are skipped" in caplog.text


def test_a_replica_follows_its_peer_into_the_next_epoch(replicas):
    """A replica that has joined in mid-epoch reaches the script's `break` later than its peer."""

    def run(manager, rank):
        batches, train = script(manager, rank, 32)
        for number, batch in enumerate(batches):
            train(batch)
            if rank == 0 and number == 1:
                break
        return [x for batch in batches if train(batch) for x in batch.tolist()]

    assert replicas(2, run) == [[*range(0, 32, 2)], [*range(1, 32, 2)]]


@pytest.mark.slow
@pytest.mark.parametrize("init_sync", [True, False])
def test_under_accelerate_each_epoch_has_the_order_of_the_first_rank(replicas, init_sync):
    """Accelerate copies rank 0's generator before each epoch, so a script may also draw its noise from it."""
    accelerate = pytest.importorskip("accelerate")
    accelerate.PartialState(cpu=True)

    def shuffled(seed):
        generator = torch.Generator().manual_seed(seed)
        return DataLoader(range(16), 2, shuffle=True, generator=generator), generator

    def run(manager, rank):
        loader, generator = shuffled(rank)
        batches, train = script(manager, rank, 16, loader, splits=accelerate.DataLoaderConfiguration())
        epochs = []
        for _ in range(3):
            epochs.append([batch.tolist() for batch in batches if train(batch)])
            torch.rand(rank, generator=generator)
        return epochs

    first, second = replicas(2, run, init_sync=init_sync)
    alone = shuffled(0)[0]
    for ours, theirs in zip(first, second, strict=True):
        expected = [batch.tolist() for batch in alone]
        assert (ours, theirs) == (expected[::2], expected[1::2])
