"""Unchanged Lightning, Fabric, Trainer and Accelerate scripts resume from `checkpoint_dir`."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from tests.frameworks.checkpoint_script import SAMPLES, build
from tests.frameworks.conftest import FRAMEWORKS
from tests.runtime.cluster import Cluster, Group
from tests.support.checkpoint_job import Job, last_step, resumed_at

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

each_framework = pytest.mark.parametrize("framework", ["lightning", "fabric", "trainer", "accelerate"])


class Script(Job):
    """A job that runs one framework's script several times, each time with an empty etcd."""

    def __init__(self, cluster: Cluster, etcd_url: str, framework: str) -> None:
        super().__init__(cluster, etcd_url)
        cluster.trainer, cluster.loaded = Path(__file__).with_name("checkpoint_script.py"), FRAMEWORKS
        self.framework = framework
        self.own = ("--own", cluster.folder / "own")

    def begin(self, num: int, *args: object, **settings: object) -> list[Group]:
        self.empty_etcd()
        return self.start(num, "--framework", self.framework, *args, min_replicas=num, **settings)

    def finish(self, num: int, *args: object, **settings: object) -> tuple[list[Group], dict]:
        """Run the script to its end, and return its processes and their common result."""
        groups = self.begin(num, *args, **settings)
        first, *others = self.cluster.wait_end(groups, 180)
        assert all(other == first for other in others)
        return groups, first

    def terminate(self, step: int, *args: object) -> list[Group]:
        """Let two replicas receive SIGTERM in a step."""
        groups = self.begin(2, "--sigterm-in", step, *args)
        assert self.wait_exit(groups) == [0, 0], groups[0].stderr()
        return groups

    def kill(self, step: int, *args: object, saved: int, **settings: object) -> list[Group]:
        """Kill two replicas in a step, once the checkpoint of the step `saved` exists."""
        groups = self.begin(2, "--hold-in", step, *args, **settings)
        self.cluster.wait(lambda: all(g.events("held") for g in groups), f"step {step}", groups, 180)
        self.cluster.wait(lambda: self.steps()[:1] == [saved], "the checkpoint", groups)
        self.stop(groups)
        return groups

    def exported_weights(self) -> list[float]:
        """Export the newest checkpoint, and load it into a model that has never seen ftkit."""
        file, net = self.cluster.folder / "model.safetensors", build()
        assert main(["checkpoint", "export", str(self.directory), str(file)]) == 0
        model = torch.nn.ModuleDict({"net": net}) if self.framework in ("lightning", "trainer") else net
        model.load_state_dict(load_file(file))
        return torch.nn.utils.parameters_to_vector(net.parameters()).tolist()


@pytest.fixture
def job(cluster: Callable[..., Cluster], etcd_url: str, framework: str) -> Script:
    return Script(cluster(etcd_url), etcd_url, framework)


def trained(groups: list[Group]) -> list[int]:
    return [row["step"] for row in groups[0].commits()]


def samples(groups: list[Group], until: int = 10**6) -> list[int]:
    """Return the samples of the committed steps, in the order of the steps."""
    rows = sorted((row for group in groups for row in group.commits()), key=lambda row: row["step"])
    return [sample for row in rows if row["step"] <= until for sample in row["samples"]]


