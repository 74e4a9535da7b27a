"""A job keeps one run folder, one TensorBoard run and one wandb run through faults."""

from __future__ import annotations

import re
import signal
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(400)


def logged(group, num_replicas=None):
    return [row["logged"] for row in group.rows() if "logged" in row and num_replicas in (None, row["n"])]


def own_lines(group):
    """Return the levels and texts of the lines that ftkit has logged, except about a peer that is slow."""
    return re.findall(r"\[(?:ftkit|transport)[\w.]*\]\[(\w+)\] - (?!still waiting)(.*)", group.stderr())


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("accelerate", marks=pytest.mark.slow),
        pytest.param("plain", marks=pytest.mark.extended),
        pytest.param("lightning", marks=pytest.mark.extended),
    ],
)
def test_the_writers_of_a_job_continue_one_run(cluster, etcd_url, tmp_path, kind):
    """The writer dies and returns, and then all replicas are lost. Only the first writer sets the run up."""
    for name in ("hydra", "tensorboard", "wandb"):
        if not find_spec(name):  # Importing wandb here would do so without the variables below.
            pytest.skip(f"needs {name}")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    folder = tmp_path / "work"
    folder.mkdir()
    job = cluster(etcd_url, expected_replicas=2, checkpoint_dir=tmp_path / "saved", checkpoint_every=4)
    job.trainer = Path(__file__).with_name("trackers_script.py")
    job.loaded = ("torch.utils.tensorboard", "torchmetrics" if kind == "lightning" else "accelerate")
    job.env |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_CONSOLE": "off"}
    job.env |= {f"WANDB_{name}_DIR": str(tmp_path / "wandb") for name in ("CACHE", "CONFIG", "DATA")}

    def start(name, epochs=10_000):
        return job.start(name, kind, folder, epochs)

    first, second = start("trainer-0"), start("trainer-1")
    job.wait(lambda: len(logged(first, 2) + logged(second, 2)) > 5, "the first steps", [first, second], 150)
    for group in (first, second):
        assert {level for level, _ in own_lines(group)} <= {"INFO"}, "a normal start is no warning"
        assert len([text for _, text in own_lines(group) if "checkpoint" not in text]) <= 1, own_lines(group)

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
    board = EventAccumulator(str(folder / "runs" / "first"), {"scalars": 0}, purge_orphaned_data=False)
    steps = {event.step for event in board.Reload().Scalars("loss")}
    assert len(set(range(1, max(logged(last[0])))) - steps) <= 2, (
        "a killed writer loses at most its last step"
    )
    # Offline, wandb writes one file each time that a run is opened, and joins them by their id when it syncs.
    parts = sorted(folder.glob("wandb/offline-run-*/*.wandb"))
    assert {path.name for path in parts} == {"run-first.wandb"}
    assert len(parts) >= 4
    assert "wandb sync" in second.stderr(), "the survivor has closed the run for its successor"
