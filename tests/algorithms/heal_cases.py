"""Cases in which a sharded replica group joins another group, for each way of saving its state."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

import ftkit
from ftkit.algorithms.gradients import local
from ftkit.core.drift import Drift
from ftkit.errors import GroupError
from ftkit.runtime.quorum.comparison import Comparer
from tests.algorithms.hsdp_cases import BUCKET, Net, batch, loss, shard_by_fsdp
from tests.algorithms.hsdp_world import Place, manager
from tests.conftest import wait_until
from transport import HTTPTransport, TransportAborted


def live_state(model: nn.Module, steps: ftkit.Optimizer) -> tuple[Callable[[], Any], Callable[[Any], None]]:
    """Return the callbacks of a plain script."""

    def load(state: Any) -> None:
        model.load_state_dict(state["model"])
        steps.load_state_dict(state["optimizer"])

    return lambda: {"model": model.state_dict(), "optimizer": steps.state_dict()}, load


def state_by_torch(
    model: nn.Module, steps: ftkit.Optimizer, **options: bool
) -> tuple[Callable[[], Any], Callable[[Any], None]]:
    """Return callbacks that use torch's sharded state functions, which all ranks of a group must call."""
    how = StateDictOptions(**options)

    def load(state: Any) -> None:
        set_state_dict(
            model, steps, model_state_dict=state["model"], optim_state_dict=state["optimizer"], options=how
        )

    def save() -> Any:
        parts = get_state_dict(model, steps, options=how)
        return dict(zip(("model", "optimizer"), parts, strict=True))

    return save, load


def whole_state(model: nn.Module, steps: ftkit.Optimizer) -> tuple[Callable[[], Any], Callable[[Any], None]]:
    """Return callbacks that first gather the shards into full tensors."""
    return state_by_torch(model, steps, full_state_dict=True)


def load_together(
    model: nn.Module, steps: ftkit.Optimizer
) -> tuple[Callable[[], Any], Callable[[Any], None]]:
    """Return callbacks that use the group's collectives."""
    save, load = live_state(model, steps)

    def load_all(state: Any) -> None:
        dist.barrier()
        load(state)

    return save, load_all


def one_rank_receives_nothing(patch: pytest.MonkeyPatch) -> None:
    """Make the first state transfer fail on one rank, after the other rank has finished."""
    fetch, failed = HTTPTransport.fetch, dist.get_rank() == 0

    def fails_once(self: HTTPTransport, *arguments: Any, **more: Any) -> Any:
        nonlocal failed
        if not failed:
            failed = True
            time.sleep(0.5)
            raise TransportAborted("on purpose")
        return fetch(self, *arguments, **more)

    patch.setattr(HTTPTransport, "fetch", fails_once)


def one_rank_loses_a_vote(patch: pytest.MonkeyPatch) -> None:
    """Compare the states before each heal, and fail the first comparison's first vote on rank 0 only."""
    name, failed = Comparer._name_hyperparameters, dist.get_rank() != 0

    def fails_once(self: Comparer, rank: Any) -> str:
        nonlocal failed
        names = name(self, rank)
        if not failed:
            failed = True
            raise GroupError("on purpose")
        return names

    patch.setattr(Drift, "must_compare", lambda _, plan: bool(plan.healing))
    patch.setattr(Comparer, "_name_hyperparameters", fails_once)


def join(
    place: Place,
    settings: dict[str, Any],
    folder: Path,
    callbacks: Callable[..., Any],
    kind: type[torch.optim.Optimizer],
    shard: Callable[[Net, Place], int] = shard_by_fsdp,
) -> tuple[str, int]:
    """Start group 1 late, without initial weights, and let it evaluate before it receives the state.

    Return the hash of this rank's state after some joint steps, and the step number.
    """
    with torch.device("meta" if place.group else "cpu"):
        model = Net()
    own = shard(model, place)
    if place.group:
        model.to_empty(device="cpu")
        wait_until((folder / "trained").exists)
    saved: list[Callable[..., Any]] = []
    with manager(
        settings | {"min_replicas": 1},
        state_dict=lambda: saved[0](),
        load_state_dict=lambda state: saved[1](state),
    ) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        inner = kind(model.parameters(), lr=0.01)
        steps = ftkit.Optimizer(m, inner)
        saved += callbacks(model, steps)
        with torch.no_grad():
            model(batch(0))  # the root's weights stay gathered
        together = 0
        while together < 3:
            steps.zero_grad()
            loss(model, batch(own)).backward()
            steps.step()
            together += steps.committed and m.num_participants() == place.groups
            if m.current_step() == 3:
                (folder / "trained").touch()
        state = [*model.parameters(), *(v for s in inner.state.values() for v in s.values())]
        sha = hashlib.sha256()
        for tensor in state:
            sha.update(local(tensor.detach()).numpy().tobytes())
        return sha.hexdigest(), m.current_step()
