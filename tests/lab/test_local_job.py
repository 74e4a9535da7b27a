"""A local job tells from the journals whether its groups have recovered from a fault."""

import time

import pytest

from ftkit.lab.job import LocalJob, Setup
from ftkit.lab.journal import Line


@pytest.mark.parametrize(
    ("kind", "age_s", "pid", "has_recovered"),
    [
        pytest.param("SIGKILL", 0.01, 7, False, id="the victim commits before the signal arrives"),
        pytest.param("SIGKILL", 0.01, 8, True, id="a new process commits"),
        pytest.param("SIGKILL", 60, 7, True, id="a new process has the pid of an old victim"),
        pytest.param("flip-bit", 0.01, 7, True, id="the victim survives"),
    ],
)
def test_only_a_commit_of_a_living_process_shows_recovery(tmp_path, kind, age_s, pid, has_recovered):
    job, now = LocalJob(Setup(folder=tmp_path, script=(), groups=1)), time.monotonic()
    step = {"epoch": 1, "step": 1, "committed": True, "members": job.names}
    job.history.absorb(Line(type="fault", monotonic=now - age_s, replica="trainer-0", pid=7, kind=kind))
    job.history.absorb(Line(type="step", monotonic=now, replica="trainer-0", pid=pid, **step))
    assert job.together() == has_recovered
