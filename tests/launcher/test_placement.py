"""How `ftkit run` finds its replica group and its node in a scheduler's variables."""

import socket

import pytest

from ftkit.errors import ConfigError
from ftkit.launcher.placement import Placement, expand_hosts, find_placement

ARRAY = {"SLURM_ARRAY_TASK_ID": "3", "SLURM_ARRAY_TASK_COUNT": "4"}


def step(task, tasks, hosts):
    return {
        "SLURM_JOB_ID": "77",
        "SLURM_PROCID": str(task),
        "SLURM_STEP_NUM_TASKS": str(tasks),
        "SLURM_STEP_NODELIST": hosts,
    }


@pytest.mark.parametrize(
    ("environ", "nodes", "expected"),
    [
        ({}, None, (None, None, None, None, None)),
        ({"FTKIT_REPLICA_INDEX": "5"}, None, ("trainer-5", 5, None, None, None)),
        ({"SLURM_JOB_ID": "77", **ARRAY}, None, ("trainer-3", 3, 4, 0, None)),
        (step(1, 2, "gpu[08-09]") | ARRAY, 2, ("trainer-3", 3, 4, 1, "gpu08")),
        (step(1, 2, "gpu[08-09]") | ARRAY, 1, ("trainer-7", 7, 8, 0, "gpu09")),
        (step(3, 4, "a,b[1-2],c"), 2, ("trainer-1", 1, 2, 1, "b2")),
        (step(3, 4, "a,b"), 2, ("trainer-1", 1, 2, 1, None)),
        (step(1, 2, "a"), 2, ("slurm-77", None, None, 1, "a")),
        (step(0, 1, "a") | {"JOB_COMPLETION_INDEX": "4"}, None, ("slurm-77", None, None, 0, "a")),
        ({"JOB_COMPLETION_INDEX": "4"}, None, ("trainer-4", 4, None, 0, None)),
        ({"JOB_COMPLETION_INDEX": "11"}, 3, ("trainer-3", 3, None, 2, "llm-7-9.llm.ns.svc")),
        ({"JOB_COMPLETION_INDEX": "1"}, 2, ("trainer-0", 0, None, 1, None)),
        ({"JOB_COMPLETION_INDEX": "0", "FTKIT_REPLICA_INDEX": "6"}, 1, ("trainer-6", 6, None, 0, None)),
    ],
)
def test_consecutive_tasks_form_a_replica_group(environ, nodes, expected, monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", lambda: "llm-7-11.llm.ns.svc")
    names = ("replica_id", "index", "num_groups", "node", "first_host")
    assert find_placement(environ, nodes) == Placement(**dict(zip(names, expected, strict=True)))


@pytest.mark.parametrize(
    ("environ", "nodes", "message"),
    [
        (step(0, 4, "a[1-4]"), None, "pass --nnodes 4 if they form one replica, or --nnodes 1"),
        (step(0, 3, "a[1-3]"), 2, "not a multiple of --nnodes 2"),
        ({"SLURM_JOB_ID": "77"}, 2, "srun --ntasks-per-node=1"),
        ({"FTKIT_REPLICA_INDEX": "one"}, None, "FTKIT_REPLICA_INDEX=one"),
    ],
)
def test_an_ambiguous_or_impossible_layout_is_refused(environ, nodes, message):
    with pytest.raises(ConfigError, match=message):
        find_placement(environ, nodes)


def test_a_slurm_node_list_is_expanded_in_order():
    hosts = ["n08", "n09", "n10", "n3", "login", "r1-g1.x", "r1-g2.x", "r2-g1.x", "r2-g2.x"]
    assert expand_hosts("n[08-10,3],login,r[1-2]-g[1,2].x") == hosts
