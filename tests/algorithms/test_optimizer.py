"""The optimizer steps when all members commit, and only then."""

from __future__ import annotations

import copy
from collections import defaultdict
from typing import Any

import pytest
import torch
from torch import nn, optim

import ftkit
from ftkit.algorithms.amp import GradScaler
from ftkit.algorithms.optimizer import Optimizer
from ftkit.errors import ConfigError, FtkitError

from .scripted import ScriptedManager, World


def build(votes: list[bool] | None = None, **arguments: Any) -> tuple[ScriptedManager, nn.Linear, Optimizer]:
    (manager,) = World(1).members
    manager.next_votes = list(votes or [])
    torch.manual_seed(0)
    module = nn.Linear(3, 2)
    return manager, module, Optimizer(manager, optim.AdamW(module.parameters(), lr=0.1), **arguments)


def backward(module: nn.Module, factor: float = 1.0) -> None:
    (module(torch.ones(4, 3)).square().sum() * factor).backward()


def test_nothing_is_updated_unless_the_step_is_committed() -> None:
    manager, module, optimizer = build([False, True])
    scheduler = optim.lr_scheduler.StepLR(optimizer.optimizer, 1, gamma=0.5)
    optimizer.register_scheduler(scheduler)
    before = copy.deepcopy(module.state_dict())
    optimizer.zero_grad()
    assert manager.starts == 1
    backward(module)
    optimizer.step()
    assert not optimizer.committed
    assert (manager.finished_with, scheduler.last_epoch, dict(optimizer.state)) == ([], 0, {})
    assert all(torch.equal(v, module.state_dict()[k]) for k, v in before.items())
    optimizer.zero_grad()
    assert module.weight.grad is None
    backward(module)
    optimizer.step()
    assert optimizer.committed
    assert (manager.finished_with, scheduler.last_epoch) == ([None], 1)
    assert optimizer.param_groups[0]["lr"] == 0.05
    assert not torch.equal(before["weight"], module.weight)


def test_the_wrapper_steps_like_the_wrapped_optimizer() -> None:
    _, module, optimizer = build()
    other = copy.deepcopy(module)
    plain = optim.AdamW(other.parameters(), lr=0.1)
    for _ in range(3):
        for m, o in ((module, optimizer), (other, plain)):
            o.zero_grad()
            backward(m)
            nn.utils.clip_grad_norm_(m.parameters(), 0.5)
            o.step()
    assert torch.equal(module.weight, other.weight)


def test_a_closure_is_called_once_and_its_loss_returned() -> None:
    manager, module, optimizer = build()

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss: torch.Tensor = module(torch.ones(1, 3)).square().sum()
        loss.backward()
        return loss

    with torch.no_grad():
        loss = optimizer.step(closure)
    assert loss.item() > 0
    assert manager.step == 1


def test_schedulers_may_be_built_on_the_wrapper_or_the_wrapped_optimizer() -> None:
    _, module, optimizer = build()
    outer = optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=20)
    inner = optim.lr_scheduler.LambdaLR(optimizer.optimizer, lambda n: 0.9**n)
    for s in (outer, inner):
        optimizer.register_scheduler(s)
    rates = []
    for _ in range(3):
        optimizer.zero_grad()
        backward(module)
        optimizer.step()
        rates.append(optimizer.param_groups[0]["lr"])
    assert outer.last_epoch == inner.last_epoch == 3
    assert len(set(rates)) == 3


def test_schedulers_are_part_of_the_state_that_heals() -> None:
    world = World(1)
    (source,) = world.members
    joiner = ScriptedManager(world)
    schedulers = []
    for manager in (source, joiner):
        module = nn.Linear(2, 2)
        inner = optim.SGD(module.parameters(), lr=1.0)
        schedulers.append(optim.lr_scheduler.MultiStepLR(inner, [2, 4], gamma=0.1))
        optimizer = Optimizer(manager, inner, [schedulers[-1]])
        if manager is source:
            for _ in range(3):
                optimizer.zero_grad()
                module(torch.ones(1, 2)).sum().backward()
                optimizer.step()
    joiner.heal_from(source)
    assert schedulers[1].state_dict() == schedulers[0].state_dict()
    assert schedulers[1].last_epoch == 3


