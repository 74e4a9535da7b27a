"""Each example survives the loss of a replica, which comes back, and needs few lines for that."""

from __future__ import annotations

import difflib
import importlib.util
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.runtime.cluster import Cluster

EXAMPLES = Path(__file__).parents[2] / "examples"
PATIENCE_S = 180.0


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("name", "needs", "num_lines", "num_steps"),
    [
        ("forecasting", "pytorch_forecasting", 2, 24),
        ("finetuning", "transformers", 2, 56),
        ("language_model", "torch", 6, 40),
    ],
)
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_replica_is_lost_and_comes_back(
    cluster: Callable[..., Cluster],
    etcd_url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    needs: str,
    num_lines: int,
    num_steps: int,
) -> None:
    if importlib.util.find_spec(needs) is None:
        pytest.skip(f"{needs} is not installed")
    script = EXAMPLES / f"{name}.py"
    lines = script.read_text(encoding="utf-8").splitlines()
    assert sum(line.endswith("# ftkit") for line in lines) == num_lines
    monkeypatch.chdir(tmp_path)  # checkpoints go there
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = Path(__file__).with_name("example.py")
    first = job.start("trainer-0", script)
    second = job.start("trainer-1", "--die-at", 5, script)
    job.wait(lambda: not second.alive, "the second one to die", [first], PATIENCE_S)
    second = job.start("trainer-1", script)
    mine, other = job.wait_end([first, second], PATIENCE_S)
    assert mine == other
    assert mine["step"] == mine["committed"] == num_steps


def test_the_port_of_the_ddp_script_adds_or_changes_at_most_eight_lines() -> None:
    before, after = ((EXAMPLES / name).read_text().splitlines() for name in ("ddp.py", "ddp_ported.py"))
    added = [line[2:] for line in difflib.ndiff(before, after) if line.startswith("+ ") and line[2:]]
    added.remove("import ftkit")
    assert 0 < len(added) <= 8, added


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("changed_command")
def test_the_port_gives_the_weights_of_ddp_without_a_fault_after_a_kill_and_after_a_total_loss(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An epoch has 16 steps. The kill hits an epoch's last step, and the resume begins inside an epoch."""
    ported = EXAMPLES / "ddp_ported.py"

    def begin(name: str, **settings: object) -> Cluster:
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        job = cluster(etcd_url, min_replicas=2, **settings)
        job.trainer, job.loaded = Path(__file__).with_name("example.py"), ()
        job.env["FTKIT_JOB"] += name
        return job

    def results(job: Cluster, groups: list) -> list:
        rows = job.wait_end(groups, PATIENCE_S)
        saved = {name: tensor.tolist() for name, tensor in torch.load("best.pt").items()}
        assert not [line for group in groups for line in group.stderr().splitlines() if "loader" in line]
        return [(row["weights"], row["best"], saved) for row in rows]

    job = begin("ddp")
    expected = results(job, job.start_ranks("ddp", EXAMPLES / "ddp.py"))

    job = begin("calm")
    assert results(job, [job.start(f"trainer-{i}", ported) for i in range(2)]) == expected

    job = begin("kill")
    second, first = job.start("trainer-1", ported), job.start("trainer-0", "--die-at", 31, ported)
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    assert results(job, [job.start("trainer-0", ported), second]) == expected

    job = begin("loss", checkpoint_dir="checkpoints", checkpoint_every=40)
    dies = ("--die-at", 50, "--victims", 2, "--after", "checkpoints/*/committed")
    lost = [job.start(f"trainer-{i}", *dies, ported) for i in range(2)]
    job.wait(lambda: not any(group.alive for group in lost), "both replicas to die", timeout=PATIENCE_S)
    resumed = [job.start(f"trainer-{i}", ported) for i in range(2)]
    assert results(job, resumed) == expected
    assert resumed[0].rows()[0] == {"first": 40}
