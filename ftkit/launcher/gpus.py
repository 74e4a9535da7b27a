"""Count and divide this machine's GPUs without importing torch or starting CUDA."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache

from ftkit.errors import ConfigError

SHARING = (
    "there is only one GPU, so the processes that use it share it. That is slow, and meant for trying ftkit"
)


def visible_gpus(environ: Mapping[str, str]) -> list[str]:
    """Return the GPUs as CUDA_VISIBLE_DEVICES names them. The list is empty if they cannot be counted."""
    if "CUDA_VISIBLE_DEVICES" in environ:
        return [name.strip() for name in environ["CUDA_VISIBLE_DEVICES"].split(",") if name.strip()]
    program = shutil.which("nvidia-smi", path=environ.get("PATH"))
    return [] if program is None else [*map(str, range(_count(program)))]


@cache
def _count(program: str) -> int:
    try:
        listed = subprocess.run([program, "-L"], capture_output=True, timeout=60, check=True)
    except (OSError, subprocess.SubprocessError):
        return 0
    return sum(line.startswith(b"GPU ") for line in listed.stdout.splitlines())


def share_one_gpu(environ: Mapping[str, str], processes: int) -> bool:
    """Return whether these processes see only one GPU. An index of -1 is the usual way to hide all GPUs."""
    return processes > 1 and len(gpus := visible_gpus(environ)) == 1 and gpus != ["-1"]


def as_another_host(name: str) -> dict[str, str]:
    """Return the variable with which NCCL lets the process `name` share a GPU, and talk over sockets."""
    return {"NCCL_HOSTID": f"ftkit-{name}"}


def as_node_with_one_gpu(rank: int, ranks: int, gpus: Sequence[str]) -> dict[str, str]:
    """Return the variables that let the ranks of a script for torchrun share these GPUs."""
    return as_another_host(f"node-{rank}") | {
        "CUDA_VISIBLE_DEVICES": gpus[rank % len(gpus)],
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "GROUP_RANK": str(rank),
        "GROUP_WORLD_SIZE": str(ranks),
    }


def need_gpus(environ: Mapping[str, str], groups: int, per_group: int) -> None:
    """Raise ConfigError if the groups cannot have GPUs of their own. Some would train on the CPU instead."""
    count = len(visible_gpus(environ)) if per_group else 0
    if count < groups * per_group and (count or "CUDA_VISIBLE_DEVICES" in environ):
        sharing = ". Without --devices-per-group, the replicas share the only GPU" if count == 1 else ""
        raise ConfigError(
            f"{groups} replicas with {per_group} GPU(s) each need {groups * per_group} GPUs, but only "
            f"{count} can be used on this machine; start fewer replicas or ranks, or check "
            "CUDA_VISIBLE_DEVICES" + sharing
        )
