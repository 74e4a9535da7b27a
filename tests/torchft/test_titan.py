"""torchtitan's own fault-tolerant trainer runs under the switch, and trains as it does with torchft."""

import json
from functools import cache
from pathlib import Path

import pytest
import torch

from ftkit.config.torchft import DIRECTORY
from tests.conftest import install_apart
from tests.support.alarms import false_alarms
from tests.support.titan import NEWER_PACKAGES, PACKAGES
from tests.torchft.packages import DEPENDENCIES

pytestmark = [
    *(pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(1800)),
    pytest.mark.skipif(
        not torch.__version__.startswith("2.13."), reason="the scripts are written for torch 2.13"
    ),
]

RELEASES = {"0.3.0": ("titan_script.py", PACKAGES), "0.5.0": ("titan_engine_script.py", NEWER_PACKAGES)}
STEPS, KILL_AT, SYNC_EVERY, RANKS = 12, 5, 4, range(2)
JOBS = {
    "0.3.0": ("hsdp", "diloco", "hsdp-kill", "diloco-kill"),
    "0.5.0": ("hsdp", "diloco", "hsdp-kill"),  # docs/toolkit.md says why its DiLoCo does not survive a kill.
}
TORCHFT = ("torchft==0.2.0", *DEPENDENCIES)


@pytest.fixture(scope="module")
def run(tmp_path_factory, python_offline):
    """Return a function that runs some jobs of a release once, and returns their folder."""

    @cache
    def install(*packages):
        return install_apart(tmp_path_factory.mktemp("packages"), *packages)

    @cache
    def run(release, jobs, *, is_switched):
        name, packages = RELEASES[release]
        torchft = DIRECTORY if is_switched else install(*TORCHFT)
        folder = tmp_path_factory.mktemp("jobs")
        python_offline(folder, f"{torchft}:{install(*packages)}", Path(__file__).with_name(name), *jobs)
        return folder

    return run


@pytest.fixture
def ours(run, release):
    return run(release, JOBS[release], is_switched=True)


@pytest.fixture
def theirs(run, release):
    return run(release, ("hsdp-unsynced", "diloco-unsynced"), is_switched=False)


def rows(job, replica, rank):
    return [json.loads(line) for line in (job / f"{replica}-{rank}.jsonl").read_text().splitlines()]


def losses(job):
    """Return the mean and the greatest loss that each rank has logged in each step."""
    found = [[row["losses"] for row in rows(job, replica, rank)] for replica in range(2) for rank in RANKS]
    return torch.tensor(found, dtype=torch.float64)


def each_job(name, suffix=""):
    """Run a test for each release's jobs with this suffix, and pass their names without it."""
    cases = [
        (release, job.removesuffix(suffix))
        for release in JOBS
        for job in JOBS[release]
        if job.endswith(suffix)
    ]
    return pytest.mark.parametrize(("release", name), cases)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("mode", ["hsdp", "diloco"])
def test_without_a_fault_the_losses_equal_those_under_torchft(ours, theirs, mode):
    """torchft's `init_sync` drops the first work of all replicas but one, so the reference omits it."""
    assert losses(ours / mode).shape == (4, STEPS, 2)
    torch.testing.assert_close(losses(ours / mode), losses(theirs / f"{mode}-unsynced"), rtol=1e-6, atol=0)


@each_job("mode", "-kill")
@pytest.mark.parametrize("rank", RANKS)
def test_after_a_kill_the_returning_replica_has_its_peers_step_rate_and_weights(ours, mode, rank):
    peer, victim = (rows(ours / f"{mode}-kill", replica, rank) for replica in range(2))
    assert len({row["pid"] for row in peer}) == 1
    returned = [row for row in victim if row["pid"] != victim[0]["pid"]]
    first = returned[0]["step"]
    assert KILL_AT <= first < STEPS - SYNC_EVERY + 2
    assert [row["step"] for row in returned] == list(range(first, STEPS + 1))
    of_peer = {row["step"]: row for row in peer}
    assert [row["rate"] for row in returned] == [of_peer[row["step"]]["rate"] for row in returned]
    if mode == "hsdp":
        assert all(row["weights"] == of_peer[row["step"]]["weights"] for row in returned)
        return
    # A round makes one of the two fragments equal, so each weight must be equal after some step.
    equal = {
        name
        for row in returned
        for name, value in row["weights"].items()
        if value == of_peer[row["step"]]["weights"][name]
    }
    assert equal == returned[0]["weights"].keys()


@each_job("job")
def test_ftkit_gives_no_false_warning(ours, job):
    output = "".join(path.read_text() for path in (ours / job).glob("*.log"))
    assert "Training completed" in output
    assert false_alarms(output, has_faults=job.endswith("-kill")) == []
