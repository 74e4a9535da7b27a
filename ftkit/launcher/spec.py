"""Build the command line and the environment of each launched rank.

This module reads no environment variables and starts no process. The caller passes the environment in.
"""

from __future__ import annotations

import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ftkit.config import REPLICA_INDEX
from ftkit.errors import ConfigError
from ftkit.launcher.gpus import as_another_host, need_gpus, share_one_gpu, visible_gpus
from ftkit.launcher.rank_logs import RankLogs

_OTHER_GROUP = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("FTKIT_GROUP_RANK", "FTKIT_GROUP_WORLD_SIZE", "FTKIT_MASTER_ADDR", "FTKIT_MASTER_PORT"),
)
"""The environment variables that are removed before a rank is started.

The launcher may itself run under torchrun or a scheduler. Variables such as `RANK` then describe the
launcher's process, and would mislead the ranks.
"""


@dataclass(frozen=True, kw_only=True)
class LaunchSpec:
    """The description of a launch: `num_groups` replica groups that all run `argv`. Times are in seconds."""

    argv: tuple[str, ...]
    num_groups: int
    nproc: int | None = None
    """The number of ranks per group, each of which gets torchrun's environment variables.

    None means that each group is a single process without those variables.
    """
    min_nproc: int | None = None
    """The smallest number of ranks with which a replica group may continue.

    When a group keeps failing, the launcher can restart it without the rank that failed. None turns this off.
    """
    prefix: str = "trainer"
    names: tuple[str, ...] = ()
    """The names of the groups. By default, a name consists of `prefix` and the group's index."""
    first_index: int | None = 0
    """The index of the first group within the job, or None if that is unknown."""
    is_scheduled: bool = False
    """Whether the groups run under `ftkit run`, as one node of a job that a scheduler manages."""
    in_place: bool = True
    """Whether the command restarts its groups itself, and therefore labels their output."""
    nodes: int = 1
    """The number of nodes per group. `nproc` counts the ranks of one node."""
    node: int | None = 0
    """This node's rank. With spares, it is only the preferred one, and None if there is no preference."""
    first_host: str = "127.0.0.1"
    """The address of node 0."""
    run_id: str = ""
    """The id of the run, as the variables of this node give it."""
    has_spares: bool = False
    """Whether the hosts take their node ranks from etcd."""
    health_check: str | None = None
    notices: str | None = None
    """The cloud provider whose preemption notices stop this host."""
    devices_per_group: int = 0
    """The GPUs per group, assigned through CUDA_VISIBLE_DEVICES. 0 leaves that variable unchanged."""
    max_restarts: int = 10
    """How many times in a row a failing replica group is restarted.

    The count starts over when the group trains further than ever before. -1 means no limit, and 0 disables
    restarts.
    """
    restart_delay_s: float = 1.0
    """The delay before the first restart. It doubles with each consecutive restart."""
    restarts_healthy_at_once: bool = False
    """Whether a group that has joined the job skips that delay, unless it fails again and again."""
    max_restart_delay_s: float = 60.0
    healthy_after_s: float = 60.0
    """How long a group must run until the delay of its restarts starts over."""
    setup_timeout_s: float = 6 * 3600.0
    """How long a script may run without training or waiting for the job."""
    exit_timeout_s: float = 6 * 3600.0
    """How long a script may run after it has left the job."""
    grace_s: float = 30.0
    """The time between SIGTERM and SIGKILL."""
    signals: tuple[signal.Signals, ...] = ()
    """Further signals that ask for a stop. They are passed on to the ranks that handle them."""
    port: int | None = None
    """The port on which the ranks of a group with one node meet. By default, each start takes a free one."""
    binds_to_links: bool = False
    """Whether the ranks listen on the address at which the nodes have met, as no etcd shows the network."""
    role: str | None = None
    """torchrun's name for the ranks. With it, they also get the variables that only torchrun sets."""
    logs: RankLogs | None = None
    log_dir: Path | None = None
    standby: tuple[str, ...] | None = None
    """The modules that a standby process imports after its fork. None disables standby processes.

    A standby process does its imports in advance, and then waits to replace a failed rank.
    """

    def __post_init__(self) -> None:
        """Raise ConfigError if the fields contradict each other."""
        is_script = self.argv[0] == sys.executable and self.argv[1:2] and self.argv[1].endswith((".py", "-m"))
        if self.standby is not None and not is_script:
            raise ConfigError(
                f"--standby cannot run the command {self.argv[0]}; launch a .py file or -m module directly"
            )
        if self.standby is not None and self.max_restarts == 0:
            raise ConfigError("--standby has no effect with --max-restarts 0; remove one of them")
        if self.least_ranks > self.num_ranks:
            raise ConfigError(
                f"--min-nproc-per-group {self.least_ranks} is too large: a replica has {self.num_ranks} ranks"
            )

    @property
    def num_ranks(self) -> int:
        """The number of processes in a group that has not dropped any rank."""
        return 1 if self.nproc is None else self.nproc

    @property
    def least_ranks(self) -> int:
        """The minimum number of ranks with which a group may continue."""
        return self.num_ranks if self.min_nproc is None else self.min_nproc

    @property
    def restarts_across_nodes(self) -> bool:
        """Whether other nodes wait while this one ends its ranks."""
        return self.in_place and self.nodes > 1

    @property
    def flags(self) -> str:
        """The flags on which all nodes of a group must agree."""
        restarts = f" --max-restarts {self.max_restarts}" if self.in_place else ""
        return f"--nnodes {self.nodes} --nproc-per-node {self.num_ranks}{restarts}"

    def replica_ids(self) -> list[str]:
        """Return the names of the groups in order."""
        first = self.first_index or 0
        return [*self.names] or [f"{self.prefix}-{first + i}" for i in range(self.num_groups)]

    @property
    def label_width(self) -> int:
        """The length of the longest label that precedes a line of a rank's output."""
        return max(map(len, self.replica_ids())) + (0 if self.num_ranks == 1 else 2)


