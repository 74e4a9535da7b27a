"""`scripts/trace_model.py` calculates a trace's lost time from the costs of single changes."""

from __future__ import annotations

import json
import runpy
import subprocess
import sys
from dataclasses import asdict, fields, replace
from pathlib import Path

import msgspec
import pytest

from ftkit.errors import ConfigError
from scripts import trace_model
from scripts.bench.comparison import losses, model, trace

FREE = model.Costs(**{field.name: 0 for field in fields(model.Costs)})
FOUR = "".join(f"0,add,{name}\n" for name in "abcd")
DEATH = "1000000,remove,a\n1000000,remove,b\n"
"""Four nodes train for 1,000 s, and two for 120 s."""
JOIN = DEATH + "2000000,add,e\n"
"""Two nodes train for 1,010 s instead, and then three for 110 s."""
TABLES = runpy.run_path(str(Path(trace_model.__file__).with_name("benchmark_tables.py")))["TABLES"]


@pytest.fixture
def read(tmp_path):
    def run(changes: str) -> list[trace.Period]:
        (tmp_path / "trace.csv").write_text(FOUR + changes)
        return trace.read(tmp_path / "trace.csv")

    return run


@pytest.mark.parametrize(
    ("cost", "with_plan_s", "shrinking_s"),
    [
        ("death_pause_s", 2, 2),
        ("death_repeated_steps", 4, 4),
        ("join_pause_s", 3, 3),
        ("join_repeated_steps", 2 * 2, 2),
        ("joiner_setup_s", 1, 1),
        ("joiner_wait_steps", 2, 1),
    ],
)
def test_each_cost_counts_for_the_nodes_that_bear_it(read, cost, with_plan_s, shrinking_s):
    """With a plan, the two nodes before the join need 2 s for a step."""
    found = [model.calculate(read(JOIN), replace(FREE, batches=n, **{cost: 1}))["lost_s"] for n in (8, 0)]
    assert found == [with_plan_s, shrinking_s]


def test_only_the_time_that_is_not_lost_has_overhead_and_idle_passes(read):
    """Three nodes have six passes for four batches. They train for 100 s, of which 80 s are passes."""
    costs = replace(FREE, batches=1, overhead=0.25, join_pause_s=10)
    overhead_s = (4 * 1000 + 2 * 1010 + 3 * 100) / 5
    expected = {"lost_s": 30, "overhead_s": overhead_s, "idle_s": 80, "total_s": 110 + overhead_s}
    assert model.calculate(read(JOIN), costs) == pytest.approx(expected)


def test_a_pause_lasts_through_an_arrival_but_ends_at_the_next_change(read):
    periods = read(DEATH + "1020000,add,e\n")
    assert model.calculate(periods, replace(FREE, death_pause_s=60))["lost_s"] == 2 * 30


def test_a_death_and_a_join_at_the_same_moment_restart_the_job_once(read):
    periods = read("990000,add,e\n1000000,remove,a\n")
    assert model.calculate(periods, FREE.with_restart(15, of_all=True))["lost_s"] == 4 * 15


def test_a_restart_replaces_the_pauses_of_torchrun_and_delays_only_the_joiners_of_the_others(read):
    costs = dict.fromkeys(trace_model.BATCHES, replace(FREE, batches=1, death_pause_s=1))
    results = {"rows": trace_model.with_restarts(read(JOIN), costs)}
    table, totals = TABLES["calculated"], TABLES["separate"]
    ours, theirs = (table.rows[f"15/{name}"].pick(results) for name in ("ftkit-plan8", "torchrun-plan8"))
    assert (ours["lost_s"], theirs["lost_s"]) == (2 + 15, (2 + 3) * 15)
    assert table.cells(ours) == ["17", "0", "105"]
    assert totals.cells(totals.rows["15"].pick(results)) == ["122", "170", "122", "0.72", "0.23"]


def test_the_costs_are_means_for_one_node_in_seconds_or_in_steps():
    """A step of both nodes takes 1.25 s, and so one of a single node takes 2.5 s."""

    def period(nodes, removed=0, **lost_s):
        return {"nodes": nodes, "removed": removed, **{f"{c}_s": lost_s.get(c, 0) for c in losses.CAUSES}}

    each = [
        period(2),
        period(1, 1, detection=1, regrouping=2, repeated_work=2.5),
        period(1, floor=10),
        period(2, transfer=1, setup=0.5, joiners_wait=5, repeated_work=0.625),
        period(1, 1, regrouping=1),
    ]
    assert asdict(model.costs_of(each, 1.25, 8)) == {
        "batches": 8,
        "overhead": 0.25,
        "death_pause_s": 2,
        "death_repeated_steps": 0.5,
        "join_pause_s": 0.5,
        "join_repeated_steps": 0.25,
        "joiner_setup_s": 0.5,
        "joiner_wait_steps": 2,
    }


def test_a_trace_with_a_total_loss_is_refused(read):
    with pytest.raises(ConfigError, match="loses all its nodes"):
        model.check(read(DEATH + "2000000,remove,c\n2000000,remove,d\n"))


def run_script(folder, *words):
    command = [sys.executable, trace_model.__file__, *words, folder / "trace.csv", "--json"]
    return subprocess.run([*command, f"--costs={folder}/costs.json"], capture_output=True, text=True)


@pytest.mark.parametrize(
    ("words", "problem"), [("calculate --nodes=100000", "a core for each"), ("check", "`calculate` first")]
)
def test_the_script_refuses_before_it_replays(read, tmp_path, words, problem):
    read("")
    ran = run_script(tmp_path, *words.split())
    assert (ran.returncode, ran.stdout) == (1, "")
    assert problem in ran.stderr


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_real_replay_is_compared_with_the_saved_costs(tmp_path):
    (tmp_path / "trace.csv").write_text("0,add,a\n600000,add,b\n")
    costs = replace(FREE, batches=8, joiner_setup_s=7)
    (tmp_path / "costs.json").write_bytes(msgspec.json.encode({"ftkit-plan8": costs}))
    table = TABLES["checked"]
    row = table.rows["ftkit-plan8"].pick(json.loads(run_script(tmp_path, "check").stdout))
    assert row["total_s"] == pytest.approx(row["lost_s"] + row["overhead_s"], abs=0.05)
    assert row["deviation"] == pytest.approx(7 / row["total_s"] - 1, abs=0.01)
    assert table.cells(row)[0].startswith("7 / ")
