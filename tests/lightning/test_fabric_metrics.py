"""The torchmetrics of a Fabric script count the batches of a repeated step once, and are restored."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.lightning.fabric import FtkitStrategy


@pytest.mark.slow
@pytest.mark.parametrize("end", ["teardown", "shutdown"])
def test_torchmetrics_gets_its_own_methods_back_when_the_job_has_ended(end):
    """The wrappers are process-wide, so they would slow down every metric in the rest of the script."""
    package, metrics = pytest.importorskip("lightning.fabric"), pytest.importorskip("torchmetrics")

    def wrapped():
        methods = (metrics.Metric.__setattr__, metrics.Metric.sync)
        return [hasattr(method, "__wrapped__") for method in methods]

    fabric = package.Fabric(accelerator="cpu", strategy=FtkitStrategy(alone=True, handle_sigterm=False))
    fabric.launch()
    total = metrics.SumMetric()
    total.update(1)
    assert wrapped() == [True, True]
    if end == "teardown":
        fabric.strategy.teardown()
    else:
        fabric.strategy.manager.shutdown()
        assert total.compute() == 1
    assert wrapped() == [False, False]


@pytest.mark.slow
def test_a_failed_step_is_taken_off_the_metrics():
    package, metrics = pytest.importorskip("lightning.fabric"), pytest.importorskip("torchmetrics")
    fabric = package.Fabric(accelerator="cpu", strategy=FtkitStrategy(alone=True, handle_sigterm=False))
    fabric.launch()
    net, total, rows = torch.nn.Linear(1, 1), metrics.SumMetric(), metrics.CatMetric()
    model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.01))
    with fabric.strategy.manager as manager:
        for attempt, batch in enumerate(fabric.setup_dataloaders(DataLoader(torch.arange(6.0), 2))):
            optimizer.zero_grad()
            total(batch)
            fabric.backward(model(batch[:, None]).mean())
            if attempt == 1:
                manager.report_error(RuntimeError("lost"))
            optimizer.step()
            rows.update(batch)
        assert attempt == 3
        assert total.compute() == 15
        assert sorted(rows.compute().tolist()) == [*range(6)]
