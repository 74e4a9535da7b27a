"""Whatever torchrun trains on two hosts, `ftkit run` trains too, or refuses with the true cause."""

import subprocess
import sys

import pytest

from ftkit.lab.faults.netns import missing
from tests.launches.dimensions import Launch, all_pairs, covering_array, pairs_of
from tests.launches.runs import ROOT, Outcome, fault
from tests.simulation.seeds import fresh_seeds

TRAINS, BUSY = Outcome("trains"), Outcome("fails", "choose another port")


def test_the_covering_array_has_each_pair_in_a_launch_that_no_other_value_stops():
    launches = covering_array(fresh_seeds().start)
    assert set().union(*map(pairs_of, launches)) == all_pairs()
    assert (("family", "ipv6"), ("backend", "static")) not in pairs_of(Launch(family="ipv6", older="first"))


@pytest.mark.parametrize(
    ("second", "ours", "theirs", "is_fault"),
    [
        ("none", [Outcome("waits")], [TRAINS], True),
        ("none", [Outcome("waits")], [Outcome("fails")], False),
        ("beside", [TRAINS, Outcome("wrong")], [TRAINS, Outcome("fails")], True),
        ("beside", [TRAINS, BUSY], [TRAINS, TRAINS], True),
        ("same-port", [TRAINS, BUSY], [TRAINS, TRAINS], False),
        ("same-port", [TRAINS, Outcome("fails", "exit 1")], [TRAINS, TRAINS], True),
    ],
)
def test_a_refusal_passes_only_with_its_true_cause(second, ours, theirs, is_fault):
    assert bool(fault(Launch(second=second), ours, theirs)) == is_fault


def launches(*words):
    if why_not := missing():
        pytest.skip(why_not)
    command = [sys.executable, ROOT / "scripts/launches.py", f"--seed={fresh_seeds().start}", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_sample_of_launches_trains_as_under_torchrun():
    launches("--sample=2")


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_the_tasks_of_an_array_stay_apart_beside_a_systems_etcd():
    launch = Launch(endpoint="localhost", scheduler="array", etcd="system", second="beside")
    assert "ftkit trains+trains" in launches("--sample=1", str(launch))


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_all_pairs_train_as_under_torchrun():
    launches()
