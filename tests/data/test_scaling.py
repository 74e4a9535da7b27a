"""Two ranks that run three planned batches get the mean over the three, whatever passes the script runs."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import ftkit
from ftkit.runtime.step import scaling
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, among, assert_equal

__all__ = ["replicas"]


def models(width):
    """Return two models that share their first layer."""
    torch.manual_seed(0)
    shared = nn.Linear(3, width)
    return [nn.Sequential(shared, nn.Tanh(), nn.Linear(width, 1)).double() for _ in range(2)]


def one_pass(first, _, batch):
    first(batch).square().mean().backward()


def two_passes(first, _, batch):
    first(batch).square().mean().backward()
    first(2 * batch).mean().backward()


def nested_passes(first, _, batch):
    a, b = batch.clone().requires_grad_(), (2 * batch).requires_grad_()
    (checkpoint(first, a, use_reentrant=True) * checkpoint(first, b, use_reentrant=True)).mean().backward()


def one_nested_pass(first, _, batch):
    (first(batch) * checkpoint(first, (2 * batch).requires_grad_(), use_reentrant=True)).mean().backward()


def two_models(first, second, batch):
    (first(batch).square().mean() + second(batch).mean()).backward()


def two_models_in_turn(first, second, batch):
    first(batch).square().mean().backward()
    second(batch).mean().backward()


def gradients(nets):
    return [p.grad.clone() for net in nets for p in net.parameters() if p.grad is not None]


def first_gradients(replicas, start, body, num_models):
    def run(manager, _):
        nets = copy.deepcopy(start)
        optimizer = torch.optim.SGD(nn.ModuleList(nets[:num_models]).parameters(), lr=0.1)
        *wrapped, optimizer, loader = ftkit.prepare(
            manager, *nets[:num_models], optimizer, DataLoader(ROWS, 4)
        )
        for _ in manager.steps(1):
            item = next(iter(loader))
            optimizer.zero_grad()
            for batch in ftkit.parts(item):
                body(wrapped[0], wrapped[-1], batch)
            found = gradients(nets)
            optimizer.step()
        return found

    return replicas(2, run, **among(2) | {"join_timeout": 0.2})


@pytest.mark.parametrize("width", [4, 50_000], ids=["a small bucket", "a large bucket"])
@pytest.mark.parametrize(
    "body", [one_pass, two_passes, nested_passes, one_nested_pass, two_models, two_models_in_turn]
)
def test_the_gradients_are_the_mean_over_the_planned_batches(replicas, body, width):
    expected = models(width)
    found = first_gradients(replicas, expected, body, 2 if body in (two_models, two_models_in_turn) else 1)
    for batch in ROWS[:12].split(4):
        body(*expected, batch)
    for own in found:
        torch.testing.assert_close(own, [one / 3 for one in gradients(expected)], rtol=1e-12, atol=1e-12)


def test_a_usual_step_multiplies_no_gradient_outside_of_its_bucket(replicas, monkeypatch):
    scaled = []
    scale = scaling._multiply

    def counting(parameters, factor):
        listed = [*parameters]
        scaled.extend(p for p in listed if p.grad is not None and factor != 1)
        scale(listed, factor)

    monkeypatch.setattr(scaling, "_multiply", counting)
    assert_equal(*first_gradients(replicas, models(4), one_pass, 1))
    assert not scaled
