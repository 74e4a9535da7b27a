"""A job keeps one run folder, one TensorBoard run and one wandb run through faults."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import install_apart

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

PACKAGES = (
    *("tensorboard==2.22.0", "absl-py==2.5.1"),
    *("wandb==0.32.0", "platformdirs==4.16.0", "distro==1.9.0", "cwevals==0.0.1b3"),
    *("httpx==0.29.0", "httpcore==1.0.9", "sniffio==1.3.1"),
    *("hydra-core==1.3.8", "omegaconf==2.3.1", "antlr4-python3-runtime==4.9.3"),
)
"""In the shared environment, TensorBoard would change Lightning's default logger."""

LOGGED_STEPS = """
import sys
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

board = EventAccumulator(sys.argv[1], {"scalars": 0}, purge_orphaned_data=False)
print(*(event.step for event in board.Reload().Scalars("loss")))
"""


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    return install_apart(tmp_path_factory.mktemp("packages"), *PACKAGES)


def logged(group, num_replicas=None):
    return [row["logged"] for row in group.rows() if "logged" in row and num_replicas in (None, row["n"])]


def own_lines(group):
    """Return the levels and texts of the lines that ftkit has logged, except about a peer that is slow."""
    return re.findall(r"\[(?:ftkit|transport)[\w.]*\]\[(\w+)\] - (?!still waiting)(.*)", group.stderr())


@pytest.mark.parametrize("kind", ["accelerate", "plain", "lightning"])
@pytest.mark.usefixtures("changed_command")
def test_the_writers_of_a_job_continue_one_run(cluster, etcd_url, tmp_path, packages, monkeypatch, kind):
    """The writer dies and returns, and then all replicas are lost. Only the first writer sets the run up."""
    monkeypatch.setenv("PYTHONPATH", packages, prepend=os.pathsep)
    folder = tmp_path / "work"
    folder.mkdir()
    job = cluster(etcd_url, expected_replicas=2, checkpoint_dir=tmp_path / "saved", checkpoint_every=4)
    job.trainer = Path(__file__).with_name("trackers_script.py")
    job.env |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_CONSOLE": "off"}
    job.env |= {f"WANDB_{name}_DIR": str(tmp_path / "wandb") for name in ("CACHE", "CONFIG", "DATA")}

    def start(name, epochs=10_000):
        return job.start(name, kind, folder, epochs)

    first, second = start("trainer-0"), start("trainer-1")
    job.wait(lambda: len(logged(first, 2) + logged(second, 2)) > 5, "the first steps", [first, second], 150)
    for group in (first, second):
        assert {level for level, _ in own_lines(group)} <= {"INFO"}, "a normal start is no warning"
        others = [
            text for _, text in own_lines(group) if not re.search("checkpoint|divides the loader", text)
        ]
        assert len(others) <= 1, others

    first.signal(signal.SIGKILL)
    job.wait(lambda: len(logged(second, 1)) > 5, "the survivor to log", [second], 150)
    first = start("trainer-0")
    job.wait(lambda: len(logged(first, 2)) > 5, "the first writer to return", [first, second], 150)
    job.end()
    last = [start(name, max(logged(first)) // 4 + 3) for name in ("trainer-0", "trainer-1")]
    job.wait_end(last, 150)

    assert min(logged(last[0])) > 1, "the job has resumed"
    assert [path.name for path in (folder / "runs").iterdir()] == ["first"]
    assert {path.parent for path in folder.rglob("*tfevents*")} == {folder / "runs" / "first"}
    read = subprocess.check_output([sys.executable, "-c", LOGGED_STEPS, folder / "runs" / "first"])
    steps = set(map(int, read.split()))
    assert len(set(range(1, max(logged(last[0])))) - steps) <= 2, (
        "a killed writer loses at most its last step"
    )
    # Offline, wandb writes one file each time that a run is opened, and joins them by their id when it syncs.
    parts = sorted(folder.glob("wandb/offline-run-*/*.wandb"))
    assert {path.name for path in parts} == {"run-first.wandb"}
    assert len(parts) >= 4
    assert "wandb sync" in second.stderr(), "the survivor has closed the run for its successor"
