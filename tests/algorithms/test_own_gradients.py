"""An optimizer that builds its own gradients trains as in one process, or is refused by name."""

import pytest
import torch

import ftkit
from ftkit.errors import ConfigError

pytestmark = pytest.mark.slow


def test_an_optimizer_that_would_diverge_is_refused_at_setup(replicas):
    def run(manager, _):
        for name in ("Adahessian", "SophiaH", "AdaLomo", "DPOptimizer", "KFACOptimizer"):
            subclass = type(f"My{name}", (type(name, (torch.optim.SGD,), {}),), {})
            with pytest.raises(ConfigError, match=f"does not support the optimizer My{name}"):
                ftkit.prepare(manager, subclass(torch.nn.Linear(1, 1).parameters()))

    replicas(1, run, expected_replicas=2)


class Differences(torch.optim.Optimizer):
    """Estimates the gradient from two losses, without a backward pass."""

    @torch.no_grad()
    def step(self, closure):
        (weight,), before = self.param_groups[0]["params"], closure()
        weight += 0.1
        weight -= 0.1 + closure() - before


def test_an_optimizer_that_uses_only_losses_equals_one_process(replicas):
    data = torch.tensor([[1.0], [2.0]])

    def run(manager=None, rows=slice(None)):
        model = net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(net.weight)
        optimizer = Differences(net.parameters(), {})
        if manager:
            model, optimizer = ftkit.prepare(manager, net, optimizer)
        for _ in manager.steps(3) if manager else range(3):
            optimizer.step(lambda: model(data[rows]).square().mean())
        return net.weight.item()

    assert replicas(2, run) == pytest.approx([run()] * 2, abs=1e-5)
