"""Goodput counts the passes in which a rank of a job with a planned batch has no batch."""

import time
from contextlib import nullcontext

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.cli.main import main
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]

TWO_OF_THREE = {"planned_batch": True, "expected_replicas": 3, "min_replicas": 2, "join_timeout": 0.5}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accumulate", "syncs", "idles"),
    [(1, True, True), (2, False, False), (2, True, True)],
    ids=["one draw", "two draws under no_sync", "two draws without no_sync"],
)
def test_two_ranks_idle_for_one_of_four_passes_unless_accumulation_spreads_three_batches(
    accumulate, syncs, idles, replicas, tmp_path, capsys
):
    """A goodput of 100 % would hide the price of an absence."""

    def run(manager, _):
        net = torch.nn.Linear(1, 1)
        parts = (
            net,
            torch.optim.SGD(net.parameters(), 0.01),
            DataLoader(torch.linspace(0, 1, 3 * 24)[:, None]),
        )
        model, optimizer, loader = ftkit.prepare(manager, *parts)
        for _ in manager.epochs(1):
            for number, item in ftkit.enumerate(loader, 1):
                is_last = number % accumulate == 0
                with nullcontext() if is_last or syncs else model.no_sync():
                    for batch in ftkit.parts(item):
                        time.sleep(0.03)
                        model(batch).sum().backward()
                if is_last:
                    optimizer.step()
                    optimizer.zero_grad()
        return manager.goodput()

    for goodput in replicas(2, run, checkpoint_dir=str(tmp_path), **TWO_OF_THREE):
        idle_s = goodput.lost_s["idle_passes"]
        share = idle_s / (idle_s + goodput.productive_s)
        assert 0.1 < share < 0.3 if idles else share == 0
    main(["report", str(tmp_path)])
    assert ("idle passes" in capsys.readouterr().out) == idles
