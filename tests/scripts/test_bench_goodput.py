"""`bench goodput`: its schedule, its accounting, and short whole runs. No duration is asserted."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import msgspec
import pytest

from ftkit.errors import FtkitError
from ftkit.lab.faults.netns import missing
from ftkit.launcher.guardian import processes
from scripts.bench import goodput
from scripts.bench.cli import SYSTEMS, main
from scripts.bench.comparison import group_systems, one_group
from scripts.bench.comparison.accounting import Commit, KeptSteps, back_after_s, read_commits, useful
from scripts.bench.comparison.job import KillRun
from scripts.bench.comparison.plot import Curve, as_svg
from scripts.bench.comparison.schedule import Kill, Schedule, draw
from scripts.bench.workloads.padded import end_of_backward

ONE_KILL = Schedule(groups=3, every_s=30.0, return_after_s=1.0, kills=(Kill(victim=2),))
COMMAND = (sys.executable, "-m", "scripts.bench", "goodput")


def train(since: float, first_step: int, steps: int, replicas: int, pid: int = 10) -> list[Commit]:
    """Return the records of replicas that commit a step every 0.1 s after the time `since`."""
    return [
        Commit(monotonic=since + (n + 1) / 10, step=first_step + n, batches=replicas, replica=r, pid=pid + r)
        for n in range(steps)
        for r in range(replicas)
    ]


def evaluate(after_the_kill: list[Commit]):
    """Evaluate a run whose replica 2 is killed at 15 s, after step 150."""
    commits = train(0.0, 1, 150, 3) + after_the_kill
    return goodput.evaluate(
        KillRun(commits=commits, undisturbed_since=1.0, killed_at=[15.01], until=25.0), ONE_KILL
    )


def test_a_seed_determines_the_schedule():
    """All systems, and all runs with one seed, must suffer the same kills."""
    first, again, other = (
        draw(s, groups=3, kills=6, failure="both", every_s=30, return_after_s=1) for s in (0, 0, 1)
    )
    assert first == again != other
    assert [kill.failure for kill in first.kills] == ["process", "host"] * 3
    victims = [kill.victim for kill in first.kills]
    assert sorted(victims[:3]) == sorted(victims[3:]) == [0, 1, 2]
    assert first.unavoidable_loss == pytest.approx(1 / 90)


def test_an_absent_replica_costs_its_share_of_the_time():
    """One of three replicas is away for 3 s, which equals 1 s of the whole job."""
    row, (kill,), lost_s = evaluate(train(15.0, 151, 30, 2) + train(18.0, 181, 300, 3, pid=20))
    assert (row["undisturbed_samples_per_s"], row["samples_per_s"]) == (120, 116)
    assert row["loss_percent"] == row["absent_percent"] == 3.33
    assert (kill["lost_s"], kill["pause_s"], kill["back_after_s"]) == (1.0, 0.1, 3.09)
    assert (lost_s[0], lost_s[-1]) == pytest.approx((0.0, 1.0))


def test_a_planned_step_counts_all_its_batches_however_few_replicas_have_run_them():
    """Two replicas need 0.2 s for the three batches, so 3 s without the third cost 1.5 s."""
    slow = [Commit(monotonic=15 + n / 5, step=150 + n, batches=2, plan=3) for n in range(1, 16)]
    row, (kill,), _ = evaluate(slow + train(18.0, 166, 300, 3, pid=20))
    assert (kill["lost_s"], row["absent_percent"]) == (1.5, 0)


def test_steps_that_were_rolled_back_do_not_count():
    """A restart of 4 s that also discards 20 steps costs 6 s."""
    row, (kill,), _ = evaluate(train(19.0, 131, 300, 3, pid=20))
    assert (row["share_percent"], row["absent_percent"]) == (80, 0)
    assert (kill["lost_s"], kill["pause_s"]) == (6.0, 6.1)


def test_a_rollback_counts_for_the_kill_that_caused_it():
    """The second kill discards 10 steps, which are older than the kill but not a loss of the first one."""
    commits = train(0.0, 1, 50, 3) + train(7.0, 51, 30, 3, pid=20) + train(13.0, 71, 30, 3, pid=30)
    run = KillRun(commits=commits, undisturbed_since=1.0, killed_at=[5.01, 10.01], until=15.0)
    two_kills = Schedule(groups=3, every_s=60.0, return_after_s=0.0, kills=(Kill(victim=0), Kill(victim=1)))
    row, kills, lost_s = goodput.evaluate(run, two_kills)
    assert [kill["lost_s"] for kill in kills] == [2.0, 4.0]
    assert (row["lost_s"], row["lost_spread_s"], row["share_percent"]) == (3.0, [3.0, 2.0, 4.0], 95)
    assert lost_s[len(lost_s) // 2] == pytest.approx(2.0)


def test_kills_that_roll_back_to_the_same_checkpoint_share_their_loss():
    """Both restarts begin with step 51, so the job has lost the 8 s between the first kill and the last."""
    commits = train(0.0, 1, 50, 3) + train(7.0, 51, 30, 3, pid=20) + train(13.0, 51, 30, 3, pid=30)
    run = KillRun(commits=commits, undisturbed_since=1.0, killed_at=[5.01, 10.01], until=15.0)
    two_kills = Schedule(groups=3, every_s=60.0, return_after_s=0.0, kills=(Kill(victim=0), Kill(victim=1)))
    _, kills, _ = goodput.evaluate(run, two_kills)
    assert [kill["lost_s"] for kill in kills] == [4.0, 4.0]


def test_steps_that_were_discarded_and_not_yet_repeated_do_not_count():
    kept = useful(train(0.0, 1, 10, 2) + train(5.0, 4, 2, 2))
    assert [(step.step, step.monotonic > 5) for step in kept] == [(n, n > 3) for n in range(1, 6)]


def test_one_delay_without_a_fault_does_not_lower_the_undisturbed_rate():
    """A lower undisturbed rate would raise the system's share."""
    timeline = KeptSteps(useful(train(0.0, 1, 50, 3) + train(5.4, 51, 70, 3)), 3)
    assert timeline.rate(1.0, 11.0) == pytest.approx(28.8)
    assert timeline.usual_rate(1.0, 11.0) == pytest.approx(30.0)


