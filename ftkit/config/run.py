"""Say which run of a job a process belongs to, from what its launcher has put into its environment.

Pure: the environment is handed in. What counts is equal for all members of a run, stays when one of them is
started again, and differs in the next run of the same job.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from ftkit.core.model import Run

LAUNCH_TIME = "FTKIT_LAUNCH_TIME"
"""Variable in which `ftkit launch` tells what it starts since when it has been running."""


def run_of(environ: Mapping[str, str], run_id: str | None) -> Run:
    """Return the run of a process; a `run_id` that was given beats all launchers, the innermost the others.

    Several `ftkit launch` may share a run, each on its machine. So they give a time instead of a name: what
    has finished since is theirs.
    """
    if run_id:
        return Run(id=run_id)
    launched = _number(environ.get(LAUNCH_TIME, ""))
    return Run(launched=launched) if launched else Run(id=_slurm(environ) or _torchrun(environ))


def _slurm(environ: Mapping[str, str]) -> str:
    """Name the Slurm job, as often as it was requeued: then all of it begins again.

    Of an array each task is a job of its own, which is requeued by itself; they share the array's id.
    """
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"slurm-{array}"
    job = environ.get("SLURM_JOB_ID")
    return f"slurm-{job}.{_number(environ.get('SLURM_RESTART_COUNT', '')):.0f}" if job else ""


def _torchrun(environ: Mapping[str, str]) -> str:
    """Return the `--rdzv-id` that was given to torchrun.

    Without one it says "none", or makes one up that no other replica group knows: a UUID, where its group is
    on one machine.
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
