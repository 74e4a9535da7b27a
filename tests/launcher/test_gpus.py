"""The GPUs are counted before they are handed out."""

import os

import pytest

from ftkit.cli.main import main
from ftkit.launcher.gpus import visible_gpus
from ftkit.launcher.spec import LaunchSpec, rank_environment
from ftkit.portcheck.records import RunPlan
from ftkit.portcheck.runs import PortCheck


@pytest.fixture
def one_gpu(tmp_path, monkeypatch):
    """Stand in for the driver's program on a machine whose GPU is split into two instances."""
    program = tmp_path / "nvidia-smi"
    lines = ("GPU 0: A100 (UUID: GPU-1)", "  MIG 3g.20gb Device 0:", "  MIG 3g.20gb Device 1:")
    program.write_text("#!/bin/sh\n" + "".join(f"echo '{line}'\n" for line in lines))
    program.chmod(0o700)
    (tmp_path / "train.py").touch()
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


@pytest.mark.parametrize("command", ["launch", "check-port"])
def test_more_groups_than_gpus_are_refused_before_anything_starts(one_gpu, tmp_path, capsys, command):
    assert main([command, "--groups", "2", "--devices-per-group", "1", "--", str(tmp_path / "train.py")]) == 2
    assert "need 2 GPUs, but only 1" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variables", "options", "num_hosts"),
    [
        ({}, {}, 3),
        ({}, {"nproc": 2}, 6),
        ({"CUDA_VISIBLE_DEVICES": "5"}, {}, 3),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, {}, 0),
        ({"CUDA_VISIBLE_DEVICES": ""}, {}, 0),
        ({"CUDA_VISIBLE_DEVICES": "-1"}, {}, 0),
        ({}, {"is_scheduled": True}, 0),
    ],
)
def test_only_a_launch_with_one_gpu_lets_its_ranks_pose_as_hosts(one_gpu, variables, options, num_hosts):
    """NCCL would otherwise refuse them. With several GPUs, the sharing would only hide a missing flag."""
    spec = LaunchSpec(argv=("train.py",), num_groups=3, **options)
    ranks = range(spec.num_ranks)
    base = {"PATH": os.environ["PATH"], **variables}
    hosts = {
        rank_environment(spec, base, index=index, rank=rank, port=1, kept_ranks=ranks).get("NCCL_HOSTID")
        for index in range(3)
        for rank in ranks
    }
    assert len(hosts - {None}) == num_hosts


def test_the_variable_overrides_the_driver_and_a_machine_may_have_no_driver(one_gpu, tmp_path):
    assert visible_gpus({"PATH": str(tmp_path)}) == ["0"]
    assert visible_gpus({"PATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": "5, 7"}) == ["5", "7"]
    assert visible_gpus({"PATH": str(tmp_path / "empty")}) == []


@pytest.mark.parametrize(
    ("visible", "ranks", "shown"), [("4", 1, "4,4"), ("0,1,2,3", 1, "0,1"), ("0,1,2", 2, "0,1,2,0")]
)
def test_the_port_check_shows_each_rank_one_gpu(tmp_path, visible, ranks, shown):
    unused = {"reference": (), "etcd": "", "patience_s": 1, "settings": {}, "on_progress": print}
    check = PortCheck(script=["train.py"], folder=tmp_path, groups=2, nproc=ranks, devices=0, **unused)
    env = {"CUDA_VISIBLE_DEVICES": visible}
    words = check._command(RunPlan(limit=9, ranks=ranks), tmp_path, env)
    assert (env["CUDA_VISIBLE_DEVICES"], words[words.index("--devices-per-group") + 1]) == (shown, ranks)
