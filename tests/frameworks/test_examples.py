"""Each example survives the loss of a replica, which comes back, and needs few lines for that."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path

import pytest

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
        ("language_model", "torch", 11, 40),
    ],
)
@pytest.mark.extended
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
