"""ftkit warns about identical batches and repeated data, and about nothing else."""

from __future__ import annotations

import pickle
import threading

import pytest
import torch
from torch import nn

import ftkit
from ftkit.runtime.checks.batch_check import BatchCheck
from tests.algorithms.conftest import DEADLINE_S

X = torch.randn(2, 500, 4, 3, generator=torch.Generator().manual_seed(0))


class Net(nn.Linear):
    def forward(self, side, batch):
        return super().forward(batch["x"]) + side


def prepare(manager):
    model = Net(3, 1)
    manager.register_state({"model": model})
    net = ftkit.DistributedDataParallel(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), 0.01))

    def step(x):
        optimizer.zero_grad()
        net(torch.ones(1), batch={"x": x}).sum().backward()
        optimizer.step()

    return model, step


@pytest.mark.parametrize(
    ("batch", "warns"),
    [
        pytest.param(lambda i, n: X[0, n], True, id="identical"),
        pytest.param(lambda i, n: X[i, n], False, id="different"),
        pytest.param(lambda i, n: X[0, 0], False, id="constant inputs"),
    ],
)
def test_identical_batches_are_reported_once_on_each_replica(replicas, caplog, batch, warns):
    def run(manager, i):
        model, step = prepare(manager)
        hooks = len(model._forward_pre_hooks)
        for n in range(6):
            step(batch(i, n))
        assert len(model._forward_pre_hooks) == hooks, "later steps run without the check"

    replicas(2, run)
    assert caplog.text.count("identical batches") == 2 * warns
    assert "repeats batches" not in caplog.text


@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_leftover_sampler_is_reported_although_augmentation_makes_the_batches_differ(
    replicas, caplog, is_prepared
):
    def run(manager, i):
        _, step = prepare(manager)
        sampler = torch.utils.data.DistributedSampler(X[0, :4], 1, 0, shuffle=False)
        loader = torch.utils.data.DataLoader(X[0, :4], sampler=sampler)
        for x in ftkit.prepare(manager, loader) if is_prepared else loader:
            step(x + i)

    replicas(2, run)
    assert caplog.text.count("Pass the loader to ftkit.prepare") == 2 * (not is_prepared)


@pytest.mark.slow
@pytest.mark.parametrize("repeats", [True, False])
def test_a_restarted_replica_that_repeats_its_data_is_reported(replicas, caplog, repeats):
    gone = threading.Event()

    def run(manager, i):
        _, step = prepare(manager)
        if i == 2:  # This is replica 1 after its restart.
            assert gone.wait(DEADLINE_S)
        for n in range(8 if i == 0 else 4):
            step(X[min(i, 1), n + 4 * (i == 2 and not repeats)])
        if i == 1:
            gone.set()

    replicas(3, run, min_replicas=2)
    assert caplog.text.count("repeats batches") == repeats
    assert "identical batches" not in caplog.text


def test_a_model_that_is_saved_during_the_check_loads_without_ftkit():
    model = nn.Linear(3, 1)
    BatchCheck(lambda: [model], lambda: 0, lambda: False).on_quorum()
    saved = pickle.dumps(model)
    assert b"ftkit" not in saved
    assert torch.equal(pickle.loads(saved)(X[0, 0]), model(X[0, 0]))
