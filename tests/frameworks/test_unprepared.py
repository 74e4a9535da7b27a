"""An object that the script should have prepared stops a job of several replicas."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]

X = torch.linspace(-1, 1, 30).reshape(2, 5, 3)


@pytest.mark.slow
def test_torchs_gradient_scaler_is_refused_before_the_first_commit(replicas):
    def run(manager, rank):
        net, scaler = nn.Linear(3, 1), torch.amp.GradScaler("cpu")
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        scaler.scale(model(X[rank, 0]).sum()).backward()
        scaler.step(optimizer)
        pytest.fail("the step was committed")

    with pytest.raises(ConfigError, match="separate loss scale"):
        replicas(2, run)


@pytest.mark.slow
@pytest.mark.parametrize("trains", [False, True])
def test_an_unprepared_metric_is_refused_only_if_the_steps_update_it(replicas, trains):
    torchmetrics = pytest.importorskip("torchmetrics")

    def run(manager, rank):
        metric = torchmetrics.MeanMetric()
        manager.register_state({"mean": metric})
        net = nn.Linear(3, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for step in manager.steps(5):
            model(X[rank, step]).sum().backward()
            optimizer.step()
            if trains or step == 1:
                metric.update(1.0)

    with pytest.raises(ConfigError, match=r"state\['mean'\]") if trains else nullcontext():
        replicas(2, run)
