"""A shutdown signals every process of a replica, and none of them keeps it from saving."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from tests.conftest import wait_until
from tests.support.preemptions import send, with_descendants

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.usefixtures("fork_server")]

WORKERS = """
import multiprocessing, os, signal, subprocess, sys, time

class Data:
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        if index == 8:
            tool = subprocess.Popen(["sleep", "600"])
            tool.terminate()
            tool.wait()
        time.sleep(600 * (index > 9))
        return index

def shut_down():
    for child in psutil.Process().children(recursive=True):
        child.send_signal(signal.SIGTERM)
        child.send_signal(signal.SIGHUP)

if __name__ == "__main__":
    import importlib, psutil
    from ftkit.process.loader_workers import shield_workers

    shield_workers()
    multiprocessing.set_start_method(sys.argv[1], force=True)
    module, _, name = sys.argv[2].rpartition(".")
    batches = iter(getattr(importlib.import_module(module), name)(Data(), None, num_workers=1))
    shut_down()  # The worker is still starting.
    assert next(batches) == 0
    shut_down()
    assert [next(batches) for _ in range(9)] == [*range(1, 10)]
    other = multiprocessing.Process(target=time.sleep, args=(600,))
    other.start()
    other.terminate()
    other.join()
"""


@pytest.mark.parametrize(
    ("method", "loader"),
    [
        ("fork", "torch.utils.data.DataLoader"),
        ("fork", "torchdata.stateful_dataloader.StatefulDataLoader"),
        pytest.param("spawn", "torch.utils.data.DataLoader", marks=pytest.mark.extended),
        ("forkserver", "torch.utils.data.DataLoader"),
    ],
)
def test_a_worker_outlives_a_shutdown_but_not_its_script(tmp_path: Path, method: str, loader: str) -> None:
    """The script ends while its worker is stuck. Other processes must still obey `terminate`."""
    (tmp_path / "script.py").write_text(WORKERS)
    command = [sys.executable, str(tmp_path / "script.py"), method, loader]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "DataLoader worker" not in ran.stderr


def test_under_nohup_a_hangup_is_no_notice() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with ftkit.Manager(alone=True):
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


TRAINING = """
import pathlib, sys, time, torch, ftkit

folder = pathlib.Path(sys.argv[1])
model = torch.nn.Linear(1, 1)
with ftkit.Manager(checkpoint_dir=folder / "saved") as manager:
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
    for step in manager.steps(1000):
        model(torch.ones(1)).backward()
        print(step, flush=True)
        while step == 2 and not (folder / "go").exists():
            time.sleep(0.01)
        print("still training", flush=True)
        optimizer.step()
"""


def test_a_replica_saves_although_its_etcd_and_the_reader_of_its_output_have_died(tmp_path: Path) -> None:
    env = os.environ | {"FTKIT_ETCD": "embedded", "FTKIT_JOB": "shutdown", "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", TRAINING, str(tmp_path)]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as run:
        try:
            assert "2\n" in run.stdout
            run.stdout.close()
            (address,) = tmp_path.glob("ftkit-etcd-*/address.json")
            before = address.read_text()
            send(with_descendants([run.pid]), signal.SIGTERM, signal.SIGHUP)
            wait_until(lambda: address.read_text() != before, 100, "a new etcd")
            (tmp_path / "go").touch()
            assert run.wait(100) == 0
        finally:
            run.kill()
    assert [one.step for one in CheckpointStore(tmp_path / "saved").checkpoints()] == [3]
