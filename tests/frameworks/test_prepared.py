"""The objects that a framework prepares for a script's own loop: epochs, schedules and checkpoints."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from ftkit.preparation.prepared import Prepared


def train(num_epochs: int, *, by_hand: bool = True, fails: tuple[int, ...] = (), state: Any = None) -> Any:
    """Return the committed samples of each epoch, and the learning rate after each step."""
    torch.manual_seed(0)
    prepared = Prepared(alone=True, min_replicas=1)
    model = torch.nn.Linear(1, 1)
    prepared.model(model)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    schedule = torch.optim.lr_scheduler.StepLR(inner, 1, gamma=0.5)
    optimizer = prepared.optimizer(inner)
    prepared.schedule(schedule)
    loader = prepared.loader(DataLoader(range(16), 2, sampler=DistributedSampler(range(16), 1, 0)))
    if state is not None:
        prepared.load_state_dict(state)
    passes, rates, failed = [], [], set()
    with prepared.manager as manager:
        for _ in prepared.epochs(num_epochs):
            passes.append([])
            drawn = []
            for i, batch in enumerate(loader):
                drawn += batch.tolist()
                with prepared.no_sync(model) if by_hand and i % 2 == 0 else nullcontext():
                    (model(batch.float()[:, None]).mean() * 1e-3).backward()
                if i % 2 == 0:
                    continue
                if manager.current_step() in fails and manager.current_step() not in failed:
                    failed.add(manager.current_step())
                    manager.report_error(RuntimeError("on purpose"))
                optimizer.step()
                schedule.step()
                if optimizer.committed:
                    passes[-1] += drawn
                    rates.append(inner.param_groups[0]["lr"])
                drawn = []
                optimizer.zero_grad()
            model.eval()
            assert len(list(loader)) == len(loader) == 8, "each replica evaluates on all data"
            model.train()
    return passes, rates, prepared.state_dict(), model.state_dict()


@pytest.mark.parametrize("fails", [(), (1, 3, 5)])
def test_a_loop_is_one_epoch_even_if_steps_fail(fails: tuple[int, ...]) -> None:
    """This includes the last step of an epoch, and a script that steps its schedule after each failure."""
    passes, rates, _, weights = train(2, fails=fails)
    assert [sorted(found) for found in passes] == [list(range(16))] * 2
    assert passes[0] != passes[1]
    assert rates == [0.5**i for i in range(1, 9)]
    assert all(torch.equal(one, weights[name]) for name, one in train(2)[3].items())


def test_training_resumes_from_a_checkpoint() -> None:
    *_, state, _ = train(1)
    assert train(3, state=state)[0] == train(3)[0][1:]


def test_a_script_that_accumulates_without_no_sync_makes_the_same_steps() -> None:
    assert train(3, by_hand=False)[:2] == train(3)[:2]


@pytest.mark.parametrize("fails", [False, True])
def test_a_step_that_began_in_the_previous_epoch_may_fail(fails: bool) -> None:
    """With five batches and two per step, the leftover batch is repeated and must not end the next loop."""
    prepared = Prepared(alone=True, min_replicas=1)
    model, numbers = torch.nn.Linear(1, 1), []
    prepared.model(model)
    optimizer = prepared.optimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    loader = prepared.loader(DataLoader(range(10), 2, shuffle=True))
    with prepared.manager as manager:
        for epoch in prepared.epochs(4):
            numbers.append(0)
            for i, batch in enumerate(loader):
                numbers[-1] += 1
                with prepared.no_sync(model) if i % 2 == 0 else nullcontext():
                    model(batch.float()[:, None]).mean().backward()
                if i % 2:
                    if fails and epoch == 1 and i == 1:
                        manager.report_error(RuntimeError("on purpose"))
                    optimizer.step()
                    optimizer.zero_grad()
    assert numbers == ([5, 8, 5, 5] if fails else [5] * 4), "three batches are repeated"


class Rows(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(6, 1))


@pytest.mark.parametrize("data", [torch.ones(6, 1), Rows()], ids=["map", "stream"])
def test_a_checkpoint_after_the_last_step_of_an_epoch_resumes_with_the_next_epoch(data):
    prepared = Prepared(alone=True)
    model = torch.nn.Linear(1, 1)
    prepared.model(model)
    optimizer = prepared.optimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    loader = prepared.loader(DataLoader(data, batch_size=2))
    saved = []
    for epoch in prepared.epochs(2):
        saved.append((epoch, prepared.state_dict()["epoch"]))
        for x in loader:
            optimizer.zero_grad()
            model(x).sum().backward()
            optimizer.step()
            saved.append((epoch, prepared.state_dict()["epoch"]))
        saved.append((epoch, prepared.state_dict()["epoch"]))
    prepared.manager.shutdown()
    assert saved == [(epoch, epoch + (i >= 3)) for epoch in range(2) for i in range(5)]


def test_a_look_at_the_first_batch_loses_no_sample():
    prepared = Prepared(alone=True)
    loader = prepared.loader(DataLoader(range(6), 2))
    with prepared.manager:
        assert next(iter(loader)).tolist() == [0, 1]
        assert [batch.tolist() for batch in loader] == [[0, 1], [2, 3], [4, 5]]
