"""Tests of `ftkit run` with several replica groups on one node, and with restarts in place."""

import os
import re
import signal
import time

import pytest

from ftkit.cli.main import main
from ftkit.keeper.processes import parent_of
from ftkit.lab.processes import children_of
from ftkit.launcher.guardian import contains
from ftkit.launcher.processes import SAME_S
from tests.cli.conftest import alive, eventually

NAMES = "FTKIT_REPLICA_ID FTKIT_REPLICA_INDEX FTKIT_EXPECTED_REPLICAS CUDA_VISIBLE_DEVICES RANK WORLD_SIZE"
SHOWS = "echo " + " ".join(f"${{{name}:--}}" for name in NAMES.split())
WAITS = "until [ -e go ]; do sleep 0.05; done"
ARRAY = {"SLURM_JOB_ID": "77", "SLURM_ARRAY_TASK_ID": "1", "SLURM_ARRAY_TASK_COUNT": "3"}
TASK = {**ARRAY, "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "2", "SLURM_LOCALID": "2"}
TRAINS = """
import os, sys, time
print("start", os.getpid(), "wave" in sys.modules)
import torch, ftkit

model = torch.nn.Linear(4, 1)
with ftkit.Manager(state={"model": model}) as manager:
    net = ftkit.DistributedDataParallel(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    last = members = None
    while last is None or manager.current_step() < last:
        optimizer.zero_grad()
        net(torch.rand(2, 4)).square().sum().backward()
        optimizer.step()
        time.sleep(0.02)
        if members != (members := manager.num_participants()):
            print("trains", os.getpid(), "with", members)
        if last is None and os.path.exists("last"):
            last = int(open("last").read())
        with open("step.tmp" + str(os.getpid()), "w") as file:
            file.write(str(manager.current_step()))
        os.replace(file.name, "step")
print("weights", manager.current_step(), model.weight.tolist())
"""


@pytest.fixture
def node(start, etcd_url, job):
    """Return a function that runs `ftkit run` with the given flags and program."""

    def begin(flags, *program, **env):
        return start(
            "run", *flags.split(), "--", *program, env={"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job, **env}
        )

    return begin


@pytest.mark.parametrize(
    ("flags", "env", "expected"),
    [
        (
            "--replicas-per-node 2",
            {**ARRAY, "CUDA_VISIBLE_DEVICES": "5,7"},
            ["trainer-2 2 6 5 0 1", "trainer-3 3 6 7 0 1"],
        ),
        (
            "--replicas-per-node 2 --nproc-per-node 4 --replica-id a",
            {"CUDA_VISIBLE_DEVICES": "0,1,2,3"},
            ["a-0 - 2 0,1 0 2", "a-0 - 2 0,1 1 2", "a-1 - 2 2,3 0 2", "a-1 - 2 2,3 1 2"],
        ),
        (
            "--replicas-per-node 2",
            {"JOB_COMPLETION_INDEX": "0", "CUDA_VISIBLE_DEVICES": ""},
            ["trainer-0 0 2 - 0 1", "trainer-1 1 2 - 0 1"],
        ),
        ("--max-restarts 3", {**TASK, "CUDA_VISIBLE_DEVICES": "2"}, ["trainer-6 6 12 2 - -"]),
    ],
)
def test_each_replica_receives_its_own_name_and_gpus(node, flags, env, expected):
    run = node(flags, "sh", "-c", SHOWS, **env)
    assert run.wait() == 0
    assert sorted(line.partition("] ")[2] for line in run.out) == expected
    assert "same GPU" not in run.text


def test_slurm_tasks_that_all_see_every_gpu_are_warned(node):
    """Each task's only rank would choose the first GPU."""
    run = node("--nnodes 1", "true", **TASK, CUDA_VISIBLE_DEVICES="0,1,2,3")
    assert run.wait() == 0
    assert "may all use the same GPU; give each task its own with srun --gpus-per-task" in run.text


@pytest.mark.parametrize(("code", "starts"), [(2, 1), (7, 2)])
def test_a_replica_that_fails_for_good_gives_its_code_after_its_neighbour_has_ended(
    node, tmp_path, code, starts
):
    script = f"echo start; [ $FTKIT_REPLICA_ID = a-0 ] && exit {code}; {WAITS}"
    run = node("--replicas-per-node 2 --replica-id a --max-restarts 1", "sh", "-c", script)
    run.says("a restart cannot fix" if code == 2 else "restarted 1 times in a row")
    (tmp_path / "go").touch()
    assert run.wait() == code
    assert sorted(run.out) == ["[a-0] start"] * starts + ["[a-1] start"]
    assert "a-0: its last start failed" in run.err[-1]


def test_a_repeated_sigterm_kills_nothing_and_the_node_asks_for_a_restart(node, tmp_path):
    """Schedulers repeat SIGTERM. The replica that has failed must not keep the other from returning."""
    script = f"[ $FTKIT_REPLICA_ID = a-0 ] && exit 2; trap '' TERM; echo ready; {WAITS}"
    run = node("--replicas-per-node 2 --replica-id a", "sh", "-c", script)
    run.says("a restart cannot fix")
    run.says("[a-1] ready")
    run.signal(signal.SIGTERM)
    run.says("received SIGTERM")
    time.sleep(SAME_S)
    run.signal(signal.SIGTERM)
    eventually(lambda: run.text.count("received SIGTERM") == 2, "the second signal")
    (tmp_path / "go").touch()
    assert run.wait() == 75


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--replicas-per-node 2 --nnodes 2 --node-rank 0 --replica-id a", "--nnodes 2 cannot be combined"),
        ("--replicas-per-node 2 --master-port 1234", "--master-port cannot be combined"),
        ("--replicas-per-node 2 --alone", "standalone mode cannot be combined"),
        ("--replicas-per-node 2 --nproc-per-node 3", "not a multiple of --replicas-per-node 2"),
        ("--replicas-per-node 4", "need 4 GPUs, but only 2 can be used"),
        ("--standby", "--standby cannot run the command true"),
    ],
)
def test_an_impossible_layout_gives_code_2(flags, message, capsys, monkeypatch, etcd_url):
    for name in ("SLURM_JOB_ID", "JOB_COMPLETION_INDEX"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert main(["run", "--etcd", etcd_url, *flags.split(), "--", "true"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("fork_server")
def test_a_killed_or_drained_replica_returns_while_its_neighbour_trains(node, start, tmp_path, etcd_url, job):
    (tmp_path / "train.py").write_text(TRAINS)
    run = node(
        "--replicas-per-node 2 --expected-replicas 2 --standby wave", "train.py", FTKIT_REPLICA_INDEX="0"
    )

    def pids(name):
        """Return the processes of a replica that have trained together with its neighbour."""
        return [*dict.fromkeys(map(int, re.findall(rf"\[{name}\] trains (\d+) with 2", run.text)))]

    def standbys():
        siblings = children_of(parent_of(pids("trainer-0")[0]))
        # Each of the two ranks has begun as a standby, and has forked the next one, which has forked another.
        return sum(contains(pid, "cmdline", "standby_rank") for pid in siblings) == 6

    eventually(lambda: pids("trainer-0") and pids("trainer-1") and standbys(), "both replicas train", 90)
    os.kill(pids("trainer-1")[0], signal.SIGKILL)
    eventually(lambda: len(pids("trainer-1")) == 2, "the killed replica trains again", 60)
    for pid in pids("trainer-1"):  # Both have run in standbys.
        assert f"[trainer-1] start {pid} True" in run.out
    assert start("drain", "trainer-1", "--etcd", etcd_url, "--job", job).wait() == 0
    eventually(lambda: len(pids("trainer-1")) == 3, "the drained replica trains again", 60)
    (tmp_path / "next").write_text(str(int((tmp_path / "step").read_text()) + 50))
    (tmp_path / "next").rename(tmp_path / "last")
    assert run.wait(60) == 0, run.text
    assert "trainer-0, trainer-1: the script has finished; exiting with code 0" in run.err[-1]
    assert run.text.count("[trainer-0] start") == 1
    first, second = re.findall(r"weights (.*)", run.text)
    assert first == second
    assert not any(map(alive, pids("trainer-0") + pids("trainer-1")))
