"""Tests of the run id, which is equal for all replicas of a run, including restarted ones."""

import uuid

import pytest

from ftkit.config.run import run_of
from ftkit.core.model import Run

SLURM = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "3"}
LAUNCH = {"FTKIT_LAUNCH_TIME": "1000.5"}
TORCHRUN = {"TORCHELASTIC_RUN_ID": "llm", "GROUP_WORLD_SIZE": "1"}


@pytest.mark.parametrize(
    ("environ", "run"),
    [
        ({}, Run()),
        (SLURM, Run(id="slurm-7.0")),
        ({**SLURM, "SLURM_RESTART_COUNT": "2"}, Run(id="slurm-7.2")),
        (
            {"SLURM_JOB_ID": "9", "SLURM_ARRAY_JOB_ID": "8", "SLURM_RESTART_COUNT": "1"},
            Run(id="slurm-8"),
        ),
        (TORCHRUN, Run(id="torchrun-llm")),
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": "none"}, Run()),
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": str(uuid.uuid4())}, Run()),
        ({**TORCHRUN, **SLURM}, Run(id="slurm-7.0")),
        ({**SLURM, **LAUNCH}, Run(launched=1000.5)),
        ({"FTKIT_LAUNCH_TIME": "soon"}, Run()),
    ],
    ids=[
        "nobody says",
        "a Slurm job",
        "requeued as a whole",
        "a task of an array that was requeued by itself",
        "torchrun --rdzv-id llm",
        "torchrun with a store but no name",
        "torchrun --standalone, which calls each group otherwise",
        "torchrun in a Slurm job",
        "launch in a Slurm job, perhaps the second one there",
        "nonsense",
    ],
)
def test_the_run_is_read_from_launcher_variables(environ: dict[str, str], run: Run) -> None:
    assert run_of(environ, None) == run


def test_an_explicit_run_name_overrides_all_launchers() -> None:
    """In Kubernetes the run id is the Job's uid, because each pod may run its own launcher."""
    assert run_of({**SLURM, **LAUNCH, **TORCHRUN}, "uid") == Run(id="uid")
