"""The README's script and command work on a node with GPUs, and replicas on the same one are refused."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys

import pytest
import torch

from ftkit.checkpoint.store import CheckpointStore
from ftkit.config import Settings
from ftkit.runtime.gpu_claim import claim_gpu
from tests.generated.job import gpus
from tests.support import readme
from tests.support.nodes import SNAPSHOTS, check_weights, node, resumes, trains

__all__ = ["node"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def launch(start, folder, etcd_url, job, *flags):
    """Run the README's command on its script, which is moved to the GPU and shortened to one epoch."""
    script = readme.SCRIPT
    for old, new in (
        ("Linear(1, 2)", "Linear(1, 2).cuda()"),
        ("model(part)", "model(part.cuda())"),
        ("epochs(5)", "epochs(1)"),
    ):
        assert old in script
        script = script.replace(old, new)
    (folder / "train.py").write_text(script + "\nprint('replicas:', manager.num_participants())\n")
    words = re.search(r"^    ftkit launch (.*)", readme.TEXT, re.MULTILINE)[1].split()
    words = [folder / word if word in ("train.py", "checkpoints") else word for word in words]
    return start("launch", "--etcd", etcd_url, "--job", job, *flags, *words)


@pytest.mark.gpu
def test_the_readme_trains_on_three_gpus(start, tmp_path, etcd_url, job, monkeypatch):
    if len(gpus()) < 3:
        pytest.skip("needs three GPUs")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(gpus()))
    run = launch(start, tmp_path, etcd_url, job, "--min-replicas", 3, "--devices-per-group", 1)
    assert run.wait(300) == 0, run.text
    assert run.text.count("replicas: 3") == 3
    assert CheckpointStore(str(tmp_path / "checkpoints")).checkpoints()[0].step == 7


@pytest.mark.gpu
def test_replicas_on_one_of_several_gpus_get_a_final_error_that_names_the_flag(
    start, tmp_path, etcd_url, job
):
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    run = launch(start, tmp_path, etcd_url, job, "--join-timeout", 30)
    assert run.wait(300) == 2, run.text
    assert "--devices-per-group" in run.text


@pytest.mark.gpu
@pytest.mark.timeout(600)
def test_a_group_on_gpus_restarts_from_a_snapshot_that_only_one_host_still_has(node, tmp_path):
    script = SNAPSHOTS.replace('"gloo"', '"nccl"').replace('"cpu"', '"cuda"')
    script = script.replace("Linear(4, 8)", "Linear(4, 32768)").replace("Linear(8, 2)", "Linear(32768, 2)")
    script = script.replace("+ rank))", "+ rank)).cuda()")  # Large tensors are copied beside the step.

    def host(rank):
        return {"CUDA_VISIBLE_DEVICES": gpus()[rank % len(gpus())], "NCCL_HOSTID": f"host-{rank}"}

    flags = ("--max-restarts", 5, "--lease-ttl", 30, "--snapshot-dir")
    nodes = [node(script, rank, *flags, f"host-{rank}", **host(rank)) for rank in (0, 1)]
    pid = trains(nodes[1], 1, steps=12)
    os.kill(pid, signal.SIGSTOP)
    shutil.rmtree(tmp_path / "host-1")
    os.kill(pid, signal.SIGKILL)
    trains(nodes[0], 2)
    ((step, kind),) = resumes(nodes[1])
    assert (step > 1, kind) == (True, "snapshot")
    check_weights(node, tmp_path, nodes, host)


CLAIM = """
import sys
from ftkit.config import Settings
from ftkit.runtime.gpu_claim import claim_gpu
with claim_gpu(sys.argv[1], Settings.resolve(job=sys.argv[2], replica_id=sys.argv[3])): pass
"""


def test_only_another_replica_of_the_same_job_is_kept_from_a_gpu(job):
    def error(*words):
        command = [sys.executable, "-c", CLAIM, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr

    with claim_gpu("first", Settings.resolve(job=job, replica_id="a")):
        assert re.search("ConfigError: b uses.*--devices-per-group", error("first", job, "b"))
        assert error("second", job, "b") == error("first", f"{job}2", "b") == error("first", job, "a") == ""
    assert error("first", job, "b") == ""


@pytest.mark.gpu
def test_accelerates_local_index_names_the_replicas_own_gpu():
    pytest.importorskip("accelerate")
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(alone=True)
    try:
        accelerator._processes.refresh(rank=2)
        assert (accelerator.process_index, accelerator.local_process_index) == (2, 0)
    finally:
        accelerator.end_training()
        type(accelerator.state)._reset_state(reset_partial_state=True)
