"""Fabric and Accelerate scripts give the same result when their replicas die and rejoin."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.runtime.cluster import Cluster

SCRIPT = Path(__file__).with_name("own_loop_script.py")
PATIENCE_S = 120.0


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("framework", ["fabric", "accelerate"])
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_killed_replicas_end_with_the_result_of_one_process(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path, framework: str
) -> None:
    """Each replica dies in turn, in the middle of a step and of an epoch. Neither may continue alone."""
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    words = ("--framework", framework, "--folder", tmp_path / "job")
    first = job.start("trainer-0", *words, "--die-at", 8)
    second = job.start("trainer-1", *words, "--die-at", 3)
    alone = job.start("alone", "--framework", framework, "--folder", tmp_path / "alone", "--plain")
    job.wait(lambda: not second.alive, "the second replica to die", [first], PATIENCE_S)
    second = job.start("trainer-1", *words)
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    first = job.start("trainer-0", *words)
    mine, other, plain = job.wait_end([first, second, alone], PATIENCE_S)

    assert mine["weights"] == other["weights"]
    assert mine["weights"] == pytest.approx(plain["weights"], abs=1e-4)
    assert (mine["epochs"], other["epochs"], plain["epochs"]) == ([1, 2], [0, 1, 2], [0, 1, 2])
    assert mine["rate"] == other["rate"] == pytest.approx(plain["rate"])
    assert other["evaluated"] == pytest.approx(plain["evaluated"], rel=1e-3)
    assert (mine["writes"], other["writes"], mine["mean"]) == (True, False, 0.5)
    kept = sorted(path.name for path in (tmp_path / "job").iterdir())
    assert kept == sorted(path.name for path in (tmp_path / "alone").iterdir())


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("framework", ["fabric", "accelerate"])
@pytest.mark.usefixtures("changed_command")
def test_a_peer_saves_when_the_writer_dies_in_the_last_evaluation(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path, framework: str
) -> None:
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    words = ("--framework", framework, "--folder", tmp_path)
    first = job.start("trainer-0", *words, "--die-in-last-evaluation")
    second = job.start("trainer-1", *words)
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    (other,) = job.wait_end([second], PATIENCE_S)
    assert (other["epochs"], other["writes"]) == ([0, 1, 2], True)
    assert (tmp_path / {"fabric": "2.ckpt", "accelerate": "2/model.safetensors"}[framework]).exists()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_fabric_shards_a_model_over_each_group(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """Each of two groups of two processes dies in turn. The checkpoints hold the full model."""
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    words = ("--framework", "fabric", "--folder", tmp_path / "job", "--shard")
    alone = job.start("alone", "--framework", "fabric", "--folder", tmp_path / "alone", "--plain")
    first = job.start_ranks("trainer-0", *words, "--die-at", 8)
    second = job.start_ranks("trainer-1", *words, "--die-at", 3)
    job.wait(lambda: not any(rank.alive for rank in second), "the second replica to die", first, PATIENCE_S)
    second = job.start_ranks("trainer-1", *words)
    job.wait(lambda: not any(rank.alive for rank in first), "the first replica to die", second, PATIENCE_S)
    first = job.start_ranks("trainer-0", *words)
    plain, *found = job.wait_end([alone, *first, *second], PATIENCE_S)

    for one in found:
        assert one["weights"] == found[0]["weights"] == pytest.approx(plain["weights"], abs=1e-4)
        assert one["rate"] == pytest.approx(plain["rate"])
        assert one["mean"] == 1.5
    assert [one["epochs"] for one in found] == [[1, 2], [1, 2], [0, 1, 2], [0, 1, 2]]
    assert [one["writes"] for one in found] == [True, False, False, False]
    last, whole = (torch.load(tmp_path / of / "2.ckpt") for of in ("job", "alone"))
    torch.testing.assert_close(last["model"], whole["model"], atol=1e-4, rtol=0)
    torch.testing.assert_close(last["optimizer"]["state"], whole["optimizer"]["state"], atol=1e-4, rtol=0.01)


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.extended
def test_sharded_fabric_resumes_from_the_checkpoint_of_one_process(tmp_path: Path) -> None:
    """It loads the weights and the optimizer's moments, and saves them as one process would."""
    words = ("torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    script = SCRIPT.with_name("resume_script.py")
    subprocess.run([sys.executable, "-m", *words, script, tmp_path], check=True, timeout=PATIENCE_S)
