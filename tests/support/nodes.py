"""Commands on this machine that play the nodes of one group under `ftkit run`."""

import contextlib
import os
import re

import pytest

from ftkit.etcd.ports import free_port
from tests.cli.conftest import eventually

WAITS = """
import os, time
print("rank", os.environ["RANK"], "pid", os.getpid(), "meets at", os.environ["MASTER_ADDR"])
while not os.path.exists("enough"):
    time.sleep(0.05)
"""
SHARDED = """
import os, sys, time, zlib, torch, torch.distributed as dist, torch.distributed.fsdp, ftkit
from torch.distributed.device_mesh import init_device_mesh

dist.init_process_group("gloo")
rank, mesh = dist.get_rank(), init_device_mesh("cpu", (dist.get_world_size(),))
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.GELU(), torch.nn.Linear(8, 2))
optimizer = lambda: torch.optim.AdamW(model.parameters(), lr=0.01)
batch = lambda step: torch.randn(4, 4, generator=torch.Generator().manual_seed(100 * step + rank))

if sys.argv[1:]:  # plain torch
    for unit in (model[0], model[2], model):
        torch.distributed.fsdp.fully_shard(unit, mesh=mesh)
    steps = optimizer()
    for step in range(int(sys.argv[1])):
        steps.zero_grad()
        model(batch(step)).square().mean().backward()
        steps.step()
else:
    with ftkit.Manager(checkpoint_dir="saved", checkpoint_interval=0.3) as manager:
        ftkit.fully_shard(manager, model, units=[model[0], model[2]], mesh=mesh)
        manager.register_state({"model": model, "optimizer": (steps := optimizer())})
        steps = ftkit.Optimizer(manager, steps)
        while not (os.path.exists("last") and manager.current_step() >= int(open("last").read())):
            steps.zero_grad()
            model(batch(manager.current_step())).square().mean().backward()
            if os.path.exists(f"fault-{rank}"):
                exec(open(f"fault-{rank}").read())
            steps.step()
            is_standby = "ftkit.launcher.standby_rank" in sys.modules
            if steps.committed:
                print("pid", os.getpid(), "step", manager.current_step(), "standby" * is_standby)
            time.sleep(0.1)
print("weights", zlib.crc32(str([weight.to_local().tolist() for weight in model.parameters()]).encode()))
"""


@pytest.fixture
def node(start, tmp_path, etcd_url, job):
    """Return a function that starts one node of a group of two. A host without a rank takes one from etcd."""
    port = free_port()

    def begin(script, rank, *flags, words=(), **env):
        if not (path := tmp_path / "train.py").exists():
            path.write_text(script)
        flags += ("--nnodes", 2, "--master-port", port)
        flags += () if rank is None else ("--node-rank", rank, "--master-addr", "127.0.0.1")
        env = {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job, "FTKIT_REPLICA_INDEX": "0", **env}
        return start("run", *flags, "--", path, *words, env=env)

    return begin


def lives(running):
    """Return the pids of the processes that have run as this node's rank."""
    return [
        int(pid) for pid in dict.fromkeys(re.findall(r"\] (?:rank \d )?pid (\d+)", "\n".join(running.out)))
    ]


def reaches(running, life):
    """Wait until a node's rank runs for the given time, and return its pid."""
    with contextlib.suppress(AssertionError):
        eventually(lambda: len(lives(running)) >= life, "a restart", 180)
    assert len(lives(running)) >= life, running.text
    return lives(running)[life - 1]


def send(pids, *numbers):
    for number in numbers:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def finish(tmp_path, *nodes):
    (tmp_path / "enough").touch()
    assert [one.wait() for one in nodes] == [0] * len(nodes)


def trains(running, life, steps=3):
    """Wait until a node's rank has committed some steps in the given life, and return its pid."""
    pid = reaches(running, life)
    eventually(lambda: running.text.count(f"pid {pid} step") >= steps, "training", 120)
    return pid


def last_step(running):
    return int(re.findall(r" step (\d+)", "\n".join(line for line in running.out if "] pid" in line))[-1])


def check_weights(node, tmp_path, nodes, host=lambda rank: {}):
    """End the training, and compare each rank's shards with those of plain torch without any fault."""
    last = last_step(nodes[0]) + 20
    (tmp_path / "next").write_text(str(last))
    (tmp_path / "next").rename(tmp_path / "last")
    assert [one.wait(90) for one in nodes] == [0, 0]
    plain = [node(SHARDED, rank, words=[last], **host(rank)) for rank in (0, 1)]
    assert [one.wait(90) for one in plain] == [0, 0]
    for ours, theirs in zip(nodes, plain, strict=True):
        assert re.findall("weights .*", ours.text) == re.findall("weights .*", theirs.text) != []


SNAPSHOTS = SHARDED.replace("checkpoint_interval=0.3", "snapshot_interval=0.3")
"""This script stores only its first step before the end."""


def resumes(running):
    """Return the step and the kind of each state that a node's rank has loaded, without repetitions."""
    found = re.findall(r"resumed at step (\d+) from the (\w+)", running.text)
    return [(int(step), kind) for step, kind in dict.fromkeys(found)]
