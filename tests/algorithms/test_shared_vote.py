"""Optimizers that one backward pass feeds share one step and one vote; plain torch is the reference."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError

STEPS = 5
X = torch.randn(STEPS, 2, 4, 3, dtype=torch.double, generator=torch.Generator().manual_seed(0))
START = nn.Linear(3, 3).double().state_dict()


def build():
    model = nn.Linear(3, 3).double()
    model.load_state_dict(START)
    return model, [torch.optim.SGD([model.weight], 0.1, momentum=0.9), torch.optim.AdamW([model.bias], 0.1)]


def plain(optimizers, scaler, clip):
    for optimizer in optimizers:
        optimizer.step()
    for optimizer in optimizers:
        optimizer.zero_grad()


def interleaved(optimizers, scaler, clip):
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def scaled_and_clipped_in_turn(optimizers, scaler, clip):
    for optimizer in optimizers:
        scaler.unscale_(optimizer)
        clip(optimizer.param_groups[0]["params"], 0.05)
        scaler.step(optimizer)
    scaler.update()
    for optimizer in optimizers:
        optimizer.zero_grad()


@pytest.mark.parametrize(
    ("update", "how"),
    [
        (plain, "list"),
        (plain, "wrapped"),
        (interleaved, "wrapped"),
        (interleaved, "unwrapped"),
        (scaled_and_clipped_in_turn, "wrapped"),
        (scaled_and_clipped_in_turn, "unwrapped"),
    ],
)
def test_two_optimizers_make_one_step(replicas, update, how):
    scaling = {"enabled": update is scaled_and_clipped_in_turn, "init_scale": 4.0, "growth_interval": 2}
    reference, optimizers = build()
    scaler, expected = torch.amp.GradScaler("cpu", **scaling), []
    for x in X:
        scaler.scale(reference(x).square().mean()).backward()
        update(optimizers, scaler, nn.utils.clip_grad_norm_)
        expected.append(reference.bias.detach().clone())
    scale = scaler.get_scale()

    def run(manager, i):
        model, inner = build()
        manager.register_state({"model": model, "sgd": inner[0], "adam": inner[1]})
        net = model if how == "unwrapped" else ftkit.DistributedDataParallel(manager, model)
        optimizers = [ftkit.Optimizer(manager, one) for one in ([inner] if how == "list" else inner)]
        scaler, votes, at_commit = ftkit.GradScaler(manager, "cpu", **scaling), [], []
        manager.on_vote(lambda: votes.append(1))
        manager.on_commit(lambda: at_commit.append(model.bias.detach().clone()))
        manager.join()
        while (step := manager.current_step()) < STEPS:
            scaler.scale(net(X[step, i]).square().mean()).backward()
            if len(votes) == 2 and i == 0:
                manager.start_step()
                manager.report_error(RuntimeError("this step is lost"), at_once=False)
            update(optimizers, scaler, lambda *arguments: ftkit.clip_grad_norm_(manager, *arguments))
        assert len(votes) == STEPS + 1
        assert manager.batches_committed() == 2 * STEPS
        assert scaler.get_scale() == scale
        torch.testing.assert_close(at_commit, expected, msg="commit hooks see the complete update")
        torch.testing.assert_close(model.state_dict(), reference.state_dict())

    replicas(2, run)


@pytest.mark.parametrize("wrapped", [True, False])
def test_a_backward_pass_for_each_optimizer_is_a_step_for_each(replicas, wrapped):
    """As in a GAN, each pass also leaves gradients for the other optimizer, which must not apply them."""

    def train(model, net, optimizers, rows):
        for x in X:
            for power, optimizer in enumerate(optimizers, 1):
                model.zero_grad()
                net(x[rows]).pow(2 * power).mean().backward()
                optimizer.step()

    reference, optimizers = build()
    train(reference, reference, optimizers, slice(None))

    def run(manager, i):
        model, inner = build()
        net = ftkit.DistributedDataParallel(manager, model) if wrapped else model
        train(model, net, [ftkit.Optimizer(manager, one) for one in inner], i)
        assert manager.state_dict()["batches_committed"] == 4 * STEPS
        torch.testing.assert_close(model.state_dict(), reference.state_dict())

    replicas(2, run)


def test_a_list_of_optimizers_behaves_like_one_optimizer():
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        model, inner = build()
        optimizer = ftkit.Optimizer(manager, inner)
        optimizer.register_scheduler(torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5))
        calls = []
        optimizer.register_step_post_hook(lambda *_: calls.append(1))
        optimizer.step(lambda: model(X[0]).sum().backward())
        assert [one.param_groups[0]["lr"] for one in inner] == [0.05, 0.05]
        assert calls == [1]
        other = ftkit.Optimizer(manager, build()[1])
        other.load_state_dict(optimizer.state_dict())
        torch.testing.assert_close([*other.state.values()], [*optimizer.state.values()])
        for wrong, message in (([], "empty"), (inner[:1] * 2, "shares a parameter"), ([other], "unwrapped")):
            with pytest.raises(ConfigError, match=message):
                ftkit.Optimizer(manager, wrong)
