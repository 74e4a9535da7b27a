"""`bench goodput --trace` reads a trace, replays it, and accounts for the machine time."""

from __future__ import annotations

import json
import random
import runpy
import socket
import subprocess
import sys
import time
from functools import partial
from itertools import accumulate, islice, pairwise
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
import torch
from msgspec.structs import replace

from ftkit.errors import ConfigError
from scripts.bench.comparison import losses, ranking, slow_link, trace, trace_systems
from scripts.bench.comparison.accounting import Commit
from scripts.bench.comparison.losses import NodeLife, Recording, Span
from scripts.bench.comparison.plot import Curve, median_curves, trace_as_svg
from scripts.bench.comparison.trace import Node, Period
from scripts.bench.workloads.accumulated import Accumulated
from scripts.bench.workloads.counted import marks, used_slots
from scripts.bench.workloads.padded import order
from transport import HTTPTransport

FOUR = "".join(f"0,add,{name}\n" for name in "abcd")


@pytest.fixture
def read(tmp_path):
    def run(text: str | bytes, groups: int | None = None) -> list[Period]:
        (tmp_path / "trace.csv").write_bytes(text.encode() if isinstance(text, str) else text)
        return trace.read(tmp_path / "trace.csv", groups)

    return run


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("5,remove", "expected milliseconds"),
        ("time,event,node", "expected milliseconds"),
        ("60.000;add;e", "the dot may separate"),
        ("1,5;add;e", "expected milliseconds"),
        ("5,drop,a", "expected milliseconds"),
        ("5,add,e,f", "expected milliseconds"),
        ("-1,add,e", "the time must be"),
        ("nan,add,e", "the time must be"),
        ("5,add,a", "the node is already there"),
        ("5,remove,e", "the trace has no such node"),
        ("5,add,", "expected milliseconds"),
    ],
)
def test_an_error_names_the_line(read, line, problem):
    with pytest.raises(ConfigError, match=f"trace.csv, line 6: {problem}"):
        read(f"{FOUR}\n{line}\n")


def test_a_file_that_is_no_trace_is_refused(read, tmp_path):
    for content, problem in (
        (b"", "has no line such as"),
        (b"\x89PNG\0\xff", "has no line such as|line 1"),
        (FOUR[:8], "never has 2 nodes"),
        *((f"{mistyped}\n{FOUR}", "line 1") for mistyped in ("0,ad,x", "O,add,x", "0 add x")),
    ):
        with pytest.raises(ConfigError, match=problem):
            read(content)
    with pytest.raises(ConfigError, match=r"cannot read .*bamboo"):
        trace.read(tmp_path / "missing.csv")


@pytest.mark.parametrize("title", ["", "Spot machines, 2022\n\ntime,event,node\n"])
@pytest.mark.parametrize("end", ["\n", ",\r\n"])
@pytest.mark.parametrize(("mark", "encoding"), [(",", "utf-8-sig"), (";", "cp1252"), ("\t", "utf-16")])
def test_a_spreadsheet_may_save_the_trace(read, title, end, mark, encoding):
    plain = f"{FOUR}60000,remove,b\n"
    saved = (title + plain).replace("\n", end).replace(",b", ", b").replace(",c", ',"c,1"')
    assert read(saved.replace(",", mark).encode(encoding)) == read(plain)


@pytest.mark.parametrize("seed", range(10))
def test_the_periods_keep_all_nodes_and_all_machine_time_of_a_generated_trace(read, seed):
    dice, most = random.Random(seed), random.Random(seed).randint(4, 40)
    live, now, ages_s = {f"n{number}": 0 for number in range(most)}, 1, {}
    lines = [f"0,add,{name}" for name in live]
    for number in range(100):
        now += dice.choice((0, 3, 60)) if number < 99 else 60
        if len(live) == most or (live and dice.random() < 0.5):
            name = dice.choice([*live])
            ages_s[name] = now - live.pop(name)
            lines.append(f"{now}000,remove,{name}")
        else:
            live[f"m{number}"] = now
            lines.append(f"{now}000,add,m{number}")
    ages_s |= {name: now + trace.LAST_S - added for name, added in live.items()}
    periods = read("\n".join(lines))
    assert len(periods[0].nodes) == most
    assert trace.available_s(periods) == sum(ages_s.values())
    assert trace.floor_s(periods) == sum(min(s, trace.START_S) for name, s in ages_s.items() if "m" in name)
    for before, period in pairwise(periods):
        assert period.lost == before.nodes - period.nodes
        assert len({node.slot for node in period.nodes}) == len(period.nodes)
    assert {node.slot for period in read("\n".join(lines), 4) for node in period.nodes} == {0, 1, 2, 3}