@pytest.mark.parametrize(
    "framework",
    [
        "lightning",
        "trainer",
        *(pytest.param(name, marks=pytest.mark.extended) for name in ("fabric", "accelerate")),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_a_job_that_is_terminated_and_killed_ends_like_an_undisturbed_one(job: Script) -> None:
    """The framework's own checkpoints are written too. They are older than ftkit's, or of the same step."""
    _, expected = job.finish(2, checkpoint_dir="")
    assert (expected["count"], expected["scale"]) == (20, 16.0)

    in_epoch = job.terminate(3, *job.own)
    assert job.steps()[0] == last_step(in_epoch) == 3
    at_end_of_epoch = job.terminate(10, *job.own)
    assert trained(at_end_of_epoch) == [*range(4, 11)]
    assert job.steps()[0] == 10
    killed = job.kill(14, *job.own, saved=12, checkpoint_every=12)
    assert trained(killed) == [11, 12, 13]
    last, result = job.finish(2, *job.own)
    assert trained(last) == [*range(13, 21)]
    assert result == expected

    final = job.store.checkpoints()[0]
    assert (final.step, final.info["reason"]) == (20, "final")
    assert job.exported_weights() == expected["weights"]
    shutil.rmtree(job.own[1])
    again, result = job.finish(1, *job.own, accept_changes=False)
    assert (trained(again), result) == ([], expected)
    assert "single sample" not in again[0].stderr()
    assert job.store.checkpoints()[0].name == final.name


@each_framework
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_job_resumes_with_another_number_of_replicas_and_uses_each_sample_once(job: Script) -> None:
    """The Trainer counts steps instead of epochs, so its last pass over the data is incomplete."""
    killed = job.kill(5, "--epochs", 2, saved=3, checkpoint_every=3)
    alone, result = job.finish(1, "--epochs", 2)
    assert resumed_at(alone) == {3}
    used = samples(killed, until=3) + samples(alone)
    assert sorted(used[:SAMPLES]) == sorted(used[SAMPLES : 2 * SAMPLES]) == [*range(SAMPLES)]
    assert result["count"] == (20 if job.framework == "trainer" else 17)
    assert ("expected_replicas=2" in alone[0].stderr()) == (job.framework == "trainer")


@each_framework
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_the_frameworks_own_checkpoint_wins_if_it_is_newer(job: Script) -> None:
    """Lightning saves before it steps a plateau scheduler, so the script uses none here."""
    plain = ("--plateau", 0)
    _, expected = job.finish(2, *plain, checkpoint_dir="")
    job.kill(7, *plain, *job.own, saved=4, checkpoint_every=4)
    last, result = job.finish(2, *plain, *job.own)
    assert (resumed_at(last), trained(last)) == (set(), [*range(6, 21)])
    assert result == expected
    again, result = job.finish(2, *plain, *job.own)
    assert (trained(again), result["weights"]) == ([], expected["weights"])


@each_framework
@pytest.mark.extended
def test_a_job_that_has_stopped_early_stays_finished(job: Script) -> None:
    _, expected = job.finish(1, "--stop-after", 2)
    again, result = job.finish(1, "--stop-after", 2)
    assert (resumed_at(again), trained(again), result) == ({20}, [], expected)


@each_framework
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_finished_job_trains_on_with_more_epochs(job: Script) -> None:
    first, _ = job.finish(1, "--epochs", 1)
    longer, result = job.finish(1, "--epochs", 2)
    assert (trained(longer), result["count"]) == ([*range(11, 21)], 20)
    assert samples(longer) != samples(first)
    assert sorted(samples(longer)) == [*range(SAMPLES)]


@pytest.mark.parametrize("framework", ["lightning", "fabric"])
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_sharded_job_resumes_and_is_exported(job: Script) -> None:

    words = ("--shard", "--epochs", 2)
    _, expected = job.finish(1, *words, ranks=2, checkpoint_dir="")
    stopped = job.begin(1, *words, "--sigterm-in", 3, ranks=2)
    assert job.wait_exit(stopped) == [0, 0]
    last, result = job.finish(1, *words, ranks=2)
    assert resumed_at(last) == {last_step(stopped)}
    assert result == expected
    assert job.exported_weights() == expected["weights"]


@pytest.mark.parametrize(("framework", "ranks"), [("lightning", 0), ("lightning", 2), ("trainer", 0)])
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_replicas_that_are_killed_in_a_validation_repeat_it_together(job: Script, ranks: int) -> None:
    """The repeated validation runs collectives, and is followed by the framework's own checkpoint."""
    words = ("--epochs", 3, "--eval-batch", 1, *["--shard"] * bool(ranks))
    per_epoch = 3 if ranks else 5
    step = 2 * per_epoch
    _, expected = job.finish(2, *words, ranks=ranks, checkpoint_dir="")
    groups = job.begin(2, *words, *job.own, "--slow-validation", step, ranks=ranks)
    job.cluster.wait(lambda: all(g.events("validating") for g in groups), "the validation", groups, 180)
    for group in groups:
        group.signal(signal.SIGTERM)
    job.cluster.wait(lambda: job.steps() == [step], "the checkpoint", groups)
    job.stop(groups)
    assert job.store.checkpoints()[0].info["reason"] == "validation"
    last, result = job.finish(2, *words, *job.own, ranks=ranks)
    assert (trained(last), result) == ([*range(step + 1, step + per_epoch + 1)], expected)


@pytest.mark.parametrize("framework", ["lightning"])
@pytest.mark.extended
def test_each_fit_of_one_strategy_has_its_own_directory(job: Script) -> None:
    """The script changes the model between the fits. The first fit's checkpoint must not undo that."""
    words = ("--epochs", 1, "--directory", job.directory)
    first, expected = job.finish(1, *words, checkpoint_dir="")
    assert resumed_at(first) == set()
    assert (job.steps()[0], CheckpointStore(job.directory / "training-2").checkpoints()[0].step) == (10, 20)
    again, result = job.finish(1, *words, checkpoint_dir="")
    assert (trained(again), result) == ([], expected)
