"""Losses over the rows of all replicas match one process that has the whole batch."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize

import ftkit
from ftkit.errors import FtkitError
from tests.algorithms import gather_cases as cases
from tests.algorithms.hsdp_world import World

from .conftest import DEADLINE_S, Replicas

LENGTHS = (5, 2, 4)


class Pairs(nn.Module):
    """Two encoders, and a parameter whose gradient is computed before theirs."""

    def __init__(self) -> None:
        super().__init__()
        self.left, self.right = nn.Linear(6, 8), nn.Sequential(nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 8))
        self.scale = nn.Parameter(torch.tensor(2.0))

    def forward(self, pairs: tuple[torch.Tensor, torch.Tensor]) -> tuple[torch.Tensor, ...]:
        left, right = pairs
        return normalize(self.left(left), dim=-1), normalize(self.right(right), dim=-1), self.scale.exp()


torch.manual_seed(3)
TEMPLATE = Pairs().double()


def pairs(replica: int, step: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(10 * step + replica)
    return tuple(
        torch.randn(LENGTHS[replica], width, generator=generator, dtype=torch.float64) for width in (6, 3)
    )


def loss_of(left: torch.Tensor, right: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    targets = torch.arange(len(left))
    logits = scale * left @ right.T
    return (cross_entropy(logits, targets) + cross_entropy(logits.T, targets)) / 2


def whole_loss(manager: ftkit.Manager, features: tuple[torch.Tensor, ...]) -> torch.Tensor:
    """Compute the loss of all rows, which is the same on every replica."""
    left, right, scale = features
    return loss_of(ftkit.all_gather(manager, left).rows, ftkit.all_gather(manager, right).rows, scale)


def own_loss(manager: ftkit.Manager, features: tuple[torch.Tensor, ...]) -> torch.Tensor:
    """Compute only the loss of this replica's rows, which is cheaper for large batches."""
    left, right, scale = features
    (all_left, own), (all_right, _) = ftkit.all_gather(manager, left), ftkit.all_gather(manager, right)
    targets = torch.arange(len(all_left))[own]
    loss = cross_entropy(scale * left @ all_right.T, targets) + cross_entropy(
        scale * right @ all_left.T, targets
    )
    return loss / 2 * (len(left) * manager.num_participants() / len(all_left))


def grads(module: nn.Module) -> list[torch.Tensor]:
    return [p.grad.clone() for p in module.parameters() if p.grad is not None]


def alone(*steps: int) -> list[torch.Tensor]:
    """Return the gradients of one process that has the rows of all replicas."""
    model = copy.deepcopy(TEMPLATE)
    for step in steps:
        everybody = [torch.cat(parts) for parts in zip(*(pairs(i, step) for i in range(3)), strict=True)]
        loss_of(*model(tuple(everybody))).backward()
    return grads(model)


@pytest.mark.parametrize("loss", [whole_loss, own_loss])
@pytest.mark.parametrize("wrapped", [True, False])
def test_gradients_match_one_process_with_the_whole_batch(
    replicas: Replicas, loss: Callable[..., torch.Tensor], wrapped: bool
) -> None:
    """The replicas have different numbers of rows, and accumulate over two backward passes."""

    def run(manager: ftkit.Manager, i: int) -> list[torch.Tensor]:
        model = copy.deepcopy(TEMPLATE)
        net = ftkit.DistributedDataParallel(manager, model, bucket_cap_mb=0.0001) if wrapped else model
        manager.start_step()
        if wrapped:
            with net.no_sync():
                loss(manager, net(pairs(i, 0))).backward()
        else:
            loss(manager, net(pairs(i, 0))).backward()
        loss(manager, net(pairs(i, 1))).backward()
        if not wrapped:
            ftkit.average_gradients(manager, model.parameters())
        assert manager.should_commit()
        return grads(model)

    for found in replicas(3, run):
        torch.testing.assert_close(found, alone(0, 1), rtol=1e-12, atol=1e-14)


def test_a_replica_without_samples_adds_no_rows(replicas: Replicas) -> None:
    """Three replicas share six samples in the first step. The last two samples go to one replica."""
    data = list(zip(*(torch.cat(sides) for sides in zip(pairs(0), pairs(2), strict=True)), strict=True))[:8]

    def run(manager: ftkit.Manager, i: int) -> list[tuple[list[int], list[torch.Tensor]]]:
        model, found = copy.deepcopy(TEMPLATE), []
        net = ftkit.DistributedDataParallel(manager, model)
        loader = ftkit.DataLoader(manager, data, 6, global_batch_size=6, epochs=1)
        lost: list[int] = []
        manager.on_abort(lambda step: lost.append(step))
        for batches in loader:
            model.zero_grad()
            for batch in batches:
                (whole_loss(manager, net(batch)) * loader.loss_scale).backward()
            found.append((loader.indices, grads(model)))
            assert manager.should_commit()
        assert not lost
        return found

    for step in zip(*replicas(3, run), strict=True):
        taken = [data[i] for indices, _ in step for i in indices]
        assert [len(indices) for indices, _ in step] in ([2, 2, 2], [2, 0, 0])
        model = copy.deepcopy(TEMPLATE)
        loss_of(*model(tuple(torch.stack(side) for side in zip(*taken, strict=True)))).backward()
        for _, found in step:
            torch.testing.assert_close(found, grads(model), rtol=1e-12, atol=1e-14)


