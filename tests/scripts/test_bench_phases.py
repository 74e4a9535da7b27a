"""`bench phases` times each phase beside torchrun, and only if both systems have done the same work."""

import json
import subprocess
import sys

import pytest

from ftkit.errors import FtkitError
from scripts.bench.interfaces.plan import Plan
from scripts.bench.phases import Step, check_work, figures


def step(trained=(), evaluated=(), seconds=1.0, peak_mib=100):
    return Step(seconds, frozenset(trained), frozenset(evaluated), peak_mib)


def test_each_phase_gets_the_time_of_its_own_steps():
    plan = Plan("", batch_size=1, epoch_steps=6, epochs=5, slow_batch_s=0)
    epochs = [[9, 8, 8, 8, 8, 8], [2, 1, 1, 1, 1, 1], [5, 1, 1, 3, 2, 1], [2, 1, 1, 1, 1, 1], [5] + 5 * [1]]
    first = [step(seconds=seconds) for epoch in epochs for seconds in epoch]
    resumed = [step(seconds=7), step(seconds=3), step(seconds=5, peak_mib=120)]
    assert figures(plan, first, resumed) == {
        "start": 9,
        "step": 1,
        "slow_loader": 4,
        "epoch": 2,
        "evaluation": 5,
        "checkpoint": 3,
        "resume": 7,
        "memory": 120,
    }


@pytest.mark.parametrize(
    ("ours", "has_same_order", "message"),
    [
        ([step([0, 1])], True, "ftkit 1, instead of 2"),
        ([step([0, 1]), step([2, 3], [7])], True, "evaluated different samples before step 2"),
        ([step([0, 2]), step([1, 3], [7, 8])], True, "different samples in step 1"),
        ([step([0, 2]), step([1, 2], [7, 8])], False, "trained on different samples"),
    ],
)
def test_other_work_than_torchruns_is_an_error(ours, has_same_order, message):
    theirs = [step([0, 1]), step([2, 3], [7, 8])]
    with pytest.raises(FtkitError, match=message):
        check_work(theirs, ours, 2, has_same_order=has_same_order)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_plain_loop_gets_a_ratio_for_every_phase():
    command = "-m scripts.bench phases --inputs small --interfaces plain --json"
    [row] = json.loads(subprocess.check_output([sys.executable, *command.split()]))["rows"]
    assert (row.pop("input"), row.pop("interface")) == ("small", "plain")
    assert len(row) == 8
    assert min(row.values()) > 0
