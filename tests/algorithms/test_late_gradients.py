"""Gradients that the backward pass does not average are averaged before they are clipped, or ftkit warns."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

import ftkit

X = torch.randn(3, 2, 4, 3, dtype=torch.double, generator=torch.Generator().manual_seed(0))
MODEL = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1, bias=False)).double()
WARNING = "clipped BEFORE they are averaged"


def assign_gradients(net, x):
    parameters = list(net.parameters())
    for p, grad in zip(parameters, torch.autograd.grad(net(x).square().mean(), parameters), strict=True):
        p.grad = grad


def train_on_forces(net, x):
    x = x.clone().requires_grad_()
    (forces,) = torch.autograd.grad(net(x).sum(), x, create_graph=True)
    (forces - x.detach()).square().mean().backward()


@pytest.mark.parametrize("ours", [True, False], ids=["ftkit clips", "torch clips"])
@pytest.mark.parametrize(
    ("gradients", "wrapped"), [(assign_gradients, False), (assign_gradients, True), (train_on_forces, True)]
)
def test_clipping_sees_the_average_or_ftkit_warns(replicas, caplog, gradients, wrapped, ours):
    reference = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(reference.parameters(), 1.0)
    for x in X:
        optimizer.zero_grad()
        gradients(reference, x)
        nn.utils.clip_grad_norm_(reference.parameters(), 0.05)
        optimizer.step()
    is_right = ours or gradients is train_on_forces

    def run(manager, i):
        model = copy.deepcopy(MODEL)
        net = ftkit.DistributedDataParallel(manager, model) if wrapped else model
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), 1.0))
        for x in X:
            optimizer.zero_grad()
            gradients(net, x[i])
            if ours:
                ftkit.clip_grad_norm_(manager, model.parameters(), 0.05)
            else:
                nn.utils.clip_grad_norm_(model.parameters(), 0.05)
            optimizer.step()
        if is_right:
            torch.testing.assert_close(model.state_dict(), reference.state_dict())

    replicas(2, run)
    assert caplog.text.count(WARNING) == (0 if is_right else 2)


def test_sparse_gradients_are_clipped_like_dense_ones():
    sparse, dense = nn.Embedding(5, 2, sparse=True), nn.Embedding(5, 2)
    for table in (sparse, dense):
        table(torch.tensor([1, 1, 3])).sum().backward()
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        manager.start_step()
        norm = ftkit.clip_grad_norm_(manager, sparse.parameters(), 0.5)
    torch.testing.assert_close(norm, nn.utils.clip_grad_norm_(dense.parameters(), 0.5))
    torch.testing.assert_close(sparse.weight.grad.to_dense(), dense.weight.grad)
