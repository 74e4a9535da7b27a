"""Identify the run that a process belongs to, from the environment variables of its launcher.

The module is pure: the caller passes the environment. The identity of a run is the same on all its members,
survives the restart of a member, and differs in the next run of the same job.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from ftkit.core.model import Run

LAUNCH_TIME = "FTKIT_LAUNCH_TIME"
"""The variable in which `ftkit launch` passes its own start time to the processes that it starts."""


def run_of(environ: Mapping[str, str], run_id: str | None) -> Run:
    """Return the run of a process. An explicit `run_id` takes precedence, then the innermost launcher.

    Several `ftkit launch` commands on different hosts may share one run. They therefore report their start
    time instead of a name, and a job that finished after that time belongs to their run.
    """
    if run_id:
        return Run(id=run_id)
    launched = _number(environ.get(LAUNCH_TIME, ""))
    return Run(launched=launched) if launched else Run(id=_slurm(environ) or _torchrun(environ))


def _slurm(environ: Mapping[str, str]) -> str:
    """Return a name for the Slurm job that includes its requeue count, since a requeue starts a new run.

    The tasks of an array are separate jobs that are requeued individually, so they share the id of the array.
    """
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"slurm-{array}"
    job = environ.get("SLURM_JOB_ID")
    return f"slurm-{job}.{_number(environ.get('SLURM_RESTART_COUNT', '')):.0f}" if job else ""


def _torchrun(environ: Mapping[str, str]) -> str:
    """Return the `--rdzv-id` that was given to torchrun.

    Without that flag, torchrun reports "none", or generates a UUID for a single-host group. Other replica
    groups do not know that UUID, so it is ignored.
    """
    name = environ.get("TORCHELASTIC_RUN_ID", "")
    if name in ("", "none") or (environ.get("GROUP_WORLD_SIZE") == "1" and _is_random(name)):
        return ""
    return f"torchrun-{name}"


def _is_random(name: str) -> bool:
    try:
        return uuid.UUID(name).version == 4
    except ValueError:
        return False


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0
