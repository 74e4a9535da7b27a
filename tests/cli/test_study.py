"""A real Optuna study runs its trials in one process, through pruning and a kill."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("storage", "kill"),
    [("sqlite:///study.db", "step-7-1"), ("sqlite:///study.db", "after-2"), ("memory", "step-7-1")],
)
def test_each_trial_starts_from_its_own_weights_and_leaks_no_descriptor(start, tmp_path, storage, kill):
    """The trials differ only in their loss, and the restart draws other parameters."""
    flags = ["--standalone", "--max-restarts", 1, "--checkpoint-dir", "saved"]
    run = start("run", *flags, Path(__file__).with_name("study.py"), storage, kill)
    assert run.wait(550) == 0
    completed, pruned = map(int, next(line for line in run.out if " trials " in line).split()[-2:])
    assert completed + pruned == 20
    assert pruned > 3
    lives = [[*map(json.loads, path.read_text().splitlines())] for path in tmp_path.glob("trials-*")]
    assert len(lives) == 2
    for trials in lives:
        for trial in trials:
            steps = range(max(3, len(trial["weights"])))
            assert trial["weights"] == pytest.approx([-step * trial["slope"] for step in steps])
        assert trials[-1]["descriptors"] <= trials[1]["descriptors"] + 1
