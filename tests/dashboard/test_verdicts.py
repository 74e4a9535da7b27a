"""Each good verdict of `ftkit status` and the dashboard is withheld from a job that is broken in some way.

The good verdicts and the tests that withhold them are:

* `status`, `jobs`, `report` and the dashboard: `finished`: here, and `tests/cli/test_launch_bugs.py`.
* `status` and the dashboard: `training`, `healthy`, "N of N" and the newest checkpoint: here.
  etcd's alarms: `tests/etcd/test_space.py`. `/healthz` and `ftkit_etcd_up`: `test_metrics.py`.
* `doctor`: each check's `ok`, and the exit code 0: `tests/cli/test_doctor_verdicts.py`.
* The exit code 0 of a script: `tests/runtime/checkpoints/test_last_save.py`. That of `launch` and `run`:
  `tests/cli/test_launch_saving.py` and `test_launch_bugs.py`.
"""

from __future__ import annotations

import msgspec
import pytest

from ftkit.core.model import Abort, Departed, Finished, JobConfig, Policy, Ticket, Version
from ftkit.dashboard.account import account
from ftkit.dashboard.job import parse
from ftkit.dashboard.overview import overview
from ftkit.dashboard.report_views import as_text
from ftkit.dashboard.status import report
from ftkit.dashboard.text import render
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import NewestCheckpoint, Stats, encode
from ftkit.etcd.space import Space
from tests.dashboard.logs import own, quorum
from tests.support.board import Scene, running

END = Version(7, 60)


def stats(name, **more):
    return {f"stats/{name}": Stats(replica_id=name, incarnation="i", time=5000.0, epoch=7, step=60, **more)}


def gone(name, how):
    return {
        f"members/{name}": None,
        f"departed/{name}": Departed(replica_id=name, incarnation="i", how=how, version=END),
    }


TRAINING = {
    **running("t0", "t1", config=JobConfig(expected_replicas=2, checkpoints=True)),
    **stats("t0"),
    "checkpoint": NewestCheckpoint(step=60, time=4990.0),
}
FINISHED = {**TRAINING, **gone("t0", "left"), **gone("t1", "left"), "finished": Finished(version=END)}
NAN = {"checkpoint": NewestCheckpoint(step=60, time=4990.0, non_finite=True)}

NOT_TRAINING = {
    "a member has died": gone("t1", "SIGKILL"),
    "a lease has expired": {"members/t1": None},
    "the quorum was aborted": {"abort": Abort(epoch=7)},
    "a member has dropped out": {"tickets/t1": Ticket(replica_id="t1", incarnation="i", epoch=8)},
    "no step commits": stats("t0", stalled_s=70.0),
    "all have exited": {**gone("t0", "left"), **gone("t1", "left")},
}
NOT_HEALTHY = {
    "too few replicas": (
        {"config": JobConfig(expected_replicas=4)},
        "degraded",
        "2 of 4 replicas live",
    ),
    "a state with NaN": (NAN, "non-finite", "its state is not finite"),
    "a full disk": (stats("t1", checkpoint_error="disk full"), "at-risk", "has failed on t1: disk full"),
    "an abort that cannot be read": ({"abort": b"{"}, "unknown", "keys that cannot be read"),
}
ENDED, RECORDS_END = own(9, "ended", "a1", step=60), own(9, "finished", "b1", step=60)
ENDS = {
    "all is well": ({}, [ENDED, RECORDS_END], "finished", "has finished at step 60"),
    "a peer's script fails": (
        gone("t1", "raised OSError"),
        [own(9, "finished", "a1", step=60), own(9, "exit", "b1", "raised OSError", step=60)],
        "finished",
        "has finished at step 60",
    ),
    "no final checkpoint": (
        {"finished": None},
        [ENDED, own(9, "ended", "b1", step=60)],
        "stopped",
        "no replica is running",
    ),
    "the script's own save": (
        gone("t0", "raised OSError"),
        [own(8, "exit", "a1", "raised OSError", step=60), RECORDS_END],
        "stopped",
        "its result may be missing",
    ),
    "a final state with NaN": (
        NAN,
        [own(8, "non-finite", "a1", step=60), ENDED, RECORDS_END],
        "non-finite",
        "NaN or infinite values",
    ),
}
"""For each end of a job: its keys in etcd, its event log, the verdict, and words of the reason."""


def look(keys, *, etcd_error="", space=None):
    """Return the dashboard's snapshot and the report of `ftkit status`."""
    scene = Scene()
    scene.list({name: value for name, value in keys.items() if value is not None})
    job = parse("j", scene.board.timeline.known)
    status = report(job, Policy(), now=1000.0, wall=5000.0, space=space)
    return scene.board.view(1000.0, 5000.0, etcd_error, space), status


def test_the_unbroken_jobs_get_the_good_verdicts():
    shown, status = look(TRAINING)
    assert (shown.health, status.state, status.reason) == ("healthy", "training", "")
    assert "2 of 2 replicas live" in render(status)
    assert msgspec.to_builtins(status)["expected_replicas"] == 2
    shown, status = look(FINISHED)
    assert shown.health == "finished"
    assert "training has finished at step 60" in render(status)


@pytest.mark.parametrize("name", NOT_TRAINING)
def test_a_job_that_commits_no_steps_is_neither_training_nor_healthy(name):
    shown, status = look(TRAINING | NOT_TRAINING[name])
    assert status.state != "training"
    assert shown.health not in ("healthy", "finished")
    assert status.reason


@pytest.mark.parametrize("name", NOT_HEALTHY)
def test_a_job_that_trains_with_a_defect_is_not_healthy(name):
    changes, health, words = NOT_HEALTHY[name]
    shown, status = look(TRAINING | changes)
    assert shown.health == health
    assert words in render(status)


def test_a_job_is_not_healthy_while_etcd_is_silent_or_refuses_writes():
    assert look(TRAINING, etcd_error="no answer")[0].health == "unknown"
    full = Space(1, 100, ("NOSPACE on 1",))
    assert look(TRAINING, space=full)[0].health == "at-risk"
    asks = {"tickets/t0": Ticket(replica_id="t0", incarnation="i", epoch=8, version=END)}
    regrouping = TRAINING | gone("t1", "SIGKILL") | asks
    assert [look(regrouping, space=space)[1].state for space in (None, full)] == ["forming", "waiting"]


@pytest.mark.parametrize("name", ENDS)
def test_all_commands_agree_on_whether_a_job_has_finished(name, etcd_url, job):
    changes, events, verdict, words = ENDS[name]
    keys = {key: value for key, value in (FINISHED | changes).items() if value is not None}
    shown, status = look(keys)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        for key in keys.keys() - {"stats/t0"}:
            etcd.put(f"/ftkit/{job}/{key}", encode(keys[key]))
        row = overview(etcd, job)
    told = account([quorum(0, 7, "a1 b1", None), *events])
    assert {shown.health, status.ending, row.state, told.state} == {verdict}
    assert words in render(status)
    assert words in as_text(told)
    assert ("has finished" in render(status) + as_text(told)) == (verdict == "finished")