def test_a_schedule_that_ends_too_early_does_not_stop_training(caplog: pytest.LogCaptureFixture) -> None:
    """When replicas are lost, the others make more steps than were planned."""
    _, module, steps = build()
    steps.register_scheduler(optim.lr_scheduler.OneCycleLR(steps, max_lr=0.1, total_steps=20))
    rates = []
    for _ in range(25):
        steps.zero_grad()
        backward(module)
        steps.step()
        assert steps.committed
        rates.append(steps.param_groups[0]["lr"])
    assert rates[0] > rates[19] == rates[24]
    assert caplog.text.count("ends before training does") == 1


def test_a_scheduler_that_follows_a_metric_is_refused() -> None:
    _, _, optimizer = build()
    with pytest.raises(ConfigError, match="metric"):
        optimizer.register_scheduler(optim.lr_scheduler.ReduceLROnPlateau(optimizer.optimizer))  # type: ignore[arg-type]


def test_a_scheduler_that_the_script_steps_itself_is_still_healed() -> None:
    """A joining replica needs the state of a scheduler that follows epochs or a metric, too."""
    world = World(1)
    (source,) = world.members
    joiner = ScriptedManager(world)
    plateaus = []
    for manager in (source, joiner):
        module = nn.Linear(2, 2)
        inner = optim.SGD(module.parameters(), lr=1.0)
        plateaus.append(optim.lr_scheduler.ReduceLROnPlateau(inner, patience=5))
        optimizer = Optimizer(manager, inner, [optim.lr_scheduler.StepLR(inner, 1)])
        optimizer.register_scheduler(plateaus[-1], every_step=False)
        if manager is source:
            optimizer.zero_grad()
            module(torch.ones(1, 2)).sum().backward()
            optimizer.step()
            assert (plateaus[0].last_epoch, optimizer.param_groups[0]["lr"]) == (0, 0.1)
            for metric in (1.0, 2.0):
                plateaus[0].step(metric)
    joiner.heal_from(source)
    assert plateaus[1].state_dict() == plateaus[0].state_dict()
    assert plateaus[1].num_bad_epochs == 1


def test_an_update_that_fails_half_way_is_reported_so_that_the_member_heals() -> None:
    manager, module, optimizer = build()
    optimizer.register_step_post_hook(lambda *_: 1 / 0)
    optimizer.zero_grad()
    backward(module)
    with pytest.raises(FtkitError, match="halfway") as caught:
        optimizer.step()
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert [type(e) for e in manager.finished_with] == [ZeroDivisionError]
    assert not optimizer.committed


def test_an_interrupt_during_the_update_is_raised_unchanged() -> None:
    manager, module, optimizer = build()

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    optimizer.register_step_post_hook(interrupt)
    optimizer.zero_grad()
    backward(module)
    with pytest.raises(KeyboardInterrupt):
        optimizer.step()
    assert [type(e) for e in manager.finished_with] == [KeyboardInterrupt]


def test_zero_grad_returns_the_number_of_committed_steps() -> None:
    """A joining replica heals in that call, so a number that it has read earlier is out of date."""
    manager, module, optimizer = build([True, False, True])
    told = []
    for _ in range(3):
        told.append(optimizer.zero_grad())
        backward(module)
        optimizer.step()
    assert told == [0, 1, 1]
    assert manager.current_step() == 2


def test_a_script_may_reset_the_state_and_replace_the_groups() -> None:
    """Scripts do both by assignment, which must reach the wrapped optimizer."""
    _, module, optimizer = build()
    optimizer.zero_grad()
    backward(module)
    optimizer.step()
    optimizer.state = defaultdict(dict)
    optimizer.param_groups = [{**group, "lr": 0.0, "weight_decay": 0.0} for group in optimizer.param_groups]
    assert not optimizer.optimizer.state
    before = module.weight.detach().clone()
    backward(module)
    optimizer.step()
    assert torch.equal(module.weight, before)
    assert optimizer.state[module.weight]["step"] == 1


