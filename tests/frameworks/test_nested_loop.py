"""The GRPO example trains the same policy with and without a kill, and commits nothing after its end."""

from __future__ import annotations

from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "grpo.py"
NESTED = Path(__file__).with_name("nested_script.py")
PATIENCE_S = 120.0

SCRIPT = """
import json, os, runpy, signal, sys
import torch
import ftkit
from ftkit.runtime.drivers.driver import StepDriver

begin, vote = StepDriver.start_step, ftkit.Manager.should_commit

def start_step(driver, **options):
    step = begin(driver, **options)
    if str(step) == sys.argv[-1]:
        os.kill(os.getpid(), signal.SIGKILL)
    return step

def should_commit(manager):
    committed = vote(manager)
    if committed:
        print(json.dumps({"committed": manager.current_step()}), file=sys.__stdout__, flush=True)
    return committed

StepDriver.start_step, ftkit.Manager.should_commit, sys.stdout = start_step, should_commit, sys.stderr
torch.manual_seed(0)
found = runpy.run_path(EXAMPLE)
weights = [p.tolist() for p in found["model"].parameters()]
result = {"done": True, "weights": weights, "accuracy": float(found["accuracy"])}
print(json.dumps(result), file=sys.__stdout__)
"""


def commits(group):
    return [row["committed"] for row in group.rows() if "committed" in row]


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("changed_command")
def test_a_replica_rejoins_within_a_round_and_none_commits_after_the_end(cluster, etcd_url):
    job = cluster(etcd_url, min_replicas=2, run_id="steady")
    job.train_with(f"EXAMPLE = {str(NESTED)!r}{SCRIPT}")
    expected, _ = job.wait_end([job.start("trainer-0"), job.start("trainer-1")], PATIENCE_S)
    assert expected["accuracy"] >= 0.8

    job.env["FTKIT_JOB"] += "-killed"
    first, second = job.start("trainer-0"), job.start("trainer-1", 38)
    job.wait(lambda: not second.alive, "the kill in the last round", [first], PATIENCE_S)
    second = job.start("trainer-1")
    assert job.wait_end([first, second], PATIENCE_S) == [expected, expected]
    assert commits(first) == list(range(1, 41))
    assert commits(second) == [39, 40]

    late = job.start("trainer-1")
    job.wait(lambda: not late.alive, "the replica that restarts after the end", timeout=PATIENCE_S)
    assert (late.process.returncode, commits(late)) == (0, [])


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("changed_command")
def test_a_round_with_many_updates_is_repeated_as_a_whole(cluster, etcd_url, tmp_path):
    long_rounds = tmp_path / "grpo.py"  # More updates follow the kill than may fail in a row.
    long_rounds.write_text(EXAMPLE.read_text().replace("UPDATES = 10, 4", "UPDATES = 4, 40"))
    job = cluster(etcd_url, min_replicas=2, max_retries=3, run_id="steady")
    job.train_with(f"EXAMPLE = {str(long_rounds)!r}{SCRIPT}")
    expected, _ = job.wait_end([job.start("trainer-0"), job.start("trainer-1")], PATIENCE_S)

    job.env["FTKIT_JOB"] += "-killed"
    first, second = job.start("trainer-0"), job.start("trainer-1", 83)
    job.wait(lambda: not second.alive, "the kill in the third round", [first], PATIENCE_S)
    second = job.start("trainer-1")
    assert job.wait_end([first, second], PATIENCE_S) == [expected, expected]
    assert commits(second) == list(range(84, 164))