def test_a_victim_that_never_returns_is_reported():
    """The killed process may still log the step that it had committed, which is not a return."""
    commits = train(0.0, 1, 10, 3) + train(1.0, 11, 10, 2)
    assert back_after_s(commits, victim=2, killed_at=0.95, groups=3) is None


def test_a_line_that_is_still_being_written_is_ignored(tmp_path):
    commit = Commit(monotonic=1.0, step=1, batches=3)
    (tmp_path / "journal").write_bytes(msgspec.json.encode(commit) + b'\n{"monot')
    assert read_commits(tmp_path / "journal") == [commit]


def test_the_padding_hides_short_waits_but_not_pauses():
    """Otherwise the survivors would speed up while a replica is dead, or would catch up after a pause."""
    assert end_of_backward(10.005, 10.0, 0.1) == end_of_backward(10.025, 10.0, 0.1) == pytest.approx(10.1)
    assert end_of_backward(12.0, 10.0, 0.1) == pytest.approx(12.07)


def test_a_machine_that_cannot_keep_the_period_is_reported():
    """A slow undisturbed rate would make the system's share look better than it is."""
    rows = [{"system": name, "undisturbed_samples_per_s": n} for name, n in (("fast", 119.5), ("slow", 115))]
    assert goodput.too_slow(rows, 3, 100.0).startswith("the steps of slow took")
    assert not goodput.too_slow([rows[0], {"system": "failed", "error": "it crashed"}], 3, 100.0)


def test_the_chart_labels_each_system_with_its_share_without_overlaps():
    losses = {"ftkit": 0.3, "torchft": 0.6, "torchrun": 9.0}
    curves = [Curve(system=name, label=name, lost_s=[0.0, lost, lost]) for name, lost in losses.items()]
    texts = [item for item in ElementTree.fromstring(as_svg(curves, ONE_KILL)) if "%" in (item.text or "")]
    assert [text.text.split("%")[0] for text in texts] == ["99.0", "98.0", "70.0"]
    assert float(texts[0].get("y")) - float(texts[1].get("y")) >= 30


def test_the_chart_can_draw_every_system():
    """The chart is drawn last, so an error there would discard the results of the whole run."""
    chart = as_svg([Curve(system=name, label=name, lost_s=[0.0, 1.0]) for name in SYSTEMS], ONE_KILL)
    assert len({item.get("stroke") for item in ElementTree.fromstring(chart) if item.get("points")}) == len(
        SYSTEMS
    )


@pytest.fixture
def refusal(capsys):
    """Run the benchmark in this process with flags that it must refuse, and return its message."""

    def run(words: str) -> str:
        before = signal.getsignal(signal.SIGTERM)
        try:
            assert main(["goodput", *words.split()]) == 2
        finally:
            signal.signal(signal.SIGTERM, before)
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    "words",
    ["--kills 0", "--kill-every nan", "--undisturbed 0", "--return-after 29", "--plot missing/chart.svg"],
)
def test_invalid_flags_are_refused_before_the_run(refusal, words):
    assert words in refusal(words)


def test_flags_that_do_not_fit_the_number_of_groups_are_refused(refusal):
    assert "need --groups 1" in refusal("--storage-mib-s 20")
    assert "compares only the systems" in refusal("--groups 1 --systems torchft")


