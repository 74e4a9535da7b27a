"""Replicas stay aligned in a loop in which each optimizer has a step of its own."""

from __future__ import annotations

import threading
import time

import pytest
import torch

import ftkit

from .conftest import DEADLINE_S, Replicas


def test_a_replica_joins_before_a_step_of_its_first_optimizer(replicas: Replicas) -> None:
    """Otherwise, in a GAN, it would average the gradients of different parameters than its peers."""
    begun, seen = threading.Event(), set[tuple[int, int]]()

    def run(manager: ftkit.Manager, i: int) -> None:
        models = [torch.nn.Linear(2, 1) for _ in range(2)]
        for place, model in enumerate(models):
            ftkit.replicate(manager, model)
            manager.register_state_dict_fn(f"model{place}", model.load_state_dict, model.state_dict)
        optimizers = [ftkit.Optimizer(manager, torch.optim.SGD(m.parameters(), lr=0.1)) for m in models]
        if i == 1:
            begun.wait(DEADLINE_S)
        end = None
        while end is None or manager.current_step() < end:
            for place, (model, steps) in enumerate(zip(models, optimizers, strict=True)):
                step = steps.zero_grad()
                if end is None and manager.is_participating() and len(manager.members()) == 2:
                    end = step + 6
                if i == 0 and place == 0 and step >= 4 and len(manager.members()) == 1:
                    begun.set()
                    time.sleep(0.05)  # The peer then arrives during the first optimizer's step.
                model(torch.ones(1, 2)).sum().backward()
                steps.step()
                if manager.is_participating():  # The step number stands still in a rehearsal.
                    seen.add((step % 2, place))

    replicas(2, run, min_replicas=1)
    assert seen == {(0, 0), (1, 1)}


@pytest.mark.slow
def test_a_replacement_replica_begins_at_the_same_position_as_its_peers(replicas: Replicas) -> None:
    """The survivor is in the middle of its loop and below min_replicas, so it first runs to the top."""
    gone = threading.Event()

    def run(manager: ftkit.Manager, i: int) -> tuple[list[bool], list[float]]:
        parts = torch.nn.ModuleList([torch.nn.Linear(3, 1), torch.nn.Linear(40, 1)])
        manager.register_state_dict_fn("parts", parts.load_state_dict, parts.state_dict)
        wrapped = [ftkit.DistributedDataParallel(manager, part) for part in parts]
        optimizers = [ftkit.Optimizer(manager, torch.optim.SGD(part.parameters(), 0.1)) for part in parts]
        if i == 2:
            gone.wait(DEADLINE_S)
        committed = []
        while manager.current_step() < 12:
            for part, optimizer in zip(wrapped, optimizers, strict=True):
                if i == 1 and manager.current_step() == 5:
                    gone.set()
                    return committed, []
                optimizer.zero_grad()
                part(torch.rand(2, part.module.in_features)).square().mean().backward()
                optimizer.step()
                committed.append(optimizer.committed)
        return committed, [float(value.sum()) for value in parts.state_dict().values()]

    (stayed, weights), _, (came, others) = replicas(3, run, min_replicas=2)
    assert stayed == [True] * 5 + [False] + [True] * 8
    assert came == [True] * 8
    assert weights == others


@pytest.mark.slow
def test_a_replica_that_is_ahead_when_a_peer_is_lost_runs_to_the_top_of_its_loop(
    replicas: Replicas,
) -> None:
    """Otherwise it would silently step its second optimizer while its peers step the first."""
    ahead, lost = threading.Event(), threading.Event()

    def run(manager: ftkit.Manager, i: int) -> tuple[dict[int, int], list[float]]:
        parts = torch.nn.ModuleList([torch.nn.Linear(2, 1) for _ in range(2)])
        manager.register_state_dict_fn("parts", parts.load_state_dict, parts.state_dict)
        wrapped = [ftkit.DistributedDataParallel(manager, part) for part in parts]
        optimizers = [ftkit.Optimizer(manager, torch.optim.SGD(part.parameters(), 0.1)) for part in parts]
        committed = {}
        if i == 0:
            manager.on_event(lambda event: lost.set() if event.kind == "abort" else None)
        when = 1_000
        while manager.current_step() < when + 6:
            if i == 1 and manager.current_step() == when:
                lost.wait(DEADLINE_S)  # This simulates an evaluation.
            for place, (part, optimizer) in enumerate(zip(wrapped, optimizers, strict=True)):
                if i == 2 and manager.current_step() == when:
                    ahead.wait(DEADLINE_S)
                    return committed, []
                step = optimizer.zero_grad()
                if i == 0 and step == when:
                    ahead.set()
                part(torch.rand(2, 2)).square().mean().backward()
                optimizer.step()
                if optimizer.committed:
                    committed[step] = place
            if when == 1_000 and len(manager.members()) == 3:  # This holds after the same round on all.
                when = manager.current_step() + 4
        return committed, [float(value.sum()) for value in parts.state_dict().values()]

    (first, weights), (second, others), _ = replicas(3, run, min_replicas=2, expected_replicas=3)
    assert weights == others
    assert all(place == step % 2 for step, place in (first | second).items())
    assert len(first.keys() & second.keys()) >= 10
