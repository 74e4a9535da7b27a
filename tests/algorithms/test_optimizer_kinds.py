"""The wrapper delegates to optimizers with closures, two passes or modes; plain torch is the reference."""

from __future__ import annotations

import copy
import threading

import pytest
import schedulefree
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError

from .conftest import DEADLINE_S

STEPS = 4
X = torch.randn(STEPS, 2, 6, 3, dtype=torch.double, generator=torch.Generator().manual_seed(0))
MODEL = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)).double()


class Sam(torch.optim.Optimizer):
    """Sharpness-aware minimization, with the usual interface and a base optimizer outside its state dict."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base_optimizer = torch.optim.SGD(self.param_groups, 0.1, momentum=0.9)
        self.param_groups = self.base_optimizer.param_groups

    @torch.no_grad()
    def first_step(self):
        for p in self.param_groups[0]["params"]:
            self.state[p]["before"] = p.clone()
            p.add_(p.grad, alpha=0.05)
        self.zero_grad()

    @torch.no_grad()
    def second_step(self):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p]["before"])
        self.base_optimizer.step()

    def step(self, closure=None):
        self.first_step()
        closure()
        self.second_step()


def with_closure(optimizer, closure):
    optimizer.step(closure)


def sam_with_closure(optimizer, closure):
    closure()
    optimizer.step(closure)


def sam_in_two_calls(optimizer, closure):
    closure()
    optimizer.first_step()
    closure()
    optimizer.second_step()


def in_training_mode(optimizer, closure):
    optimizer.train()
    closure()
    optimizer.step()
    optimizer.eval()


def lbfgs(parameters):
    return torch.optim.LBFGS(parameters, max_iter=3, line_search_fn="strong_wolfe")


def schedule_free(parameters):
    return schedulefree.AdamWScheduleFree(parameters, 0.05, warmup_steps=3)


def closure_of(net, optimizer, x):
    def closure():
        optimizer.zero_grad()
        loss = (net(x) - x[..., :1].sin()).square().mean()
        loss.backward()
        return loss

    return closure


@pytest.mark.parametrize(
    ("make", "update", "wrapped"),
    [
        (lbfgs, with_closure, True),
        (lbfgs, with_closure, False),
        (Sam, sam_with_closure, True),
        (Sam, sam_in_two_calls, True),
        (schedule_free, in_training_mode, True),
    ],
)
def test_the_result_matches_one_process_after_a_heal_and_a_lost_step(replicas, make, update, wrapped):
    reference = copy.deepcopy(MODEL)
    optimizer = make(reference.parameters())
    for x in X:
        update(optimizer, closure_of(reference, optimizer, x))
    both_compute = threading.Barrier(2)

    def run(manager, i):
        model = copy.deepcopy(MODEL)
        inner = make(model.parameters())
        if i == 0:  # Only this replica has made the first step, so the other one receives its state.
            update(inner, closure_of(model, inner, X[0]))
            manager.load_state_dict({"epoch": 1, "step": 1})
        net = ftkit.DistributedDataParallel(manager, model) if wrapped else model
        optimizer = ftkit.Optimizer(manager, inner)
        manager.register_state({"model": model, "optimizer": optimizer})
        committed = []
        while manager.current_step() < STEPS:
            step = optimizer.zero_grad()
            if len(committed) == 1:
                both_compute.wait(DEADLINE_S)  # A replica that has not begun the step would not lose it.
                if i == 1:
                    manager.report_error(RuntimeError("this step is lost"))
            update(optimizer, closure_of(net, optimizer, X[step, i]))
            committed.append(optimizer.committed)
        assert committed == [True, False, True, True]
        torch.testing.assert_close(model.state_dict(), reference.state_dict())

    replicas(2, run)


def test_saving_the_state_does_not_step_a_schedule_free_optimizer():
    model = copy.deepcopy(MODEL)
    inner = schedule_free(model.parameters())
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        optimizer = ftkit.Optimizer(manager, inner)
        optimizer.train()
        before = copy.deepcopy(inner.state_dict())
        assert optimizer.state_dict() == before


def test_arguments_results_and_attributes_reach_the_wrapped_optimizer():
    class Custom(torch.optim.SGD):
        def step(self, closure=None, *, factor):
            return factor * self.base

    inner = Custom(MODEL.parameters())
    inner.base = 1
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        optimizer = ftkit.Optimizer(manager, inner)
        optimizer.base = 2
        assert optimizer.step(factor=3) == 6


@pytest.mark.parametrize("wrapped", [True, False])
def test_an_optimizer_in_backward_is_refused(wrapped):
    model = copy.deepcopy(MODEL)
    inner = torch.optim.SGD(model.parameters())
    with ftkit.Manager(state={"optimizer": inner}, alone=True, handle_sigterm=False) as manager:
        optimizer = ftkit.Optimizer(manager, inner) if wrapped else inner
        model[0].bias.register_post_accumulate_grad_hook(lambda _: optimizer.step())
        manager.start_step()
        with pytest.raises(ConfigError, match="optimizer-in-backward"):
            model(X[0]).sum().backward()
