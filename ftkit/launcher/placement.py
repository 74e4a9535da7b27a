"""Find the replica group and the node rank of this process from the scheduler's environment variables.

Slurm numbers the tasks of an `srun` command, and Kubernetes numbers the pods of an indexed Job. Consecutive
numbers form a replica group. With two nodes per group, for example, tasks 0 and 1 are group 0, and tasks 2
and 3 are group 1. The caller provides the environment variables.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, replace

from ftkit.config import REPLICA_INDEX
from ftkit.config.values import whole
from ftkit.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Placement:
    """The replica group and the node that one `ftkit run` command is responsible for.

    A field is None if its value is unknown.
    """

    replica_id: str | None = None
    index: int | None = None
    """The number of the replica group, which stays the same after a restart."""
    num_groups: int | None = None
    node: int | None = None
    """The rank of this node within its replica group."""
    first_host: str | None = None
    """The host name of the group's node 0."""
    shares_host: bool = False
    """Whether the scheduler has started an earlier task of the same command on this host."""
    has_spares: bool = False
    """Whether the group has more tasks than nodes. `node` is then the number of the task."""
    is_apart: bool = False
    """Whether Slurm has started only this node, so that the others may lack its variables."""


def find_placement(
    environ: Mapping[str, str], nodes: int | None, *, restarts: bool = False, has_rank: bool = False
) -> Placement:
    """Return this process's replica group and node rank, based on the Slurm or Kubernetes variables.

    `nodes` is the number of nodes per replica group. It is None if the user has not passed `--nnodes`.
    Only a group that `restarts` in place can use spare tasks. A node that `has_rank` from its flags may be
    the only task of its `srun`.
    """
    # A Slurm cluster may itself run in Kubernetes, so Slurm comes first.
    if environ.get("SLURM_JOB_ID"):
        is_apart = has_rank and (_number(environ, "SLURM_STEP_NUM_TASKS") or 1) == 1
        found = _in_slurm(environ, 1 if is_apart else nodes, restarts)
        found = replace(found, first_host=None, is_apart=True) if is_apart else found
    elif (task := _number(environ, "JOB_COMPLETION_INDEX")) is not None:
        found = _in_indexed_job(task, nodes or 1)
    else:
        found = Placement()
    if (index := _number(environ, REPLICA_INDEX)) is not None:
        found = replace(found, index=index)
    return found if found.index is None else replace(found, replica_id=f"trainer-{found.index}")


def _in_slurm(environ: Mapping[str, str], nodes: int | None, restarts: bool) -> Placement:
    # Only srun sets the variables of a step. A batch script that does not call srun is a single task.
    tasks = _number(environ, "SLURM_STEP_NUM_TASKS") or 1
    if nodes is None and tasks > 1:
        raise ConfigError(
            f"srun has started {tasks} tasks: pass --nnodes {tasks} if they form one replica, or "
            "--nnodes 1 if each task is a replica"
        )
    nodes = nodes or 1
    has_spares = restarts and nodes < tasks < 2 * nodes
    if has_spares:
        nodes = tasks
    elif tasks % nodes:
        raise ConfigError(
            f"Slurm has started {tasks} task(s), which is not a multiple of --nnodes {nodes}: "
            "start the command once on each node, with `srun --ntasks-per-node=1 ftkit run ...`. Spare "
            "tasks need --max-restarts or --standby, and a step with one replica"
        )
    groups = tasks // nodes
    group, node = divmod((_number(environ, "SLURM_PROCID") or 0) % tasks, nodes)
    hosts = expand_hosts(environ.get("SLURM_STEP_NODELIST", ""))
    hosts = hosts * tasks if len(hosts) == 1 else hosts
    # With several tasks on each of several hosts, the host of a task depends on srun's --distribution.
    found = Placement(node=node, first_host=hosts[group * nodes] if len(hosts) == tasks else None)
    found = replace(found, shares_host=bool(_number(environ, "SLURM_LOCALID")), has_spares=has_spares)
    if (element := _number(environ, "SLURM_ARRAY_TASK_ID")) is not None:
        elements = _number(environ, "SLURM_ARRAY_TASK_COUNT")
        return replace(found, index=element * groups + group, num_groups=elements and elements * groups)
    if groups > 1:
        return replace(found, index=group, num_groups=groups)
    # The other replica groups are separate Slurm jobs, so there is no common numbering.
    return replace(found, replica_id=f"slurm-{environ['SLURM_JOB_ID']}")


def _in_indexed_job(task: int, nodes: int) -> Placement:
    index, node = divmod(task, nodes)
    first_host = None
    if nodes > 1:
        # A pod is named JOB-INDEX. Other pods can resolve that name only if it has a subdomain.
        name, _, domain = socket.getfqdn().partition(".")
        if domain and name.endswith(f"-{task}"):
            first_host = f"{name.rpartition('-')[0]}-{task - node}.{domain}"
    return Placement(index=index, node=node, first_host=first_host)


def expand_hosts(text: str) -> list[str]:
    """Return the host names in a Slurm node list such as `gpu[01-03,07],login`."""
    hosts = []
    for pattern in re.findall(r"(?:[^,\[]|\[[^]]*\])+", text):
        if not (match := re.fullmatch(r"(.*?)\[(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)\](.*)", pattern)):
            hosts.append(pattern)
            continue
        for low, _, high in (span.partition("-") for span in match[2].split(",")):
            for number in range(int(low), int(high or low) + 1):
                hosts += expand_hosts(f"{match[1]}{number:0{len(low)}}{match[3]}")
    return hosts


def _number(environ: Mapping[str, str], name: str) -> int | None:
    if not (text := environ.get(name)):
        return None
    try:
        return whole(0)(text)
    except ValueError as error:
        raise ConfigError(f"{name}={text}: {error}") from None
