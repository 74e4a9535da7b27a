"""The functions that ranks run in the tests of `ftkit.clip_grad_norm_`."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from tests.algorithms.hsdp_cases import Net, batch, distance, loss
from tests.algorithms.hsdp_world import Place, manager


def clip(
    place: Place,
    settings: dict[str, Any],
    shard: Callable[[Net, Place], int],
    shares: int,
    norm_type: float,
) -> tuple[float, float]:
    """Clip, and return the error of the norm and gradients against one process with all samples."""
    model = Net()
    alone = copy.deepcopy(model)
    own = shard(model, place)
    with manager(settings) as m:
        ftkit.replicate(m, model)
        loss(model, 9 * batch(own)).backward()
        loss(alone, 9 * torch.cat([batch(n) for n in range(shares)])).backward()
        right = nn.utils.clip_grad_norm_(alone.parameters(), 0.5, norm_type)
        assert right > 1, "something is to be clipped"
        norm = ftkit.clip_grad_norm_(m, model.parameters(), 0.5, norm_type)
        assert m.should_commit()
    return abs(norm / right - 1).item(), distance(model, alone)


def clip_stages(place: Place, settings: dict[str, Any]) -> float:
    """Clip a model with one layer per rank, and return the norm."""
    mesh = init_device_mesh("cpu", (place.ranks,), mesh_dim_names=("pp",))
    layer = nn.Linear(1, 1, bias=False)
    with manager(settings) as m:
        ftkit.replicate(m, [layer])
        m.start_step()
        layer(torch.full((1, 1), 3.0 + place.rank)).sum().backward()
        norm = ftkit.clip_grad_norm_(m, layer.parameters(), 1.0, stages=mesh["pp"])
        assert m.should_commit()
    return norm.item()


def norms_that_part(place: Place, settings: dict[str, Any]) -> float:
    """Make the groups' sums differ in the last bit, and return the norm that is used for clipping."""
    model = nn.Linear(2, 2)
    with manager(settings) as m, pytest.MonkeyPatch.context() as patch:
        ftkit.replicate(m, model)
        model(torch.ones(1, 2)).sum().backward()
        own = torch.tensor(2.0)
        if place.group:
            own = own.nextafter(torch.tensor(3.0))
        patch.setattr("ftkit.algorithms.clip._group_norm", lambda *_: own)
        norm = ftkit.clip_grad_norm_(m, model.parameters(), 1.0)
        assert m.should_commit()
    return norm.item()


def each_group_has_its_own_norm(patch: pytest.MonkeyPatch) -> None:
    """Plant a bug that makes each group keep its own norm."""
    patch.setattr("ftkit.algorithms.clip._agree", lambda _, own: own)


def clip_in_the_middle(place: Place, settings: dict[str, Any]) -> list[float]:
    """Clip accumulated gradients, then train other parameters; return the norm and that result."""
    model, other = nn.Linear(1, 1, bias=False), nn.Parameter(torch.zeros(()))
    with manager(settings) as m:
        replica = ftkit.replicate(m, model)
        steps = ftkit.Optimizer(m, torch.optim.SGD([model.weight, other], lr=1.0))
        steps.zero_grad()
        with replica.no_sync():
            model(torch.full((1, 1), 1.0 + place.group)).sum().backward()
        norm = ftkit.clip_grad_norm_(m, model.parameters(), 1.0)
        (other * place.group).backward()
        steps.step()
    return [norm.item(), other.item()]
