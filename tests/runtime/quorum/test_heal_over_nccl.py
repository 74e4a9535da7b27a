"""Replicas with `transport="pg"` heal over NCCL, and train the same model as one process."""

from __future__ import annotations

import copy
import json
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from tests.algorithms.hsdp_cases import whole
from tests.algorithms.hsdp_world import Place, World, manager
from tests.algorithms.parallel_cases import WAYS
from tests.conftest import wait_until
from transport.joiner.receive import Receiver

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

WIDTH = 768
LAYER = 4 * WIDTH * WIDTH
TIMEOUT_S = 30


@dataclass(frozen=True)
class Story:
    """What happens to a job. The first `founders` groups start it, and the others join after step 2."""

    ranks: tuple[int, ...]
    founders: int
    survivors: int
    """The number of groups that train at the end."""
    restarts: bool = False
    """Whether the last founder is killed, and the first joiner takes its name."""
    fault: tuple[str, int, str] = ("", 0, "")
    """A method of the process group, the number of its call, and "die" or "raise". It happens only once."""


@dataclass
class Result:
    """The bytes that one rank has received on each path, and what it has seen of the job."""

    over_nccl: int = 0
    over_http: int = 0
    longest_step_s: float = 0.0
    heals: list[dict[str, Any]] = field(default_factory=list)


def make_model() -> nn.Sequential:
    """Return three blocks, of which the first is frozen and has the same weights in every replica."""
    model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(3)))
    model[0].requires_grad_(False)
    return model


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=1e-3, eps=1e-4)


def rows(name: str, step: int) -> torch.Tensor:
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(10 * step + int(name[-1])))


def instrument(story: Story, folder: Path, result: Result) -> None:
    """Count the received bytes, and inject the story's fault into the first process that reaches it."""
    method, number, how = story.fault
    calls = {"send": 0, "recv": 0}

    def watched(name: str) -> Callable[..., Any]:
        real = getattr(ftkit.ProcessGroupNCCL, name)

        def call(group: Any, tensors: list[torch.Tensor], *rest: Any) -> Any:
            if (name, calls[name]) == (method, number) and (folder / "trained").exists():
                with suppress(FileExistsError):
                    (folder / "struck").touch(exist_ok=False)
                    if how == "die":
                        os.kill(os.getpid(), signal.SIGKILL)
                    raise RuntimeError("CUDA out of memory")
            calls[name] += (folder / "trained").exists()
            result.over_nccl += tensors[0].nbytes * (name == "recv")
            return real(group, tensors, *rest)

        return call

    def extent(receiver: Receiver, link: Any, extent: Any, real: Any = Receiver.extent) -> None:
        result.over_http += extent.end - extent.start
        real(receiver, link, extent)

    for name in calls:
        setattr(ftkit.ProcessGroupNCCL, name, watched(name))
    Receiver.extent = extent  # type: ignore[method-assign]


def live(place: Place, settings: dict[str, Any], story: Story, folder: Path) -> Result:
    """Train until three steps after the story has ended, and compare the model with one process's."""
    result, alone = Result(), make_model()
    instrument(story, folder, result)
    model = copy.deepcopy(alone).cuda()
    way = WAYS["whole" if max(story.ranks) == 1 else "fsdp"]
    divided, inner = way(model, init_device_mesh("cuda", (place.ranks,))), make_optimizer(model)
    joins, changes = place.group >= story.founders, {"min_replicas": 1, "expected_replicas": story.founders}
    if joins:
        wait_until((folder / "trained").exists, 60)
        if story.restarts:
            changes["replica_id"] = f"trainer-{story.founders - 1}"
    with manager(settings | changes, state={"model": model, "optimizer": inner}) as m:
        m.on_event(lambda event: result.heals.append(event.detail) if event.kind == "healed" else None)
        ftkit.replicate(m, divided.module)
        optimizer, is_warm = ftkit.Optimizer(m, inner), False
        while m.current_step() < min((int(p.suffix[1:]) for p in folder.glob("last.*")), default=10**6):
            begun, step = time.monotonic(), optimizer.zero_grad()
            if story.restarts and place.group == story.founders - 1 and step == 2:
                os.kill(os.getpid(), signal.SIGKILL)
            divided.backward(rows(m.replica_id, step).cuda())
            optimizer.step()
            result.longest_step_s = max(result.longest_step_s, is_warm * (time.monotonic() - begun))
            if optimizer.committed:
                is_warm = True
                (folder / f"members.{step}.{place.number}").write_text(json.dumps(m.members()))
                if step == 2:
                    (folder / "trained").touch()
                has_struck = (folder / "struck").exists() or not story.fault[0]
                if step > 2 and has_struck and len(m.members()) == story.survivors:
                    (folder / f"last.{step + 3}").touch()
                time.sleep(0.2)
        trained, steps = [whole(p.detach()).cpu() for p in model.parameters()], m.current_step()
    train_alone(alone, folder, steps)
    torch.testing.assert_close(trained, list(alone.parameters()), rtol=0, atol=1e-5)
    assert {(float(s["step"]), s["step"].device.type) for s in inner.state.values()} == {(steps, "cpu")}
    return result


