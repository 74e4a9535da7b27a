"""`bench models` tells a kill from a join, and reports no figure for something that did not happen."""

from __future__ import annotations

import json
import runpy
import subprocess
import sys
from argparse import Namespace
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from ftkit.errors import ConfigError, FtkitError
from scripts.bench import models
from scripts.bench.comparison.accounting import Commit
from scripts.bench.comparison.job import KillRun


def run_of(*trials: tuple[float, float, float]) -> KillRun:
    """Make up a run from the seconds of each trial's usual step, its kill and its join."""
    commits = [Commit(monotonic=0.0, step=0, batches=2)]
    killed_at, built_at = [], 0.0

    def train(batches: int, *steps_s: float) -> float:
        for seconds in steps_s:
            line = {"monotonic": commits[-1].monotonic + seconds, "step": commits[-1].step + 1}
            commits.extend(
                Commit(**line, batches=batches, replica=n, built_at=n * built_at) for n in range(batches)
            )
        return commits[-1].monotonic

    for usual_s, kill_s, join_s in trials:
        killed_at.append(train(2, usual_s, usual_s, usual_s) + 0.1)
        built_at = train(1, kill_s, *[usual_s / 2] * 20)
        train(2, join_s, usual_s)
    return KillRun(commits=commits, undisturbed_since=0.0, killed_at=killed_at, until=commits[-1].monotonic)


@pytest.mark.parametrize(("kill_s", "join_s"), [(3.0, 8.0), (8.0, 3.0)])
def test_a_kill_and_a_join_are_each_compared_with_the_step_of_both_replicas(kill_s, join_s):
    """Most steps of the run are those of the survivor alone, which are faster."""
    assert models.evaluate(run_of((2.0, kill_s, join_s))) == {
        "kill_over_usual": [kill_s / 2] * 3,
        "join_over_usual": [join_s / 2] * 3,
        "join_lost_batches": [join_s - 2] * 3,
        "contributes_after_s": [join_s] * 3,
    }


def test_a_short_step_of_a_join_loses_more_if_the_joiner_adds_no_batch_to_it():
    """The joiner adds zeros to a step of 1.8 usual ones, in which two replicas could train 3.6 batches."""
    steps = [(0.0, 1), (1.8, 1), (2.8, 2)]
    commits = [Commit(monotonic=at, step=n, batches=batches) for n, (at, batches) in enumerate(steps)]
    assert models._lost_batches(commits, 0.0, 2.8, 1.0) == pytest.approx(3.6 - 1)


@pytest.mark.parametrize(("step_s", "lost"), [(3.0, 6 - 2), (1.5, 3 - 1.5)])
def test_a_survivor_with_a_plan_trains_both_batches_but_at_most_at_its_usual_speed(step_s, lost):
    commits = [Commit(monotonic=n * step_s, step=n, batches=1, plan=2) for n in range(2)]
    assert models._lost_batches(commits, 0.0, step_s, 1.0) == lost


def test_a_machine_that_slows_down_between_two_kills_gives_the_same_ratios():
    found = models.evaluate(run_of((1.0, 2.0, 3.0), (4.0, 8.0, 12.0)))
    assert (found["kill_over_usual"], found["join_over_usual"]) == ([2.0] * 3, [3.0] * 3)


@pytest.mark.parametrize(
    ("replica", "change", "message"),
    [
        (1, {"batches": 1}, "has not come back"),
        (1, {"built_at": 0.0}, "has not come back"),
        (0, {"pid": 7}, "has restarted or lost steps"),
        (0, {"step": 1}, "has restarted or lost steps"),
        (0, {"batches": 2}, "to tell a kill from a join"),
    ],
    ids=["never contributes", "never died", "survivor died", "state was lost", "survivor waited"],
)
def test_a_recovery_that_did_not_happen_has_no_figures(replica, change, message):
    run = run_of((1.0, 2.0, 3.0))
    commits = [
        msgspec.structs.replace(c, **change) if c.replica == replica and c.monotonic > run.killed_at[0] else c
        for c in run.commits
    ]
    with pytest.raises(FtkitError, match=message):
        models.evaluate(replace(run, commits=commits))


def test_a_missing_package_is_named_before_any_model_runs(monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(ConfigError, match=r"pip install .*peft"):
        models.measure(Namespace(model=None), pytest.fail)


@pytest.mark.slow
@pytest.mark.extended
def test_the_mixture_routes_each_batch_to_many_but_other_experts():
    """A router that always chose the same experts would leave most of the state untrained."""
    pytest.importorskip("transformers")
    from scripts.bench.workloads.architectures import Architecture

    work, used = Architecture(Namespace(model="moe", number=0)), []
    experts = {name: weight for name, weight in work.model.named_parameters() if ".experts." in name}
    for _ in range(2):
        work.train(work.model, work.optimizer, None)
        used.append({name for name, weight in experts.items() if weight.grad is not None})
    assert 100 < len(used[0]) < len(used[0] | used[1]) <= len(experts) == 2 * 256


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fork_server")
def test_a_real_run_fills_every_cell_of_its_table():
    pytest.importorskip("transformers")
    words = "models --model moe --pairs 1 --trials 1 --json"
    found = json.loads(subprocess.check_output([sys.executable, "-m", "scripts.bench", *words.split()]))
    table = runpy.run_path(str(Path(__file__).parents[2] / "scripts/benchmark_tables.py"))["TABLES"]["models"]
    for system in ["ftkit"] if "skipped" in found else ["ftkit", "torchft"]:
        row = table.rows[f"moe/{system}"].pick(found)
        assert all(table.cells(row))
        assert row["ddp_peak_mib"] > 18 * 3 * 4, "a trainer holds 18 million weights and two moments of each"
        assert 0.5 < row["peak_over_ddp"] < 2
        assert min(*row["kill_over_usual"], *row["join_over_usual"], *row["contributes_after_s"]) > 0
