"""Compare the goodput that ftkit reports with the journals of a chaos run."""

from __future__ import annotations

import itertools
import re
from statistics import fmean

import pytest

from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.strikes import run_faults
from ftkit.lab.job import Setup
from scripts.chaos_job import ChaosJob, trainer

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(400)]

KINDS = ("kill", "lose-machine", "freeze", "drain", "kill-in-backward")


def test_the_launchers_summary_is_within_two_points_of_the_journals(tmp_path):
    job = ChaosJob(Setup(folder=tmp_path, script=trainer(tmp_path, 0.1), groups=3, min_replicas=2))
    faults = [
        Fault(at=2.0 * i, kind=kind, victim=i % 3, lasting=4.0 * (kind == "freeze"), chance=0.5)
        for i, kind in enumerate(KINDS)
    ]
    with job:
        job.start()
        job.gather(120)
        strikes, _ = run_faults(job, faults, seconds=300, patience_s=120, say=print)
        job.gather(120)
    assert (job.trouble, len(strikes)) == ("", len(KINDS))

    # A replica frozen just after a vote logs that step late, so the earliest line of each step counts.
    lines = (line for name in job.names for line in job.history.commits(name))
    first = {line.version: line for line in sorted(lines, key=lambda line: -line.monotonic)}
    steps = [first[line.version] for line in job.history.lineage()]
    calm = [b.monotonic - a.monotonic for a, b in itertools.pairwise(steps) if a.epoch == b.epoch]
    expected = 100 * (len(steps) - 1) * fmean(calm) / (steps[-1].monotonic - steps[0].monotonic)
    assert expected < 98, "the faults must have cost enough for the comparison to mean something"
    for launch in job.launches.values():
        (reported,) = re.findall(r"goodput ([\d.]+) % .*failures.*", launch.last_words())
        print(f"journals: {expected:.1f} %; {launch.last_words(3)}")
        assert float(reported) == pytest.approx(expected, abs=2)