PERIODS = [Period(seconds=500, nodes=frozenset(Node(number=n, slot=n, added_s=0) for n in range(4)))] * 2


def steps(since, first, number, nodes, step_s=1.0):
    """Return the steps of the nodes from 0 to `nodes`, the first of which begins at `since`."""
    return [
        Commit(
            monotonic=since + (n + 1) * step_s, step=first + n, batches=nodes, nodes=frozenset(range(nodes))
        )
        for n in range(number)
    ]


def evaluate(commits, last, spans=(), end=None, **workload):
    """Evaluate a change at 10 s. Three nodes always exist, and the fourth has the life `last`."""
    recording = Recording(
        edges=[0, 10, end or commits[-1].monotonic],
        lives={**{node: NodeLife(began_at=-9) for node in range(3)}, 3: last},
        commits=commits,
        spans=[Span(kind=kind, node=n, began_at=a, ended_at=b) for kind, nodes, a, b in spans for n in nodes],
        notice_s=17,
        **workload,
    )
    return losses.evaluate(recording, PERIODS)


def causes(*arguments, **options):
    row, each = evaluate(*arguments, **options)
    found = {cause: row[f"{cause}_s"] for cause in losses.CAUSES if row[f"{cause}_s"]}
    assert row["lost_s"] == pytest.approx(sum(found.values())) == losses.curve(each, 3)[-1]
    return found


def test_a_step_that_is_shorter_with_fewer_nodes_is_no_gain():
    commits = steps(-2, 0, 6, 4, step_s=2.0) + steps(11, 6, 9, 3)
    assert causes(commits, NodeLife(began_at=-9, ended_at=10)) == {"regrouping": 3 * 1}


@pytest.mark.parametrize(("step_s", "overhead_s"), [(1.0, 0), (1.25, 800)])
def test_the_total_shows_slow_usual_steps_that_the_loss_excludes(step_s, overhead_s):
    """A system could otherwise move its cost into every step. The skipped quiet time counts too."""
    row, _ = evaluate(steps(-1 - step_s, 0, 21, 4, step_s), NodeLife(began_at=-9))
    assert (row["lost_s"], row["overhead_s"], row["total_s"]) == (0, overhead_s, overhead_s)


def test_the_total_counts_steps_that_are_a_little_longer_and_says_how_exact_it_is():
    """Every third step takes 1.3 s instead of 1 s. A median would show no overhead."""

    def row_of(number):
        ends = accumulate([1.0, 1.0, 1.3] * number, initial=0.0)
        commits = [steps(at - 1, step, 1, 4)[0] for step, at in enumerate(ends)]
        return evaluate(commits, NodeLife(began_at=-9))[0]

    few, many = row_of(6), row_of(96)
    assert many["overhead_s"] == pytest.approx(4000 * (1 - 1 / 1.1), rel=0.02)
    assert 0 < many["overhead_margin_s"] < few["overhead_margin_s"] / 3


def test_lost_time_is_not_counted_again_as_overhead():
    row, _ = evaluate([*steps(-8, 0, 9, 4, 2.0), *steps(110, 9, 9, 4, 2.0)], NodeLife(began_at=-9))
    assert (row["lost_s"], row["overhead_s"], row["total_s"]) == (400, 1800, 2200)


@pytest.mark.parametrize(("plan", "idle_s"), [(8, 0), (5, 3 / 8 * 3200)])
def test_the_total_counts_the_passes_in_which_a_node_has_no_batch(plan, idle_s):
    """Four nodes need two passes for five batches, as they do for eight. Both passes sleep for 1 s."""
    row, _ = evaluate(steps(-5, 0, 21, 4, 2.5), NodeLife(began_at=-9), plan=plan, sleep_s=1.0)
    assert (row["lost_s"], row["overhead_s"], row["idle_s"]) == (0, 800, idle_s)
    assert row["total_s"] == 800 + idle_s


def test_the_usual_step_of_an_unmeasured_number_of_nodes_has_its_own_number_of_passes():
    recording = Recording(plan=8, sleep_s=1.0)
    assert [recording.usual_s({4: 2.5, 8: 1.5}, size) for size in (3, 7, 8)] == [3.5, 2.5, 1.5]


@pytest.mark.parametrize(
    ("samples", "keeps"),
    [([(0, 1), (2, 3)], True), ([(0, 1), (2,)], False), ([(0, 1), (1, 2)], False), ([(), ()], False)],
)
def test_a_job_keeps_its_batches_only_if_each_step_has_as_many_new_samples(samples, keeps):
    commits = steps(-2, 0, 20, 4)
    later = [tuple(range(first, first + 2)) for first in range(max([-1, *samples[1]]) + 1, 40, 2)]
    every = [*samples, *(later if any(samples) else [()] * 18)]
    commits = [replace(commit, samples=own) for commit, own in zip(commits, every, strict=False)]
    assert evaluate(commits, NodeLife(began_at=-9))[0]["keeps_its_batches"] is keeps


