"""Data that a script or a scaler skips appears in the job's report."""

import pytest
import torch

import ftkit
from ftkit.checkpoint.storage import Storage
from ftkit.dashboard.account import account
from ftkit.telemetry.event_log import read
from tests.algorithms.conftest import replicas
from tests.conftest import wait_until

__all__ = ["replicas"]


@pytest.mark.slow
def test_the_report_names_the_samples_that_a_script_and_a_scaler_have_skipped(replicas, tmp_path):
    def run(manager, _):
        model, scaler = torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu", init_scale=4.0)
        model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.0))
        loader = ftkit.DataLoader(manager, torch.arange(12.0), 2, shuffle=False, epochs=1)
        for batch in loader:
            if 4 in batch:
                loader.skip()
                continue
            optimizer.zero_grad()
            scaler.scale(model(batch[:, None]).mean() * (torch.inf if 8 in batch else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()

    replicas(1, run, checkpoint_dir=str(tmp_path))
    wait_until(lambda: account(read(Storage(tmp_path))[0]).state == "finished")
    by_script, by_scaler = (note.text for note in account(read(Storage(tmp_path))[0]).skipped)
    assert "the script has skipped dataset indices [4, 5]" in by_script
    assert "GradScaler" in by_scaler
    assert "dataset indices [8, 9]" in by_scaler
