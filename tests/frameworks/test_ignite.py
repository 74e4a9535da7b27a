"""An adapter that uses public names only trains DDP's model through a kill and a total loss."""

import ast
import importlib.util
from pathlib import Path

import pytest

import ftkit

EXAMPLE = Path(__file__).parents[2] / "examples/ignite.py"
PATIENCE_S = 180.0
needs_ignite = pytest.mark.skipif(importlib.util.find_spec("ignite") is None, reason="needs pytorch-ignite")


def test_the_example_is_short_and_uses_public_names_only():
    nodes = [*ast.walk(ast.parse(EXAMPLE.read_text()))]
    assert sum(isinstance(node, ast.stmt) for node in nodes) <= 150
    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [name.name for node in nodes if isinstance(node, ast.Import) for name in node.names]
    assert [module for module in modules if module.startswith(("ftkit", "transport"))] == ["ftkit"]
    for node in (node for node in nodes if isinstance(node, ast.Attribute)):
        owner = ast.unparse(node.value)
        assert owner in ("self", "super()") or not node.attr.startswith("_"), ast.unparse(node)
        assert owner != "ftkit" or node.attr in ftkit.__all__


@needs_ignite
@pytest.mark.usefixtures("changed_command")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("accumulate", "saved_at"),
    [
        pytest.param(1, 18, marks=pytest.mark.slow, id="saved at the end of an epoch"),
        pytest.param(2, 16, marks=pytest.mark.extended, id="accumulated and saved within an epoch"),
    ],
)
def test_it_equals_ddp_through_a_kill_and_a_total_loss(
    plain_cluster, etcd_url, tmp_path, accumulate, saved_at
):
    saves = {"checkpoint_dir": tmp_path / "checkpoints", "checkpoint_every": saved_at // accumulate}
    job = plain_cluster(etcd_url, min_replicas=2, lease_ttl=10, **saves)
    job.trainer, job.loaded = Path(__file__).with_name("ignite_trainer.py"), ("ignite",)

    def start(number, *args):
        return job.start(f"trainer-{number}", "--accumulate", accumulate, *args)

    expected, _ = job.wait_end([start(rank, "--oracle", rank) for rank in range(2)], PATIENCE_S)
    assert expected["epochs"] == [6, 12, 18, 24, 30]
    survivor, victim = start(0, "--die-at", 21, "--victims", 2), start(1, "--die-at", 10)
    job.wait(lambda: not victim.alive, "the kill", [survivor], PATIENCE_S)
    joiner = start(1, "--die-at", 21, "--victims", 2)
    job.wait(lambda: not (survivor.alive or joiner.alive), "the total loss", timeout=PATIENCE_S)
    assert [one.process.returncode for one in (victim, survivor, joiner)] == [-9] * 3, joiner.stderr()
    resumed = [start(0), start(1)]
    for result in job.wait_end(resumed, PATIENCE_S):
        assert result == expected | {"weights": pytest.approx(expected["weights"], abs=1e-12)}
    assert [row["number"] for row in resumed[0].events("iteration")] == [*range(saved_at + 1, 31)]


@needs_ignite
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("changed_command")
def test_with_the_planned_batch_a_survivor_finishes_with_the_model_of_ddp(plain_cluster, etcd_url, tmp_path):
    saves = {"checkpoint_dir": tmp_path / "checkpoints", "checkpoint_every": 100}
    job = plain_cluster(etcd_url, min_replicas=1, expected_replicas=2, lease_ttl=10, **saves)
    job.trainer = Path(__file__).with_name("ignite_trainer.py")
    job.loaded = ("ignite",)

    def start(number, *args):
        return job.start(f"trainer-{number}", "--accumulate", 1, *args)

    expected, _ = job.wait_end([start(rank, "--oracle", rank) for rank in range(2)], PATIENCE_S)
    survivor = start(0, "--plan", 2)
    victim = start(1, "--plan", 2, "--die-at", 10)
    [result] = job.wait_end([survivor], PATIENCE_S)
    assert victim.process.wait() == -9
    assert result == expected | {"weights": pytest.approx(expected["weights"], abs=1e-12)}


@needs_ignite
@pytest.mark.slow
def test_the_example_runs_although_it_has_the_name_of_its_framework(plain_cluster, etcd_url):
    job = plain_cluster(etcd_url, alone=1, rehearse="")
    job.trainer = EXAMPLE
    one = job.start("trainer-0")
    job.wait(lambda: not one.alive, "the end", timeout=PATIENCE_S)
    assert one.process.returncode == 0, one.stderr()
    assert float(one.log.read_text().split()[-1]) > 0.9
