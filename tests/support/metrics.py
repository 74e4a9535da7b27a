"""A job that has a value for each of the dashboard's metrics."""

from pathlib import Path

from ftkit.core.goodput import Totals
from ftkit.core.model import JobConfig
from ftkit.core.stragglers import Straggler
from ftkit.dashboard.metrics import exposition
from ftkit.etcd.keys import NewestCheckpoint, Stats
from ftkit.etcd.space import Space
from tests.support.board import Scene, running

ROOT = Path(__file__).parents[2]


def busy_job(*names):
    """Return the keys of a job that has a value for every metric. Its last replica is a straggler."""
    times = {"data_s": 0.1, "compute_s": 0.2, "wait_s": 0.15, "recovery_s": 0.05, "steps_per_s": 2.0}
    times["transfer"] = (250, 1000)
    keys = running(*names, config=JobConfig(expected_replicas=len(names) + 1, checkpoints=True))
    keys["checkpoint"] = NewestCheckpoint(step=50, time=4990.0)
    keys["spent"] = Totals(productive_s=90.0, lost_s={"failures": 10.0}, highest=60, time=5000.0)
    for name in names:
        times["bad_gradients"] = 3 if name == names[-1] else 0
        slow = Straggler(slowdown=1.3, cost=0.2, cause="data") if name == names[-1] else None
        keys[f"stats/{name}"] = Stats(
            replica_id=name, incarnation="i", time=5000.0, epoch=7, step=60, straggler=slow, **times
        )
    return keys


def every_metric(*names):
    scene = Scene()
    scene.list(busy_job(*names))
    return exposition(scene.board.view(1000.0, 5000.0, space=Space(100, 400)), "")[0]
