"""A leaving replica says so if it cannot complete an iteration with several updates."""

import signal

import pytest
import torch

import ftkit
from ftkit.core import rank
from tests.conftest import wait_until
from tests.support.turns import LOADERS, Turns, by_epochs


@pytest.mark.parametrize(("limit_s", "updates"), [(0.0, 7), (100.0, 9)])
def test_only_an_iteration_that_is_cut_short_causes_a_warning(limit_s, updates, monkeypatch, caplog):
    """Without a savepoint, a resumed job would skip the missing updates."""
    monkeypatch.setattr(rank, "ITERATION_S", limit_s)
    net = torch.nn.Linear(2, 2)

    def train(manager):
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), lr=0.1))
        for _ in manager.steps(5, count="iterations"):
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                if manager.current_step() == 7:
                    signal.raise_signal(signal.SIGTERM)
                    wait_until(lambda: manager._engine.step.rank.leaving)

    with ftkit.Manager(alone=True) as manager:
        with pytest.raises(ftkit.Left):
            train(manager)
        assert manager.current_step() == updates
    assert caplog.text.count("of an iteration that may have more") == (updates == 7)


@pytest.mark.parametrize("update", [1, 5])
@pytest.mark.parametrize("num_models", [1, 2])
def test_a_resume_repeats_an_iteration_that_was_cut_short(num_models, update, tmp_path, monkeypatch):
    monkeypatch.setattr(rank, "ITERATION_S", 0.0)

    def train(leaves_at):
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            turns = Turns(manager, num_models=num_models)
            for batch in by_epochs(manager, LOADERS["prepared"](manager)):
                turns.update(0, batch)
                if turns.num_updates == leaves_at:
                    manager._engine.step.leave("on purpose")
                turns.nets[0].requires_grad_(num_models == 1)  # A GAN freezes its critic.
                turns.update(-1, batch)
                turns.nets[0].requires_grad_()
        return turns.sums()

    with pytest.raises(ftkit.Left):
        train(update)
    assert train(None) == [84 / num_models] * num_models


def test_a_bare_loop_saves_no_half_iteration(tmp_path, monkeypatch):
    monkeypatch.setattr(rank, "ITERATION_S", 0.0)

    def train(leaves_at):
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            turns = Turns(manager)
            manager.join()
            while manager.current_step() < 12:
                for turn in range(2):
                    turns.update(turn, torch.ones(1))
                    if turns.num_updates == leaves_at:
                        signal.raise_signal(signal.SIGTERM)
                        wait_until(lambda: manager._engine.step.rank.leaving)
        return turns.sums()

    with pytest.raises(ftkit.Left):
        train(7)
    assert train(None) == [6, 6]
