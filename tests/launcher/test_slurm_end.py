"""The end of a Slurm job becomes a deadline only if Slurm confirms it. tests/deploy asks a real Slurm."""

import math
import os
import time

import pytest

from ftkit.launcher.slurm import ANSWER_S, LEAD_S, REQUEUE_S, SlurmJob
from tests.conftest import wait_until


@pytest.fixture
def squeue(tmp_path):
    """Return a function that sets the answer for job 7, and returns that job's variables."""

    def answer(state, left_s):
        now = int(time.time())
        (tmp_path / "squeue").write_text(
            f"#!/bin/sh\necho 17 RUNNING {now + 50}\necho 7 {state} {now + left_s}\n"
        )
        (tmp_path / "squeue").chmod(0o755)
        return {"SLURM_JOB_ID": "7", "PATH": str(tmp_path)}

    return answer


@pytest.mark.parametrize(
    ("state", "left_s", "is_notice"),
    [
        ("RUNNING", 300, True),
        ("SIGNALING", 300, True),
        ("RUNNING", 7200, False),
        ("COMPLETING", 300, False),
        ("RUNNING NONE", 9, False),
    ],
)
def test_a_signal_is_a_notice_only_shortly_before_the_end_of_a_running_job(squeue, state, left_s, is_notice):
    now = time.monotonic()
    slurm = SlurmJob(squeue(state, left_s), now)
    wait_until(lambda: not slurm.is_asking(now))
    assert slurm.take_notice(now) == (pytest.approx(left_s - REQUEUE_S, abs=5) if is_notice else None)
    assert slurm.take_notice(now) is None, "a second signal may come from scancel"


def test_the_users_defaults_for_squeue_do_not_hide_the_job(squeue, tmp_path):
    now = time.monotonic()
    slurm = SlurmJob(squeue("RUNNING", 300) | {"SQUEUE_PARTITION": "other"}, now)
    script = tmp_path / "squeue"
    script.write_text(script.read_text().replace("\n", '\n[ -z "$SQUEUE_PARTITION" ] || exit 0\n', 1))
    wait_until(lambda: not slurm.is_asking(now))
    assert slurm.take_notice(now) is not None


def test_a_busy_controller_delays_a_signal_only_briefly(squeue, tmp_path):
    slurm = SlurmJob(squeue("RUNNING", 300), 0.0)
    os.mkfifo(tmp_path / "controller")
    (tmp_path / "squeue").write_text(f"#!/bin/sh\nread line < {tmp_path}/controller\n")
    assert (slurm.is_asking(0.0), slurm.is_asking(ANSWER_S)) == (True, False)
    assert slurm.take_notice(ANSWER_S) is None
    (tmp_path / "controller").write_text("\n")


def test_a_raised_time_limit_postpones_the_notice(squeue):
    def limit_after(seconds):
        found = slurm.take_limit(now + seconds)
        wait_until(lambda: slurm._limit is None or slurm._limit.done())
        return found or slurm.take_limit(now + seconds)

    now = time.monotonic()
    slurm = SlurmJob(squeue("RUNNING", 7200) | {"SLURM_JOB_END_TIME": str(int(time.time()) + 3600)}, now)
    assert [limit_after(seconds) for seconds in (0, 3590, 7000)] == [None] * 3
    assert limit_after(7100) == pytest.approx(100 - REQUEUE_S, abs=5)
    assert (limit_after(7101), slurm.saves_at) == (None, math.inf)


def test_without_squeue_the_time_limit_causes_only_a_checkpoint(tmp_path):
    now, end = time.monotonic(), str(int(time.time()) + 3600)
    slurm = SlurmJob({"SLURM_JOB_ID": "7", "SLURM_JOB_END_TIME": end, "PATH": str(tmp_path)}, now)
    assert slurm.saves_at == pytest.approx(now + 3600 - LEAD_S, abs=5)
    assert (slurm.take_limit(now + 3590), slurm.is_asking(now)) == (None, False)
