"""ftkit refuses identical batches, warns about repeated data, and reports nothing else."""

from __future__ import annotations

import pickle
import threading
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError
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
    "batch", [lambda i, n: X[i, n], lambda i, n: X[0, 0]], ids=["different", "constant inputs"]
)
def test_other_batches_than_identical_ones_are_accepted(replicas, caplog, batch):
    def run(manager, i):
        model, step = prepare(manager)
        hooks = len(model._forward_pre_hooks)
        for n in range(6):
            step(batch(i, n))
        assert len(model._forward_pre_hooks) == hooks, "later steps run without the check"

    replicas(2, run)
    assert "batches" not in caplog.text


def test_identical_batches_stop_all_replicas_as_soon_as_they_cannot_be_a_constant(replicas):
    def run(manager, i):
        _, step = prepare(manager)
        step(X[i // 2, 0])
        with pytest.raises(ConfigError, match=rf"identical batches.* at {__file__}:\d+"):
            step(X[i // 2, 1])
        with pytest.raises(ConfigError, match="identical batches"):  # Catching the error does not help.
            step(X[i // 2, 2])
        assert manager.current_step() == 1
        raise Stopped

    with pytest.raises(Stopped):
        replicas(3, run)


class Stopped(Exception):
    """Ends a replica whose refusal the test has checked."""


def test_replicas_that_are_not_compared_may_train_on_identical_batches(replicas, caplog):
    def run(manager, _):
        _, step = prepare(manager)
        for n in range(4):
            step(X[0, n])

    replicas(2, run, digest_every=0)
    assert caplog.text.count("identical batches") == 2


@pytest.mark.parametrize("port", ["leftover", "prepared", "own data"])
def test_a_leftover_sampler_is_refused_although_augmentation_makes_the_batches_differ(replicas, caplog, port):
    commits = []

    def run(manager, i):
        _, step = prepare(manager)
        data = X[i if port == "own data" else 0, :4]
        sampler = torch.utils.data.DistributedSampler(data, 1, 0, shuffle=False)
        loader = torch.utils.data.DataLoader(data, sampler=sampler)
        for x in ftkit.prepare(manager, loader) if port == "prepared" else loader:
            step(x + i)
            commits.append(i)

    with pytest.raises(ConfigError, match="Pass the loader to") if port == "leftover" else nullcontext():
        replicas(2, run)
    if port == "leftover":
        assert sorted(commits) == [0, 1], "the first batch is drawn before the replica joins and watches"
    assert caplog.text.count("Pass the loader to ftkit.prepare") == 2 * (port == "own data")


@pytest.mark.slow
@pytest.mark.parametrize("repeats", [True, False])
def test_a_restarted_replica_that_repeats_its_data_is_refused(replicas, caplog, repeats):
    gone = threading.Event()

    def run(manager, i):
        _, step = prepare(manager)
        if i == 2:  # This is replica 1 after its restart.
            assert gone.wait(DEADLINE_S)
        for n in range(8 if i == 0 else 4):
            step(X[min(i, 1), n + 4 * (i == 2 and not repeats)])
        if i == 1:
            gone.set()

    with pytest.raises(ConfigError, match="repeats batches") if repeats else nullcontext():
        replicas(3, run, min_replicas=2)
    assert "identical batches" not in caplog.text


def test_a_model_that_is_saved_during_the_check_loads_without_ftkit():
    model = nn.Linear(3, 1)
    BatchCheck(None, lambda: [model], lambda: 0, lambda: False).on_quorum()
    saved = pickle.dumps(model)
    assert b"ftkit" not in saved
    assert torch.equal(pickle.loads(saved)(X[0, 0]), model(X[0, 0]))
