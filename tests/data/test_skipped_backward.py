"""A part without a backward pass adds nothing, and the loop over the parts still ends with the average."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, assert_equal, loss_of, network

__all__ = ["replicas"]

BATCHES = ROWS.split(4)
SKIPPED = {
    "the first slot": {3},
    "the last slot": {5},
    "the job's first batch": {0},
    "a whole step": {3, 4, 5},
    "several steps": {1, 3, 4, 8, 9},
}
"""The numbers of the batches that the script skips. A step has three batches."""


def number_of(batch):
    return next(number for number, one in enumerate(BATCHES) if one.equal(batch))


def update(net, optimizer):
    nn.utils.clip_grad_norm_(net.parameters(), 0.05)
    optimizer.step()
    optimizer.zero_grad()


def plain_torch(net, skipped):
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    for number, batch in enumerate(BATCHES):
        if number not in skipped:
            (loss_of(net, batch) / 3).backward()
        if number % 3 == 2:
            update(net, optimizer)
    return net.state_dict()


def of_three(replicas, present, run):
    return replicas(
        present, run, planned_world_size=3, expected_replicas=present, min_replicas=min(present, 2)
    )


@pytest.mark.slow
@pytest.mark.parametrize("skipped", SKIPPED.values(), ids=SKIPPED)
@pytest.mark.parametrize(("present", "runs_forward"), [(1, True), (2, True), (3, True), (3, False)])
def test_the_script_clips_the_mean_over_all_planned_batches(replicas, present, runs_forward, skipped):
    """A rank that clipped its own gradients instead would silently train another model."""
    start = network()

    def run(manager, _):
        net = copy.deepcopy(start)
        optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4))
        attempts = 0
        for _ in manager.epochs(1):
            for item in loader:
                attempts += 1
                for batch in ftkit.parts(item):
                    if number_of(batch) not in skipped:
                        loss_of(model, batch).backward()
                    elif runs_forward:
                        loss_of(model, batch)
                update(net, optimizer)
        return net.state_dict(), attempts

    for state, attempts in of_three(replicas, present, run):
        assert_equal(state, plain_torch(copy.deepcopy(start), skipped))
        assert attempts <= 5, "only the first skip may cost a repeated step"


@pytest.mark.slow
@pytest.mark.parametrize("present", [2, 3])
def test_a_rank_averages_the_model_that_its_peers_have_trained_in_that_loop(replicas, present):
    """The two models have buckets of one size, so an all-reduce would not notice that they were mixed up."""
    starts, skips = [network(), network()], [{4}, {3, 8}]

    def run(manager, _):
        nets = copy.deepcopy(starts)
        optimizers = [torch.optim.SGD(net.parameters(), 0.1, momentum=0.9) for net in nets]
        *prepared, loader = ftkit.prepare(manager, *nets, *optimizers, DataLoader(ROWS, 4))
        for _ in manager.epochs(1):
            for item in loader:
                for model, optimizer, skipped in zip(prepared[:2], prepared[2:], skips, strict=True):
                    optimizer.zero_grad()
                    for batch in ftkit.parts(item):
                        if number_of(batch) not in skipped:
                            loss_of(model, batch).backward()
                    update(model, optimizer)
        return [net.state_dict() for net in nets]

    for states in of_three(replicas, present, run):
        assert_equal(states, [*map(plain_torch, copy.deepcopy(starts), skips)])
