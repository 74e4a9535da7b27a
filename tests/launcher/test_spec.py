"""Tests of the command lines and environments of launched ranks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ftkit.errors import ConfigError
from ftkit.launcher.spec import LaunchSpec, command_line, rank_environment


def environment(spec: LaunchSpec, base: dict[str, str], index: int = 0, rank: int = 0) -> dict[str, str]:
    return rank_environment(spec, base, index=index, rank=rank, port=4711, kept_ranks=range(spec.num_ranks))


def test_a_python_file_runs_in_this_interpreter(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    assert command_line([str(script), "--lr", "1"]) == (sys.executable, str(script), "--lr", "1")


def test_a_module_runs_in_this_interpreter() -> None:
    assert command_line(["-m", "my.train", "x"]) == (sys.executable, "-m", "my.train", "x")
    assert command_line(["-m", "my.train", "x"]) == (sys.executable, "-m", "my.train", "x")


def test_any_other_program_runs_as_a_command() -> None:
    assert command_line(["sh", "-c", "true"]) == ("sh", "-c", "true")


@pytest.mark.parametrize("words", [["no_such_file.py"], ["no-such-command"], ["-m"], []])
def test_an_invalid_program_is_refused_before_anything_starts(words: list[str]) -> None:
    with pytest.raises(ConfigError):
        command_line(words)


def test_the_minimum_number_of_ranks_cannot_exceed_the_group_size() -> None:
    with pytest.raises(ConfigError):
        LaunchSpec(argv=("true",), num_groups=1, nproc=2, min_nproc=3)


def test_variables_of_an_enclosing_torchrun_are_removed() -> None:
    """Inside a Slurm step or torchrun, the process would otherwise wait for ranks that do not exist."""
    base = {"RANK": "3", "WORLD_SIZE": "8", "MASTER_ADDR": "far", "FTKIT_GROUP_RANK": "3", "HOME": "/h"}
    env = environment(LaunchSpec(argv=("true",), num_groups=1), base)
    assert "RANK" not in env
    assert "FTKIT_GROUP_RANK" not in env
    assert env["HOME"] == "/h"


def test_several_ranks_get_torchruns_variables() -> None:
    env = environment(LaunchSpec(argv=("true",), num_groups=2, nproc=4), {}, index=1, rank=2)
    assert env["FTKIT_REPLICA_ID"] == "trainer-1"
    assert (env["RANK"], env["WORLD_SIZE"], env["LOCAL_RANK"]) == ("2", "4", "2")
    assert (env["MASTER_ADDR"], env["MASTER_PORT"]) == ("127.0.0.1", "4711")


def test_an_explicit_single_rank_gets_torchruns_variables() -> None:
    """A group that restarts with one rank runs the same script, which creates a process group."""
    env = environment(LaunchSpec(argv=("true",), num_groups=1, nproc=1), {})
    assert (env["RANK"], env["WORLD_SIZE"], env["MASTER_PORT"]) == ("0", "1", "4711")


def test_the_gpu_of_a_dropped_rank_is_not_used() -> None:
    spec = LaunchSpec(argv=("true",), num_groups=2, nproc=4, min_nproc=2, devices_per_group=4)
    env = rank_environment(spec, {}, index=1, rank=2, port=1, kept_ranks=[0, 2, 3])
    assert (env["RANK"], env["LOCAL_RANK"], env["WORLD_SIZE"]) == ("2", "2", "3")
    assert env["CUDA_VISIBLE_DEVICES"] == "4,6,7"


def test_omp_num_threads_defaults_to_one() -> None:
    spec = LaunchSpec(argv=("true",), num_groups=1)
    assert environment(spec, {})["OMP_NUM_THREADS"] == "1"
    assert environment(spec, {"OMP_NUM_THREADS": "8"})["OMP_NUM_THREADS"] == "8"


def test_gpus_are_divided_among_groups() -> None:
    spec = LaunchSpec(argv=("true",), num_groups=2, devices_per_group=2)
    assert environment(spec, {}, index=1)["CUDA_VISIBLE_DEVICES"] == "2,3"
    assert environment(spec, {"CUDA_VISIBLE_DEVICES": "7,5,3,1"}, index=1)["CUDA_VISIBLE_DEVICES"] == "3,1"
    with pytest.raises(ConfigError, match="need 4 GPUs"):
        environment(spec, {"CUDA_VISIBLE_DEVICES": "7"})


def test_groups_of_a_second_machine_get_their_own_names() -> None:
    spec = LaunchSpec(argv=("true",), num_groups=2, first_index=2, prefix="eu")
    assert spec.replica_ids() == ["eu-2", "eu-3"]


def test_each_group_knows_its_number() -> None:
    """Scripts choose files and seeds by the index, so it must not depend on which other groups run."""
    spec = LaunchSpec(argv=("true",), num_groups=2, nproc=2, first_index=4)
    numbers = [[environment(spec, {}, i, r)["FTKIT_REPLICA_INDEX"] for r in (0, 1)] for i in (0, 1)]
    assert numbers == [["4", "4"], ["5", "5"]]
    theirs = environment(spec, {"NUM_REPLICA_GROUPS": "8"}, 1)
    assert (theirs["REPLICA_GROUP_ID"], theirs["NUM_REPLICA_GROUPS"]) == ("5", "8")