def test_under_autocast_gradients_are_summed_in_full_precision(replicas: Replicas) -> None:
    """Each replica adds 1/256, which bfloat16 would round away when adding it to 1."""

    def run(manager: ftkit.Manager, i: int) -> tuple[torch.dtype, float]:
        x = torch.ones(1, 1, requires_grad=True)
        with torch.autocast("cpu", dtype=torch.bfloat16):
            rows, _ = ftkit.all_gather(manager, x @ torch.ones(1, 1))
            loss = rows[0, 0] * (1.0 if i == 0 else 2.0**-8)
        loss.backward()
        assert manager.should_commit()
        assert x.grad is not None
        return rows.dtype, x.grad.item()

    found = replicas(3, run)
    assert found == [(torch.bfloat16, 1 + 2.0**-7), (torch.bfloat16, 0.0), (torch.bfloat16, 0.0)]


@pytest.mark.parametrize("dtype", [torch.bool, torch.int16, torch.bfloat16])
def test_rows_of_any_dtype_arrive_unchanged(replicas: Replicas, dtype: torch.dtype) -> None:
    """Tokens, masks and labels have no gradient, but must be gathered with the rows."""

    def run(manager: ftkit.Manager, i: int) -> tuple[list[float], slice]:
        rows, own = ftkit.all_gather(manager, torch.tensor([1.0, 0.0, -0.0][i:]).to(dtype))
        assert manager.should_commit()  # otherwise the first replica leaves while others still gather
        return rows.tolist(), own

    expected = torch.tensor([1.0, 0.0, -0.0, 0.0, -0.0, -0.0]).to(dtype).tolist()
    assert replicas(3, run) == [(expected, slice(0, 3)), (expected, slice(3, 5)), (expected, slice(5, 6))]


def test_replicas_that_gather_different_shapes_or_dtypes_get_an_error(replicas: Replicas) -> None:
    """Without the check, gloo would abort the process."""

    def run(manager: ftkit.Manager, i: int) -> str:
        with pytest.raises(FtkitError, match="same dtype and row shape") as caught:
            ftkit.all_gather(manager, torch.ones(2, 3 + i))
        return str(caught.value)

    assert "rows of shape (4,)" in replicas(2, run)[1]


@pytest.mark.parametrize("before", ["forward", "second gather", "backward"])
def test_a_death_during_the_gather_costs_one_step(replicas: Replicas, before: str) -> None:
    """The survivors continue, although the dead replica's rows are missing."""
    all_wait = threading.Barrier(3, timeout=DEADLINE_S)

    def run(manager: ftkit.Manager, i: int) -> list[bool]:
        model, committed = copy.deepcopy(TEMPLATE), []
        net = ftkit.DistributedDataParallel(manager, model)
        manager.start_step()
        while manager.num_participants() < 3:  # two replicas may start before the third joins
            assert manager.should_commit()
            manager.start_step()
        while committed[-1:] != [True]:
            model.zero_grad()
            features = net(pairs(i))
            if not committed and before == "forward":
                all_wait.wait()
            if i == 2 and before == "forward":
                return committed
            if i == 2 and before == "second gather":
                ftkit.all_gather(manager, features[0])
                return committed
            loss = whole_loss(manager, features)
            if not committed and before == "backward":
                all_wait.wait()
            if i == 2:
                return committed
            loss.backward()
            assert loss.isfinite()
            committed.append(manager.should_commit())
        assert len(manager.members()) == 2
        return committed

    assert replicas(3, run, min_replicas=2) == [[False, True], [False, True], []]


@pytest.mark.slow
def test_sharded_groups_gather_the_rows_of_all_ranks(tmp_path: Path, etcd_url: str) -> None:
    """Two groups have two ranks each. When one group dies, the other continues."""
    world = World(tmp_path, etcd_url, groups=2, ranks=2)
    try:
        assert max(world.run(cases.sharded)) < 1e-6
        (tmp_path / "seen").mkdir()
        *survivors, _, _ = world.run(cases.lose_a_group, tmp_path / "seen")
    finally:
        world.close()
    assert survivors[0] == survivors[1]
    assert survivors[0].count(False) == 1