@pytest.mark.parametrize(
    "words",
    [
        *("--failure both", "--kills 2", "--kill-every 30", "--return-after 1", "--failure process"),
        *("--storage-mib-s 0", "--random-faults 0", "--kills 5"),
    ],
)
def test_a_trace_refuses_the_flags_of_kills_even_with_their_defaults(refusal, words):
    assert f"{words.split()[0]} has no meaning with --trace" in refusal(f"--trace missing.csv {words}")


@pytest.mark.parametrize("words", ["--failure kill", "--failure silence", "--transfer-ms 1000"])
def test_single_kills_refuse_the_flags_of_a_trace(refusal, words):
    assert "need --trace" in refusal(words)


def test_a_trace_accepts_flags_that_say_what_it_does(refusal):
    assert "cannot read missing.csv" in refusal("--trace missing.csv --groups 4 --failure host")


def test_a_step_that_differed_counts_even_if_it_was_rolled_back():
    calm = [Commit(monotonic=n, step=n, batches=2, digest=str(n)) for n in (1, 2, 3)]
    assert one_group.equal_steps(calm + calm[1:], calm) == 3
    with pytest.raises(FtkitError, match="step 2 of rank 0 differs"):
        one_group.equal_steps([msgspec.structs.replace(calm[1], digest="other"), *calm], calm)


def test_the_stall_is_what_a_save_adds_to_the_usual_steps():
    commits = [Commit(monotonic=n + 0.5 * (n // 10), step=n, batches=2) for n in range(31)]
    assert one_group.saving(commits, 10) == {"step_ms": 1000, "stall_s": 0.5, "saving_percent": 4.76}


def test_a_missing_torchft_is_reported_with_the_command_that_installs_it(refusal, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchft", None)
    assert "not installed; install it with: pip install torchft-nightly" in refusal("--systems torchft")


@pytest.fixture
def folder():
    """A temporary folder with a path that is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(400)
def test_every_system_trains_and_recovers_from_a_kill(folder, tmp_path):
    words = "--groups 2 --systems ftkit,torchft,torchrun --failure both --state-mib 8 --undisturbed 2 --json"
    command = [*COMMAND, *words.split(), "--plot", tmp_path / "chart.svg"]
    found = json.loads(subprocess.check_output(command, env={**os.environ, "TMPDIR": str(folder)}))
    rows = {row["system"]: row for row in found["rows"]}
    assert ("torchft" in rows) == ("skipped" not in found) == bool(importlib.util.find_spec("torchft"))
    for row in rows.values():
        assert row["back_after_s"] > found["return_after_s"]
        assert row["nats_per_byte"] < 4.5, "the untrained model has a loss of more than 5.5"
        assert (row["absent_percent"] > 0) == (row["system"] == "torchft"), "only its batch shrinks"
    assert rows["torchrun"]["pause_s"] > found["return_after_s"]
    assert "torchrun, preloaded imports" in (tmp_path / "chart.svg").read_text()
    assert not processes("environ", str(folder))
    assert not list(folder.glob("ftkit-*"))


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
def test_one_group_recovers_from_a_lost_host_and_only_torchrun_reads_the_storage():
    if why_not := missing():
        pytest.skip(why_not)
    words = "--groups 1 --systems ftkit,torchrun --failure host --kills 1 --random-faults 2 --state-mib 8"
    found = json.loads(subprocess.check_output([*COMMAND, *words.split(), "--undisturbed=3", "--json"]))
    ours, theirs = found["rows"]
    assert ours["read_mib"] == 0 < ours["equal_steps"]
    assert theirs["read_mib"] > 8


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_benchmark_leaves_no_process_behind(folder, number):
    """The interruption comes while a launcher is suspended, so that launcher cannot exit by itself."""
    words = "--groups 2 --systems ftkit-cold --kill-every 8 --return-after 6 --undisturbed 1"
    env = {**os.environ, "TMPDIR": str(folder)}
    with subprocess.Popen([*COMMAND, *words.split()], env=env, stderr=subprocess.PIPE, text=True) as bench:
        assert any("kill 1 of" in line for line in bench.stderr)
        bench.send_signal(number)
    deadline = time.monotonic() + 30
    while processes("environ", str(folder)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not processes("environ", str(folder))
    assert not list(folder.glob("ftkit-*"))


@pytest.mark.parametrize("name", group_systems.NAMES)
def test_in_one_group_only_torchruns_script_asks_for_checkpoints(name):
    """Otherwise ftkit would store a checkpoint beside each snapshot."""
    workload = {"period_ms": 100, "state_mib": 8, "storage_mib_s": 0, "journal": Path("journal")}
    machines = SimpleNamespace(address=str, command=lambda _, *words: words)
    words = group_systems.describe(name, ONE_KILL, 1, workload, machines).replica(0, workload)
    assert ("checkpoint_every_steps" in json.loads(words[-1])) == (name == "torchrun")