@pytest.mark.parametrize(
    ("batches", "weight", "nodes"), [([4, 5], 1 / 2, [7]), ([4, 4], 1 / 2, None), ([4, 5], 1, None)]
)
def test_a_planned_step_counts_only_if_its_gradient_is_the_mean_of_its_batches(
    batches, weight, nodes, tmp_path
):
    flags = SimpleNamespace(state_mib=0, plan=2, groups=1, period_ms=0, node=7, journal=tmp_path / "journal")
    work = Accumulated(flags)
    work.accumulate(work.model, batches, weight)
    assert work.after_commit().get("nodes") == nodes


def test_a_slow_link_limits_the_real_bytes_of_all_sources_together(monkeypatch):
    """A limit per connection would flatter a joiner that has several sources."""
    for name in ("recv_into", "recvmsg_into"):
        monkeypatch.setattr(socket.socket, name, getattr(socket.socket, name))
    state = {f"{number}": torch.rand(1 << 16) for number in range(16)}
    into = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    transport = partial(HTTPTransport, token="t" * 32, same_host=False, chunk_bytes=1 << 19)
    with transport() as first, transport() as second, transport() as joiner:
        for source in (first, second):
            source.publish("state", state)
        slow_link.limit((4 << 20) / 0.3, lambda _: None)
        began_at = time.monotonic()
        received = joiner.fetch([first.address, second.address], "state", into, deadline_s=60)
        assert time.monotonic() - began_at > 0.3 - slow_link.BURST_S
    torch.testing.assert_close(received, state)


def test_a_slow_second_step_is_part_of_the_loss_and_not_the_usual_step():
    commits = steps(-1, 0, 11, 4) + steps(10, 11, 1, 3) + steps(11.25, 12, 2, 3)
    assert causes(commits, NodeLife(began_at=-9, ended_at=10)) == {"regrouping": 3 * 0.25}


@pytest.mark.parametrize("num_slots", [2, 32, 33, 100])
def test_the_averaged_gradient_names_the_used_slots_and_refutes_a_wrong_sample(num_slots):
    dice = random.Random(num_slots)
    for _ in range(50):
        samples = dice.sample(range(1 << 24), num_slots)
        used = sorted(dice.sample(range(num_slots), dice.randint(1, num_slots)))
        gradients = [marks(slot, samples[slot], num_slots) for slot in used]
        average = [sum(value / len(used) for value in column) for column in zip(*gradients, strict=True)]
        assert used_slots(average, samples) == used
        samples[dice.choice(used)] += 1
        assert used_slots(average, samples) == []


def test_a_death_costs_the_wait_for_the_last_survivor_and_the_repeated_step():
    """The survivors still compute for half a second after the death, which is no wait."""
    spans = [("computing", range(3), 10, 11), ("computing", range(3), 15, 16)]
    spans += [("failure", [0], 11, 11), ("failure", [1, 2], 14, 14), ("failure", [0], 14.5, 14.5)]
    found = causes(steps(-1, 0, 11, 4) + steps(15, 11, 5, 3), NodeLife(began_at=-9, ended_at=10.5), spans)
    assert found == {"detection": 3 * 3, "regrouping": 3 * 1, "repeated_work": 3 * 1 + 0.5}


def test_a_join_costs_the_joiners_time_and_everyones_wait_for_the_transfer():
    spans = [("setup", [3], 10, 10.5), ("transfer", [3], 13, 15), ("computing", range(4), 15.25, 16.25)]
    found = causes(steps(-1, 0, 14, 3) + steps(15.25, 14, 5, 4), NodeLife(began_at=10), spans)
    assert found == {"setup": 0.5, "joiners_wait": 2.5, "transfer": 4 * 2, "regrouping": 4 * 0.25}


def test_a_transfer_during_the_members_computation_costs_only_the_joiner():
    spans = [("transfer", [3], 10, 11), ("computing", range(3), 10, 11)]
    assert causes(steps(-1, 0, 12, 3) + steps(11, 12, 5, 4), NodeLife(began_at=10), spans) == {"transfer": 1}


def test_a_rollback_counts_for_the_nodes_that_have_trained_its_steps():
    commits = steps(-1, 0, 11, 4) + steps(13, 9, 7, 3)
    spans = [("computing", range(4), at, at + 1) for at in (8, 9, 13)]
    gone = NodeLife(began_at=-9, ended_at=10)
    assert causes(commits, gone, spans) == {"repeated_work": 4 * 2, "regrouping": 3 * 3}
    lost_s = losses.curve(evaluate(commits, gone)[1], 9)
    chart = trace_as_svg([Curve(system="ftkit", label="ftkit", lost_s=lost_s)], PERIODS * 2)
    assert "trains 99.79% of the machine time" in [item.text for item in ElementTree.fromstring(chart)]


