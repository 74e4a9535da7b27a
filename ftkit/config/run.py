"""Identify the run that a process belongs to, from the environment variables that its launcher has set.

A run is one execution of a job, from launch to completion. All replicas of a run compute the same identity,
even after a restart. The next run of the same job has a different identity. The module performs no I/O: the
caller passes the environment.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping

from ftkit.core.model import Run

LAUNCH_TIME = "FTKIT_LAUNCH_TIME"
"""The variable in which `ftkit launch` passes its own start time to the processes that it starts."""
RUN_TIME = "FTKIT_RUN_TIME"
"""The variable in which `ftkit run` does the same. It counts only for a job with `checkpoint_dir`."""
DERIVED_NAME = "FTKIT_DERIVED_NAME"
"""The variable with which `ftkit run` says that the user has named no replica, and has asked for no peers."""
STANDALONE = "standalone"
"""The value of that variable if the command also has `--standalone`, so that it must have no peers."""


def run_of(environ: Mapping[str, str], run_id: str | None) -> Run:
    """Return the identity of the training run that a process with this environment belongs to.

    The first available source is used: `run_id`, then `ftkit launch`, then Slurm, then torchrun.

    Several `ftkit launch` commands on different hosts can belong to one run, but they have no common id. Each
    command therefore provides its start time, which is compared with the time at which the job last finished.
    A command that started earlier belongs to the finished run.
    """
    if run_id:
        return Run(id=run_id)
    launched = _number(environ.get(LAUNCH_TIME, ""))
    return Run(launched=launched) if launched else Run(id=_slurm(environ) or _torchrun(environ))


def resumable(run: Run, environ: Mapping[str, str]) -> Run:
    """Return the run of a job with `checkpoint_dir`, for which the start time of `ftkit run` counts too.

    A supervisor may start `ftkit run` again just after the job has finished. Without checkpoints, a new run
    would then repeat all training. With them, it trains only if the user has raised the script's limit.
    """
    return run if run.is_told else Run(launched=_number(environ.get(RUN_TIME, "")), training=run.training)


def is_placed(environ: Mapping[str, str], replica_id: str) -> bool:
    """Return whether a scheduler has requeued this process, or has given it the number in its name."""
    is_numbered = "SLURM_ARRAY_TASK_ID" in environ or "JOB_COMPLETION_INDEX" in environ
    is_requeued = _number(environ.get("SLURM_RESTART_COUNT", "")) > 0
    return is_requeued or (is_numbered and re.fullmatch(r"trainer-\d+", replica_id) is not None)


def submission_of(environ: Mapping[str, str], run_id: str | None) -> tuple[str, str]:
    """Return a scheduler's id for the submitted command, and which task and restart of it this is, or "".

    Kubernetes, SkyPilot and Ray count no restarts. Their recipes set a run id that is new in each submission.
    """
    if job := environ.get("SLURM_JOB_ID"):
        attempt = f"{job}.{_number(environ.get('SLURM_RESTART_COUNT', '')):.0f}"
        return f"slurm-{environ.get('SLURM_ARRAY_JOB_ID') or job}", attempt
    is_of_pods = "JOB_COMPLETION_INDEX" in environ and _is_random(run_id or "")
    is_drawn = is_of_pods or re.fullmatch(r"ray-[0-9a-f]{32}|sky-\d+", run_id or "")
    return run_id if run_id and is_drawn else "", ""


def torchrun_folder(environ: Mapping[str, str]) -> str:
    """Return the folder that torchrun has made for this launch and keeps through its restarts, or ""."""
    folder, found, _ = environ.get("TORCHELASTIC_ERROR_FILE", "").rpartition("/attempt_")
    return folder if found else ""


def _slurm(environ: Mapping[str, str]) -> str:
    """Return a run name based on the Slurm job id, or "" outside Slurm.

    The name includes the requeue count, because a requeue starts a new run. The tasks of a job array are
    requeued individually, so their run name contains only the id of the array.
    """
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"slurm-{array}"
    job = environ.get("SLURM_JOB_ID")
    return f"slurm-{job}.{_number(environ.get('SLURM_RESTART_COUNT', '')):.0f}" if job else ""


def _torchrun(environ: Mapping[str, str]) -> str:
    """Return a run name based on the `--rdzv-id` that the user gave to torchrun, or "" if there is none.

    Without that flag, torchrun uses "none" or a random UUID as the id. Both are ignored, because they do not
    identify a run that all replica groups share.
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
