"""Count this machine's GPUs without importing torch or starting CUDA."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping

from ftkit.errors import ConfigError


def visible_gpus(environ: Mapping[str, str]) -> list[str]:
    """Return the GPUs as CUDA_VISIBLE_DEVICES names them. The list is empty if they cannot be counted."""
    if "CUDA_VISIBLE_DEVICES" in environ:
        return [name.strip() for name in environ["CUDA_VISIBLE_DEVICES"].split(",") if name.strip()]
    try:
        listed = subprocess.run(
            ["nvidia-smi", "-L"], env=environ, capture_output=True, timeout=60, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return [
        str(index) for index in range(sum(line.startswith(b"GPU ") for line in listed.stdout.splitlines()))
    ]


def need_gpus(environ: Mapping[str, str], groups: int, per_group: int) -> None:
    """Raise ConfigError if the groups cannot have GPUs of their own. Some would train on the CPU instead."""
    count = len(visible_gpus(environ)) if per_group else 0
    if count < groups * per_group and (count or "CUDA_VISIBLE_DEVICES" in environ):
        raise ConfigError(
            f"{groups} groups with {per_group} GPU(s) each need {groups * per_group} GPUs, but only {count} "
            "can be used on this machine; start fewer groups or ranks, or check CUDA_VISIBLE_DEVICES"
        )
