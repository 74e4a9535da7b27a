"""`ftkit bench goodput --trace` reads a trace, scales it, and accounts for the machine time."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from itertools import islice, pairwise
from pathlib import Path
from xml.etree import ElementTree

import pytest

from ftkit.errors import ConfigError
from ftkit.lab.bench.comparison import floor, ranking, replay, systems, trace
from ftkit.lab.bench.comparison.accounting import Commit
from ftkit.lab.bench.comparison.plot import Curve, median_curves, trace_as_svg
from ftkit.lab.bench.comparison.schedule import Schedule
from ftkit.lab.bench.comparison.trace import EVERY_SLOT, Period
from ftkit.lab.bench.workloads.padded import order

FOUR = "".join(f"0,add,{name}\n" for name in "abcd")


@pytest.fixture
def read(tmp_path):
    def run(text: str | bytes) -> list[Period]:
        (tmp_path / "trace.csv").write_bytes(text.encode() if isinstance(text, str) else text)
        return trace.read(tmp_path / "trace.csv")

    return run


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("5,remove", "expected milliseconds"),
        ("time,event,node", "expected milliseconds"),
        ("5;add;e", "expected milliseconds"),
        ("5,drop,a", "expected milliseconds"),
        ("5,add,e,f", "expected milliseconds"),
        ("-1,add,e", "the time must be"),
        ("nan,add,e", "the time must be"),
        ("5,add,a", "the node is already there"),
        ("5,remove,e", "the trace has no such node"),
        ("5,add,", "the trace has no such node"),
    ],
)
def test_an_error_names_the_line(read, line, problem):
    with pytest.raises(ConfigError, match=f"trace.csv, line 6: {problem}"):
        read(f"{FOUR}\n{line}\n")


def test_a_file_that_is_no_trace_is_refused(read, tmp_path):
    for content, problem in (
        (b"", "never has 4 nodes"),
        (b"\x89PNG\0\xff", "line 1"),
        (FOUR[8:], "never has"),
    ):
        with pytest.raises(ConfigError, match=problem):
            read(content)
    with pytest.raises(ConfigError, match=r"cannot read .*bamboo"):
        trace.read(tmp_path / "missing.csv")


def test_a_spreadsheet_may_save_the_trace(read):
    plain = f"{FOUR}60000,remove,b\n"
    assert read("\ufeff" + plain.replace("\n", "\r\n").replace(",b", ", b").replace(",c", ',"c"')) == read(
        plain
    )


@pytest.mark.parametrize("seed", range(30))
def test_a_generated_trace_keeps_its_time_and_gets_both_faults_with_and_without_notices(read, seed):
    dice, most = random.Random(seed), random.Random(seed).randint(4, 40)
    live, now = [f"n{number}" for number in range(most)], 0
    lines = [f"0,add,{name}" for name in live]
    for number in range(200):
        now += 60000 * (not number or dice.random() < 0.5)
        if len(live) == most or (live and dice.random() < 0.5):
            lines.append(f"{now},remove,{live.pop(dice.randrange(len(live)))}")
        else:
            live.append(f"m{number}")
            lines.append(f"{now},add,{live[-1]}")
    periods = read("\n".join(lines))
    assert 0 <= sum(period.seconds for period in periods) - now / 1e3 - 2 * trace.OUTAGE_S <= trace.OUTAGE_S
    assert periods[0].slots == EVERY_SLOT
    for before, period in pairwise(periods):
        assert before.slots - period.slots <= period.lost <= before.slots
    assert sum(floor.arrivals(periods)) == sum(len(p.lost) for p in periods) + len(periods[-1].slots) - 4
    assert trace.available_s(trace.with_notices(periods)) == trace.available_s(periods)
    periods += trace.with_notices(periods)
    assert {(len(p.lost), p.has_notice) for p in periods} >= {(2, True), (2, False), (4, True), (4, False)}


def steps(since: int, first: int, number: int, nodes: int) -> list[Commit]:
    return [Commit(monotonic=since + n, step=first + n, batches=nodes) for n in range(1, number + 1)]


def test_only_available_machines_lose_time_and_a_rollback_counts():
    """Two of four nodes go at 10 s. The others stand still for 3 s, and repeat two steps."""
    periods = [Period(seconds=500, slots=EVERY_SLOT), Period(seconds=1000, slots=frozenset({0, 1}))]
    row, each = replay.evaluate(steps(-1, 0, 11, 4) + steps(13, 9, 7, 2), periods, [0, 10, 20], 5)
    assert (row["step_ms"], row["lost_s"], row["share_percent"]) == (1000, 2 * 4 + 3 * 2, 99.65)
    assert replay.curve(each, 3)[-1] == pytest.approx(14)
    chart = trace_as_svg([Curve(system="ftkit", label="ftkit", lost_s=replay.curve(each, 9))], periods)
    assert "trains 99.65% of the machine time" in [item.text for item in ElementTree.fromstring(chart)]


def test_the_rate_without_faults_survives_a_rollback_to_the_start():
    periods = [Period(seconds=500, slots=EVERY_SLOT)] * 2
    row, _ = replay.evaluate(steps(-1, 0, 11, 4) + steps(13, 1, 7, 4), periods, [0, 10, 20], 5)
    assert (row["step_ms"], row["lost_s"]) == (1000, 13 * 4)


@pytest.mark.parametrize(("leaves_at", "lost_s"), [(20, 0), (19, 1), (16, 120)])
def test_a_node_is_available_until_it_is_gone(leaves_at, lost_s):
    """Node 0 gets its notice at 16 s, and is gone at 20 s."""
    after = Period(seconds=120, slots=EVERY_SLOT - {0}, lost=frozenset({0}), has_notice=True)
    others = [Commit(monotonic=at, step=at + 1, batches=3, replica=1) for at in range(leaves_at + 1, 31)]
    commits = steps(-1, 0, leaves_at + 1, 4) + others
    row, _ = replay.evaluate(commits, [Period(seconds=500, slots=EVERY_SLOT), after], [0, 20, 30], 5)
    assert row["lost_s"] == lost_s


def runs(*wrong):
    figures = zip([9, 1, 5], [2, 3, 7], wrong, strict=True)
    return [{"lost_s": a, "lost_with_notices_s": b, "samples_lost_or_repeated": c} for a, b, c in figures]


def test_each_figure_has_its_own_median_and_range():
    row = ranking.combine(runs(0, 0, 0))
    assert (row["lost_s"], row["lost_spread_s"]) == (5, [5, 1, 9])
    assert (row["lost_with_notices_s"], row["lost_with_notices_spread_s"]) == (3, [3, 2, 7])
    curves = [Curve(system=name, label="", lost_s=[0, end]) for end in (9, 1, 5) for name in "ab"]
    assert median_curves(curves) == curves[-2:]


def test_a_median_hides_no_bad_run():
    assert ranking.combine(runs(4, "could not count", 0))["samples_lost_or_repeated"] == 4
    assert ranking.combine(runs(0, "could not count", 0))["samples_lost_or_repeated"] == "could not count"
    assert ranking.combine([*runs(0, 0, 0), {"error": "timed out"}]) == {"error": "timed out"}


def test_the_default_row_names_only_the_job():
    schedule = Schedule(groups=4, every_s=0, return_after_s=0, kills=(), is_trace=True)
    workload = {"period_ms": 250, "state_mib": 0, "journal": Path("journal")}
    words = systems.describe("ftkit-default", schedule, 1, workload).replica(0, workload)
    flags = {word.partition("=")[0] for word in words[words.index("launch") + 1 : words.index("--")]}
    assert flags == {"--groups", "--first-index", "--expected-replicas", "--checkpoint-dir", "--etcd"}


def test_a_skipped_or_repeated_sample_counts_but_an_unfinished_epoch_does_not():
    samples = [*islice(order(10, 0), 25)]
    assert samples[13:] == [*islice(order(10, 13), 12)]
    assert replay.miscounted(samples, 10) == 0
    assert replay.miscounted([*samples, samples[-1]], 10) == 1
    assert replay.miscounted([sample for sample in samples[:10] if sample != 3] + samples[:1], 10) == 1


def test_too_few_logged_samples_do_not_pass_as_correct():
    assert [replay.miscounted(samples, 10) for samples in ([], [0, 2], [2, 2])] == [None, None, 1]
    row, _ = replay.evaluate(steps(-1, 0, 21, 4), [Period(seconds=500, slots=EVERY_SLOT)], [0, 20], 5)
    assert (row["samples"], row["samples_lost_or_repeated"]) == (0, "could not count")


def test_the_ratio_compares_like_settings_with_the_better_peer():
    lost = {"ftkit": 3, "torchft": 6, "torchrun": 4, "ftkit-default": 5, "torchrun-default": 50}
    rows = [{"system": name, "lost_s": lost_s} for name, lost_s in lost.items()]
    assert ranking.over_best_peer(rows) == {"default": 0.1, "best": 0.75}
    assert ranking.over_best_peer(rows, floor_s=2)["best"] == 0.5
    assert ranking.over_best_peer(rows, floor_s=3.5)["best"] is None


@pytest.mark.parametrize("result", [{"error": "timed out"}, {"lost_s": 0.0}])
def test_the_worse_peer_never_stands_in_for_the_better_one(result):
    rows = [{"system": "ftkit", "lost_s": 5}, {"system": "torchrun", "lost_s": 50}]
    assert ranking.over_best_peer([*rows, {"system": "torchft", **result}]) == {"best": None}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
def test_ftkit_trains_each_sample_once_through_bursts_and_total_losses(tmp_path):
    (tmp_path / "trace.csv").write_text(f"{FOUR}3600000,remove,b\n")
    words = ["bench", "goodput", "--systems=ftkit", "--period-ms=150", "--json", "--trace", "trace.csv"]
    words += ["--trials=1", "--undisturbed=20"]  # Each replay must cover an epoch.
    found = json.loads(
        subprocess.check_output([sys.executable, "-m", "ftkit.cli.main", *words], cwd=tmp_path)
    )
    (row,) = found["rows"]
    assert (found["changes"], row["samples_lost_or_repeated"]) == (5, 0)
    assert row["samples"] > 0 < min(row["lost_s"], row["lost_with_notices_s"], *found["floor_spread_s"])
