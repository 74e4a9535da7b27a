"""A schedule may run several steps before one update. `test_parallel.py` tests multi-rank pipelines."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

import ftkit
from ftkit.errors import FtkitError

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # torch warns about a pipeline with one stage


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Any]:
    """Provide a manager, a zero weight, its optimizer, and a factory for schedules of two micro-batches."""
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
    stage = PipelineStage(model, 0, 1, torch.device("cpu"))
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        ftkit.replicate(manager, [model])
        steps = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
        yield manager, model.weight, steps, partial(ScheduleGPipe, stage, 2, lambda y, _: y.sum())
    dist.destroy_process_group()


@pytest.mark.parametrize("scales", [False, True])
def test_all_batches_of_a_step_have_equal_weight_or_a_warning_is_logged(
    alone: Any, scales: bool, caplog: pytest.LogCaptureFixture
) -> None:
    manager, weight, steps, make = alone
    schedule = make(scale_grads=scales)
    for batches in ftkit.DataLoader(manager, torch.eye(4), 2, accumulate=2, epochs=1):
        steps.zero_grad()
        for batch in batches:
            schedule.step(batch, target=batch)
        steps.step()
        assert steps.committed
    assert (weight.full_tensor().tolist() != [[-1.0] * 4]) == ("scale_grads=False" in caplog.text) == scales


@pytest.mark.skipif(torch.__version__ < "2.15", reason="schedules keep nothing back before")
def test_deferred_gradients_are_not_treated_as_zeros(alone: Any) -> None:
    _, _, steps, make = alone
    make().step(torch.eye(4), target=torch.eye(4), finalize_gradients=False)
    with pytest.raises(FtkitError, match="finalize_gradients"):
        steps.step()
