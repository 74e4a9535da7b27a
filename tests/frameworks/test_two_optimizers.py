"""Two optimizers after one backward pass are one step in Fabric and Accelerate too."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from ftkit.lightning.fabric import FtkitStrategy

X = torch.randn(3, 4, 2, generator=torch.Generator().manual_seed(0))
ALONE = {"alone": True, "handle_sigterm": False}


def optimizers_of(model):
    return [torch.optim.SGD([model.weight], 0.1, momentum=0.9), torch.optim.AdamW([model.bias], 0.1)]


def with_fabric(model):
    package = pytest.importorskip("lightning.fabric")
    fabric = package.Fabric(accelerator="cpu", strategy=FtkitStrategy(**ALONE), devices=1)
    fabric.launch()
    return fabric.strategy.manager, fabric.backward, fabric.setup(model, *optimizers_of(model))


def with_accelerate(model):
    accelerator = pytest.importorskip("ftkit.accelerate").Accelerator(cpu=True, **ALONE)
    return accelerator.manager, accelerator.backward, accelerator.prepare(model, *optimizers_of(model))


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [with_fabric, with_accelerate])
def test_a_lost_step_skips_both_optimizers_and_a_committed_one_counts_once(prepare):
    def train(net, optimizers, backward, batches, before_update=lambda number: None):
        for number, x in enumerate(batches):
            backward(net(x).square().mean())
            before_update(number)
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()

    model = nn.Linear(2, 2)
    reference = copy.deepcopy(model)
    train(reference, optimizers_of(reference), torch.Tensor.backward, X[::2])
    manager, backward, (net, *optimizers) = prepare(model)
    with manager:
        train(net, optimizers, backward, X, lambda n: n == 1 and manager.report_error(RuntimeError("lost")))
        assert manager.current_step() == 2
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