def train_alone(model: nn.Module, folder: Path, steps: int) -> None:
    """Train in one process, in each step on the rows of the replicas that committed the step."""
    optimizer = make_optimizer(model)
    for step in range(steps):
        members = json.loads(max(path.read_text() for path in folder.glob(f"members.{step}.*")))
        optimizer.zero_grad()
        model(torch.cat([rows(name, step) for name in members])).square().mean().backward()
        optimizer.step()


@pytest.fixture
def run(tmp_path: Path, etcd_url: str) -> Callable[[Story], list[Any]]:
    """Return a function that runs a story, and returns each rank's result, or None if the rank has died."""

    def run(story: Story) -> list[Any]:
        world = World(tmp_path, etcd_url, ranks=story.ranks, device="cuda")
        try:
            results = world.run(live, story, tmp_path, transport="pg", timeout=TIMEOUT_S)
        finally:
            world.close()
        print(*results, sep="\n")  # pytest shows this after a failure
        assert all(result.longest_step_s < TIMEOUT_S / 3 for result in results if result is not None)
        return results

    return run


@pytest.mark.parametrize("ranks", [1, 2], ids=["unsharded", "sharded"])
def test_a_killed_replica_rejoins_over_nccl(run: Any, ranks: int) -> None:
    """The joiner lacks Adam's state, whose step counters are on the host. It has the frozen layer."""
    for result in run(Story((ranks,) * 3, founders=2, survivors=2, restarts=True))[-ranks:]:
        (healed,) = result.heals
        assert result.over_http == 0
        assert result.over_nccl > healed["bytes_over_group"] == healed["bytes"] >= 6 * LAYER / ranks
        assert healed["bytes_kept"] >= LAYER / ranks


def test_several_replicas_heal_from_one_source(run: Any) -> None:
    for result in run(Story((1, 1, 1), founders=1, survivors=3))[1:]:
        assert result.over_nccl > 6 * LAYER
        assert result.over_http == 0


@pytest.mark.parametrize("number", [0, 6], ids=["before connecting", "midway"])
def test_the_joiner_heals_from_another_source_if_its_source_dies(run: Any, number: int) -> None:
    *founders, joiner = run(Story((1, 1, 1), founders=2, survivors=2, fault=("send", number, "die")))
    assert founders.count(None) == 1
    assert joiner.over_nccl > 6 * LAYER


@pytest.mark.parametrize("number", [0, 6], ids=["before connecting", "midway"])
def test_the_members_continue_without_a_timeout_if_the_joiner_dies(run: Any, number: int) -> None:
    results = run(Story((1, 1, 1), founders=2, survivors=2, fault=("recv", number, "die")))
    assert [result is None for result in results] == [False, False, True]


@pytest.mark.parametrize("method", ["send", "recv"])
def test_a_failed_transfer_is_finished_over_http(run: Any, method: str) -> None:
    """The communicator is lost, also for the member that took no part, but the heal is not repeated."""
    *_, joiner = run(Story((1, 1, 1), founders=2, survivors=3, fault=(method, 6, "raise")))
    assert joiner.over_nccl > 0
    assert joiner.over_http > 0
    assert [healed["bytes_over_group"] for healed in joiner.heals] == [0]


def test_one_rank_of_a_sharded_joiner_falls_back_to_http_alone(run: Any) -> None:
    joiners = run(Story((2, 2), founders=1, survivors=2, fault=("recv", 6, "raise")))[2:]
    assert sorted(result.over_http > 0 for result in joiners) == [False, True]
    assert [len(result.heals) for result in joiners] == [1, 1]


def test_a_group_with_another_layout_heals_over_http(run: Any) -> None:
    *_, joiner = run(Story((2, 1), founders=1, survivors=2))
    assert joiner.over_nccl == 0
    assert joiner.over_http >= 6 * LAYER
