"""A leaving replica says so if it cannot complete an iteration with several updates."""

import signal

import pytest
import torch

import ftkit
from ftkit.core import rank
from tests.conftest import wait_until


@pytest.mark.parametrize(("limit_s", "updates"), [(0.0, 7), (100.0, 9)])
def test_only_an_iteration_that_is_cut_short_causes_a_warning(limit_s, updates, monkeypatch, caplog):
    """A resumed job skips the missing updates, so its result differs from that of an undisturbed one."""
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
