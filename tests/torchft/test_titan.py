"""torchtitan's own fault-tolerant trainer runs under the switch, and trains as it does with torchft."""

import json
from pathlib import Path

import pytest
import torch

from ftkit.config.torchft import DIRECTORY
from tests.conftest import install_apart
from tests.support.alarms import false_alarms
from tests.support.titan import PACKAGES
from tests.torchft.packages import DEPENDENCIES

pytestmark = [
    *(pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(1800)),
    pytest.mark.skipif(
        not torch.__version__.startswith("2.13."), reason="torchtitan 0.3 goes with torch 2.13"
    ),
]

SCRIPT = Path(__file__).with_name("titan_script.py")
STEPS, KILL_AT, SYNC_EVERY, RANKS = 12, 5, 4, range(2)
TORCHFT = ("torchft==0.2.0", *DEPENDENCIES)


@pytest.fixture(scope="module")
def titan(tmp_path_factory):
    return install_apart(tmp_path_factory.mktemp("titan"), *PACKAGES)


@pytest.fixture(scope="module")
def ours(tmp_path_factory, titan, python_offline):
    folder = tmp_path_factory.mktemp("ftkit")
    python_offline(folder, f"{DIRECTORY}:{titan}", SCRIPT, "hsdp", "diloco", "hsdp-kill", "diloco-kill")
    return folder


@pytest.fixture(scope="module")
def theirs(tmp_path_factory, titan, python_offline):
    folder = tmp_path_factory.mktemp("torchft")
    real = install_apart(folder / "packages", *TORCHFT)
    python_offline(folder, f"{real}:{titan}", SCRIPT, "hsdp-unsynced", "diloco-unsynced")
    return folder


def rows(job, replica, rank):
    return [json.loads(line) for line in (job / f"{replica}-{rank}.jsonl").read_text().splitlines()]


def losses(job):
    """Return the mean and the greatest loss that each rank has logged in each step."""
    found = [[row["losses"] for row in rows(job, replica, rank)] for replica in range(2) for rank in RANKS]
    return torch.tensor(found, dtype=torch.float64)


@pytest.mark.parametrize("mode", ["hsdp", "diloco"])
def test_without_a_fault_the_losses_equal_those_under_torchft(ours, theirs, mode):
    """torchft's `init_sync` drops the first work of all replicas but one, so the reference omits it."""
    assert losses(ours / mode).shape == (4, STEPS, 2)
    torch.testing.assert_close(losses(ours / mode), losses(theirs / f"{mode}-unsynced"), rtol=1e-6, atol=0)


@pytest.mark.parametrize("mode", ["hsdp", "diloco"])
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


@pytest.mark.parametrize("job", ["hsdp", "diloco", "hsdp-kill", "diloco-kill"])
def test_ftkit_gives_no_false_warning(ours, job):
    output = "".join(path.read_text() for path in (ours / job).glob("*.log"))
    assert "Training completed" in output
    assert false_alarms(output, has_faults=job.endswith("-kill")) == []