def command_line(words: Sequence[str]) -> tuple[str, ...]:
    """Return the argv for what the user wrote: a .py file, `-m module`, or any other command."""
    if not words:
        raise ConfigError("nothing to launch: give the training script after --, e.g. -- train.py --lr 0.1")
    if words[0] == "-m":
        if len(words) < 2:
            raise ConfigError("-m needs the name of a module, e.g. -m my_project.train")
        return (sys.executable, *words)
    if words[0].endswith(".py"):
        if not Path(words[0]).is_file():
            raise ConfigError(f"there is no file {words[0]} (looked in {Path.cwd()})")
        return (sys.executable, *words)
    if shutil.which(words[0]) is None:
        raise ConfigError(f"{words[0]} is neither a .py file nor a command that can be run")
    return tuple(words)


def group_environment(
    base: Mapping[str, str], replica_id: str, index: int | None, num_groups: int | None
) -> dict[str, str]:
    """Return the environment variables that all ranks of a replica group share.

    Pass None for `index` or `num_groups` if the value is unknown.
    """
    env = {name: value for name, value in base.items() if name not in _OTHER_GROUP}
    env["FTKIT_REPLICA_ID"] = replica_id
    # Scripts written for torchft expect REPLICA_GROUP_ID and NUM_REPLICA_GROUPS.
    if index is not None:
        env[REPLICA_INDEX] = env["REPLICA_GROUP_ID"] = str(index)
    if num_groups is not None:
        env.setdefault("NUM_REPLICA_GROUPS", str(num_groups))
    env.setdefault("PYTHONUNBUFFERED", "1")
    return env


def torchrun_variables(
    local_rank: int, nproc: int, address: str, port: int, *, node: int = 0, nodes: int = 1
) -> dict[str, str]:
    """Return the variables that torchrun would set for one rank, such as `RANK` and `WORLD_SIZE`."""
    return {
        "RANK": str(node * nproc + local_rank),
        "WORLD_SIZE": str(nodes * nproc),
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(nproc),
        "MASTER_ADDR": address,
        "MASTER_PORT": str(port),
    } | ({"GROUP_RANK": str(node), "GROUP_WORLD_SIZE": str(nodes)} if nodes > 1 else {})


def rank_environment(
    spec: LaunchSpec,
    base: Mapping[str, str],
    *,
    index: int,
    rank: int,
    port: int,
    kept_ranks: Sequence[int],
    node: int = 0,
    address: str = LaunchSpec.first_host,
    restarts: int = 0,
) -> dict[str, str]:
    """Return the environment variables for one training process.

    `index` selects the replica group, and `rank` selects the process on the group's node `node`. The ranks
    rendezvous at `address` and `port`.

    `kept_ranks` holds the original rank numbers of the processes that the group still runs. For example,
    `[0, 1, 3]` means that rank 2 was dropped after failures.
    """
    count = len(kept_ranks)
    number = None if spec.first_index is None else spec.first_index + index
    env = group_environment(
        base, spec.replica_ids()[index], number, None if spec.is_scheduled else spec.num_groups
    )
    if spec.nproc is not None:
        env |= torchrun_variables(rank, count, address, port, node=node, nodes=spec.nodes)
    if spec.role is not None:
        env |= {
            "GROUP_RANK": str(node),
            "GROUP_WORLD_SIZE": str(spec.nodes),
            "ROLE_NAME": spec.role,
            "ROLE_RANK": env["RANK"],
            "ROLE_WORLD_SIZE": env["WORLD_SIZE"],
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "TORCHELASTIC_MAX_RESTARTS": str(spec.max_restarts),
        }
        env.setdefault("TORCHELASTIC_RUN_ID", "none")
    # Otherwise each process starts one thread per core, and groups on one machine compete for the cores.
    if not spec.is_scheduled:  # `ftkit run` sets the variable itself, if it starts several processes.
        env.setdefault("OMP_NUM_THREADS", "1")
    if spec.devices_per_group or count < spec.num_ranks:
        devices = _devices(spec, base, index)
        # Skip the GPU of a dropped rank, because it may be broken.
        if count < spec.num_ranks <= len(devices):
            devices = [devices[place] for place in kept_ranks]
        env["CUDA_VISIBLE_DEVICES"] = ",".join(devices)
    if shares_gpu(spec, base):
        env |= as_another_host(f"{spec.replica_ids()[index]}-{rank}")
    return env


def shares_gpu(spec: LaunchSpec, base: Mapping[str, str]) -> bool:
    """Return whether all ranks of a launch share the only GPU. On a cluster's node, that is a mistake."""
    is_divided = spec.is_scheduled or spec.devices_per_group
    return not is_divided and share_one_gpu(base, spec.num_groups * spec.num_ranks)


def _devices(spec: LaunchSpec, base: Mapping[str, str], index: int) -> list[str]:
    """Return the GPUs of group `index`, or all visible GPUs if `devices_per_group` is 0."""
    first = index * spec.devices_per_group
    count = spec.devices_per_group
    if "CUDA_VISIBLE_DEVICES" not in base:
        return [str(d) for d in range(first, first + (count or spec.num_ranks))]
    need_gpus(base, spec.num_groups, count)
    return visible_gpus(base)[first : first + count if count else None]