def test_the_wrapper_exposes_the_wrapped_optimizer() -> None:
    _, module, optimizer = build()
    assert isinstance(optimizer, optim.Optimizer)
    assert optimizer.param_groups is optimizer.optimizer.param_groups
    assert optimizer.state is optimizer.optimizer.state
    assert optimizer.defaults["lr"] == 0.1
    assert "AdamW" in repr(optimizer)
    extra = nn.Parameter(torch.ones(2))
    optimizer.add_param_group({"params": [extra]})
    assert optimizer.optimizer.param_groups[1]["params"] == [extra]
    state = optimizer.state_dict()
    assert set(state["state"]) == {0, 1, 2}, "created before the first step, to be received in place"
    moment = optimizer.state[module.weight]["exp_avg"]
    optimizer.load_state_dict(state)
    assert optimizer.state[module.weight]["exp_avg"] is moment


SCALED: list[tuple[type[optim.Optimizer], dict[str, Any]]] = [
    (optim.SGD, {"lr": 0.1}),
    (optim.Adam, {"lr": 0.1, "fused": True}),
]


@pytest.mark.parametrize(("kind", "arguments"), SCALED, ids=["plain", "fused"])
@pytest.mark.parametrize("unscale", [False, True])
def test_a_grad_scaler_works_as_without_ftkit(
    kind: type[optim.Optimizer], arguments: dict[str, Any], unscale: bool
) -> None:
    (manager,) = World(1).members
    torch.manual_seed(0)
    module = nn.Linear(3, 2)
    other = copy.deepcopy(module)
    options: dict[str, Any] = {"init_scale": 8.0, "growth_interval": 2}
    sides = (
        (
            module,
            Optimizer(manager, kind(module.parameters(), **arguments)),
            GradScaler(manager, "cpu", **options),
        ),
        (other, kind(other.parameters(), **arguments), torch.amp.GradScaler("cpu", **options)),
    )
    for step in range(6):
        factor = float("inf") if step == 3 else 1.0
        for m, o, s in sides:
            o.zero_grad()
            s.scale(m(torch.ones(4, 3)).square().sum() * factor).backward()
            if unscale:
                s.unscale_(o)
                nn.utils.clip_grad_norm_(m.parameters(), 1.0)
            s.step(o)
            s.update()
        assert torch.equal(module.weight, other.weight)
        assert sides[0][2].get_scale() == sides[1][2].get_scale()
    assert manager.step == 6, "a skipped update is a committed step like any other"


def test_the_loss_scale_is_unchanged_by_a_step_that_is_not_committed() -> None:
    """A failed all-reduce may produce an infinity on only some replicas, whose scales would then differ."""
    (manager,) = World(1).members
    manager.next_votes = [True, False, True]
    module = nn.Linear(3, 2)
    optimizer = Optimizer(manager, optim.SGD(module.parameters(), lr=0.1))
    scaler = GradScaler(manager, "cpu", init_scale=8.0, growth_interval=2)
    scales = []
    for step in range(3):
        optimizer.zero_grad()
        scaler.scale(module(torch.ones(4, 3)).sum() * (float("inf") if step == 1 else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    assert scales == [8.0, 8.0, 16.0]


def test_the_loss_scale_heals() -> None:
    world = World(2)
    a, b = (GradScaler(m, "cpu", init_scale=8.0) for m in world.members)
    a.scale(torch.ones(1))
    a.load_state_dict({**a.state_dict(), "scale": 32.0, "_growth_tracker": 7})
    world.members[1].heal_from(world.members[0])
    assert (b.get_scale(), b.state_dict()["_growth_tracker"]) == (32.0, 7)
    assert b.scale(torch.ones(1)).item() == 32.0


@pytest.mark.parametrize("first", ["cpu", torch.device("cpu"), object()])
def test_the_error_for_a_grad_scaler_without_a_manager_shows_the_fix(first: Any) -> None:
    """A ported script may still pass torch's arguments."""
    with pytest.raises(ConfigError, match=r"write GradScaler\(manager"):
        GradScaler(first)


def test_torchs_grad_scaler_causes_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    """A restarted replica would begin with a different scale than its peers."""
    model, batch = nn.Linear(2, 1), torch.ones(3, 2)
    with ftkit.Manager(alone=True) as manager:
        steps = Optimizer(manager, optim.SGD(model.parameters(), lr=0.1))
        scaler = torch.amp.GradScaler("cpu")
        for _ in range(2):
            steps.zero_grad()
            scaler.scale(model(batch).mean()).backward()
            scaler.step(steps)
            scaler.update()
        assert caplog.text.count("use ftkit.GradScaler(manager, device)") == 1
