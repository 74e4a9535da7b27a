"""`ftkit bench goodput --trace` reads a trace, scales it, and accounts for the machine time."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from itertools import islice, pairwise
from xml.etree import ElementTree

import pytest

from ftkit.errors import ConfigError
from ftkit.lab.bench.comparison import replay, trace
from ftkit.lab.bench.comparison.accounting import Commit
from ftkit.lab.bench.comparison.plot import Curve, trace_as_svg
from ftkit.lab.bench.comparison.trace import EVERY_SLOT, Period
from ftkit.lab.bench.comparison.workload import order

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
def test_a_generated_trace_keeps_its_time_and_gets_all_four_faults(read, seed):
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
    assert 0 <= sum(period.seconds for period in periods) - now / 1e3 - 4 * trace.OUTAGE_S <= trace.OUTAGE_S
    assert periods[0].slots == EVERY_SLOT
    for before, period in pairwise(periods):
        assert before.slots - period.slots <= period.lost <= before.slots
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


def test_training_through_a_notice_does_not_make_up_for_other_losses():
    periods = [Period(seconds=500, slots=EVERY_SLOT), Period(seconds=120, slots=frozenset(), has_notice=True)]
    assert replay.evaluate(steps(-1, 0, 41, 4), periods, [0, 10, 40], 5)[0]["lost_s"] == 0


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
    assert replay.over_best_peer(rows) == {"default": 0.1, "best": 0.75}


@pytest.mark.parametrize("result", [{"error": "timed out"}, {"lost_s": 0.0}])
def test_the_worse_peer_never_stands_in_for_the_better_one(result):
    rows = [{"system": "ftkit", "lost_s": 5}, {"system": "torchrun", "lost_s": 50}]
    assert replay.over_best_peer([*rows, {"system": "torchft", **result}]) == {"best": None}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
def test_ftkit_trains_each_sample_once_through_bursts_and_total_losses(tmp_path):
    (tmp_path / "trace.csv").write_text(f"{FOUR}3600000,remove,b\n")
    words = ["bench", "goodput", "--systems=ftkit", "--period-ms=150", "--json", "--trace", "trace.csv"]
    found = json.loads(
        subprocess.check_output([sys.executable, "-m", "ftkit.cli.main", *words], cwd=tmp_path)
    )
    (row,) = found["rows"]
    assert (found["changes"], row["samples_lost_or_repeated"]) == (9, 0)
    assert row["samples"] > 0 < row["lost_s"]
