"""The functions that ranks run in the tests of `ftkit.all_gather`."""

from __future__ import annotations

import copy
import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from tests.algorithms.hsdp_cases import BUCKET, Net, batch, distance, shard_by_fsdp
from tests.algorithms.hsdp_world import Place, manager
from tests.conftest import wait_until


def spread(rows: torch.Tensor) -> torch.Tensor:
    """Return a loss that compares each row with all others."""
    return (rows - rows.mean(0)).square().sum(1).add(1).log().mean()


def sharded(place: Place, settings: dict[str, Any]) -> float:
    """Give every rank its own samples, and return the error against one process with all samples."""
    model = Net()
    alone = copy.deepcopy(model)
    shard_by_fsdp(model, place)
    mesh = init_device_mesh("cpu", (place.ranks,))
    sizes = [3 + n for n in range(place.groups * place.ranks)]
    with manager(settings) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        features = model(batch(place.number, size=sizes[place.number]))
        rows, own = ftkit.all_gather(m, features, mesh=mesh)
        assert torch.equal(rows[own], features)
        spread(rows).backward()
        assert m.should_commit()
    spread(alone(torch.cat([batch(n, size=size) for n, size in enumerate(sizes)]))).backward()
    return distance(model, alone)


def lose_a_group(place: Place, settings: dict[str, Any], folder: Path) -> list[bool]:
    """Kill group 1 in the middle of the first backward pass that all groups run together.

    The other groups are waiting for its gradients at that point. Return the outcomes of the steps.
    """
    model, committed, together = nn.Linear(5, 3), [], False
    mesh = init_device_mesh("cpu", (place.ranks,))
    with manager(settings | {"min_replicas": 1}) as m:
        ftkit.replicate(m, model)
        while len(committed) < 3 or not together or m.num_participants() > 1:
            rows, _ = ftkit.all_gather(m, model(batch(place.number)), mesh=mesh)
            if m.num_participants() == place.groups and not together:
                together = True
                (folder / f"{place.number}").touch()
                if place.group == 1:
                    wait_until(lambda: len(list(folder.iterdir())) == place.groups * place.ranks)
                    os.kill(os.getpid(), signal.SIGKILL)
            model.zero_grad()
            spread(rows).backward()
            committed.append(m.should_commit())
    return committed