@pytest.mark.parametrize(
    ("later", "lost_s"),
    [(steps(13, 0, 7, 4), 13 * 4), (steps(13, 11, 7, 4), 3 * 4), ([], 10 * 4)],
    ids=["a rollback to the start", "a stall without a fault", "a job that never recovers"],
)
def test_no_standstill_passes_as_quiet_time(later, lost_s):
    row, _ = evaluate(steps(-1, 0, 11, 4) + later, NodeLife(began_at=-9), end=20)
    assert (row["step_ms"], row["lost_s"]) == (1000, lost_s)


@pytest.mark.parametrize(("leaves_at", "lost_s"), [(19, 17 - 9), (11, 120 - 1)])
def test_a_node_is_available_until_its_notice_ends(leaves_at, lost_s):
    commits = steps(-1, 0, leaves_at + 1, 4) + steps(leaves_at, leaves_at + 1, 5, 3)
    life = NodeLife(began_at=-9, noticed_at=10, ended_at=leaves_at + 0.5, notice_s=120)
    assert causes(commits, life) == {"notices": lost_s}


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


def test_the_default_row_names_only_the_job_and_the_best_one_overstates_no_notice():
    flags = {"period_ms": 250, "state_mib": 0, "journal": Path("journal"), "node": 0}
    default, best = (trace_systems.describe(name, PERIODS, 1, flags) for name in ("ftkit-default", "ftkit"))
    options = [json.loads(system.node(flags)[-1])["manager_options"] for system in (default, best)]
    assert options[0].keys() == {"etcd", "replica_id", "expected_replicas", "same_host"}
    assert options[1]["sigterm_notice"] == best.notice_s


def test_the_peers_order_continues_at_any_position():
    assert [*islice(order(10, 0), 25)][13:] == [*islice(order(10, 13), 12)]


def test_a_skipped_sample_and_a_repeated_one_do_not_cancel_out():
    assert [losses.miscounted(one) for one in ([1, 0, 2], [1, 2], [0, 1, 1], [0, 2, 2])] == [0, 1, 1, 2]


def test_a_replay_without_logged_samples_does_not_pass_as_correct():
    row, _ = evaluate(steps(-1, 0, 21, 4), NodeLife(began_at=-9))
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
    changes = [(1, "remove", "ab"), (2, "add", "ef"), (3, "remove", "cdef"), (4, "add", "gh")]
    lines = (f"{600_000 * at},{action},{name}\n" for at, action, names in changes for name in names)
    (tmp_path / "trace.csv").write_text(FOUR + "".join(lines))
    words = ["goodput", "--systems=ftkit", "--period-ms=150", "--json", "--trace", tmp_path / "trace.csv"]
    words += ["--trials=1", "--undisturbed=2"]
    found = json.loads(subprocess.check_output([sys.executable, "-m", "scripts.bench", *words]))
    (row,) = found["rows"]
    assert (found["changes"], row["samples_lost_or_repeated"]) == (4, 0)
    assert 0 < row["step_cpu_ms"] < row["step_ms"]
    assert row["samples"] > 0 < min(row["lost_s"], row["lost_with_notices_s"], *found["floor_spread_s"])


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("system", "idle_share", "depends"),
    [("ftkit-plan1", 1 / 4, "no"), ("torchrun-plan8", 0, "through its random numbers"), ("ftkit", 0, "yes")],
)
def test_a_replay_shows_who_keeps_its_batches_and_what_that_costs(system, idle_share, depends, tmp_path):
    """Two of three nodes remain for 120 s. They divide 24 batches evenly, but not three."""
    (tmp_path / "trace.csv").write_text("0,add,a\n0,add,b\n0,add,c\n600000,remove,a\n")
    words = ["goodput", f"--systems={system}", "--period-ms=300", "--json", "--trace", tmp_path / "trace.csv"]
    words += ["--trials=1", "--undisturbed=2", "--failure=kill"]
    command = [sys.executable, "-m", "scripts.bench", *words]
    found = json.loads(subprocess.check_output(command))
    (row,) = found["rows"]
    assert row["samples_lost_or_repeated"] == 0
    assert idle_share * 240 / 4 <= row["idle_s"] <= idle_share * 240
    found["rows"].append(row | {"system": "torchft"})  # The tables compare each row with that peer.
    table = runpy.run_path(str(Path(__file__).parents[2] / "scripts/benchmark_tables.py"))["TABLES"]["plans"]
    assert table.cells(table.rows[system].pick(found))[-1] == depends
