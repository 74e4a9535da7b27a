"""`bench lightning` times ftkit beside Lightning's own strategy."""

import json
import os
import subprocess
import sys

import pytest

from ftkit.launcher.guardian import processes
from scripts.bench.figures import interval
from tests.cli.conftest import alive, eventually


def test_more_turns_narrow_the_interval_of_a_median():
    """The binomial distribution gives the ranks 2 to 9 of 10 values, and 10 to 21 of 30."""
    assert interval([3, 1, 2]) == [2, 1, 3]
    assert interval(range(1, 11)) == [5.5, 2, 9]
    assert interval(range(1, 31)) == [15.5, 10, 21]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(400)
def test_both_sides_are_timed():
    command = "-m scripts.bench lightning --pairs 2 --steps 3 --json"
    found = json.loads(subprocess.check_output([sys.executable, *command.split()]))
    assert min(found["ddp_p50_ms"], found["step_p50_ms"], found["ratio_p50"], found["step_cpu_ms"]) > 0


@pytest.mark.slow
def test_a_terminated_benchmark_stops_its_etcd(tmp_path):
    def launched():
        return any(log.stat().st_size for log in tmp_path.glob("ftkit-bench-*/logs/launch-trainer-1.*.log"))

    command = [sys.executable, "-m", "scripts.bench", "lightning"]
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(tmp_path)}) as bench:
        try:
            eventually(launched, "a job on its etcd has been launched")
            servers = processes("cmdline", f"--data-dir={tmp_path}")
        finally:
            bench.terminate()
    assert bench.returncode == 130
    assert servers
    assert not any(map(alive, servers))
