"""Short runs of `ftkit demo`, with real processes, a real SIGKILL, a real SIGSTOP and its own checks."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ftkit.lab.collected import read
from ftkit.lab.job import find_script
from ftkit.lab.oracle.judge import judge
from tests.cli.conftest import Running, alive, eventually

pytestmark = pytest.mark.usefixtures("fork_server")

LONG_S = 110.0
Demo = Callable[..., Running]


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Demo]:
    """Return a function that starts `ftkit demo` without the caller's settings."""
    started: list[Running] = []

    def begin(*words: object) -> Running:
        clean = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
        running = Running(["demo", *map(str, words)], tmp_path, clean)
        started.append(running)
        return running

    yield begin
    for running in started:
        if running.process.poll() is None:
            running.signal(signal.SIGTERM)
        running.wait()


def processes_of(folder: Path) -> list[int]:
    """Return the processes whose command line names the folder: this demo's trainers and launchers."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                if str(folder).encode() in (entry / "cmdline").read_bytes():
                    found.append(int(entry.name))
            except OSError:
                continue
    return [pid for pid in found if alive(pid)]


@pytest.mark.slow
def test_the_demo_kills_and_freezes_groups_and_all_its_checks_pass(demo: Demo, tmp_path: Path) -> None:
    """The demo exercises the project's main guarantees. Every metric must be present and plausible."""
    out = tmp_path / "out"
    run: Running = demo("--json", "--seconds", 4, "--seed", 1, "--out", out)
    code = run.wait(LONG_S)
    assert len(run.out) == 1, "nothing but the object on standard output"
    report = json.loads(run.out[0])
    assert code == 0, f"{report['trouble']}\n{report['checks']}\n{run.text}"
    assert report["ok"]
    assert report["seconds"] >= 4
    assert all(c["ok"] for c in report["checks"])
    assert len(report["checks"]) == 7
    assert report["weights"]["difference"] <= report["weights"]["tolerance"] == 1e-6
    assert f"after {report['steps']} steps" in report["weights"]["detail"]
    alone = read(out / "undisturbed")
    assert (len(alone.lives), len(alone.lineage())) == (1, report["steps"])

    kill, stop = report["recoveries"]
    assert (kill["fault"]["kind"], stop["fault"]["kind"]) == ("SIGKILL", "SIGSTOP")
    for recovery in (kill, stop):
        assert len(recovery["survivors"]) == 2
        assert 0 < recovery["detected_ms"] <= recovery["epoch_ms"] <= recovery["first_commit_ms"]
        assert set(recovery["pause_ms"]) == set(recovery["survivors"])
        assert recovery["back"]["healed_bytes"] > 1_000_000
    assert stop["fault"]["thawed_at"] > stop["fault"]["at"]

    resume = report["resume"]
    assert 0 < resume["checkpoint_step"] == resume["first_step"] - 1 <= resume["last_step"]
    assert 0 < resume["loaded_ms"] < resume["first_commit_ms"]
    assert judge(read(out / "journal")).ok

    assert "frozen" in (out / "pace-dark.svg").read_text()
    assert json.loads((out / "report.json").read_text()) == report
    assert len(list((out / "logs").glob("trainer-*.log"))) == 3
    assert processes_of(out) == []


def edited_script(folder: Path, old: str, new: str) -> Path:
    """Return a copy of the demo's script with one replacement."""
    shutil.copy(find_script().with_name("tiny_lm.py"), folder)
    source = find_script().read_text()
    assert old in source
    script = folder / "train_lm.py"
    script.write_text(source.replace(old, new))
    return script


CALM = ("--json", "--groups", 2, "--no-kill", "--no-freeze", "--seconds", 2)


@pytest.mark.parametrize(
    ("mistake", "reason"),
    [
        pytest.param(
            "text = text[1:] if manager.current_step() == 9 and not manager.settings.alone else text",
            "the largest difference",
            marks=pytest.mark.slow,
            id="one step leaves out a sample of each batch",
        ),
        pytest.param(
            "assert not manager.settings.alone",
            "could not compare",
            marks=pytest.mark.extended,
            id="the undisturbed run fails",
        ),
    ],
)
def test_the_demo_fails_unless_the_weights_are_shown_to_be_equal(
    demo: Demo, tmp_path: Path, mistake: str, reason: str
) -> None:
    """The replicas agree with each other, and their journals are right, so no other check notices."""
    forward = "loss = replica(text"
    script = edited_script(tmp_path, forward, f"{mistake}; {forward}")
    run: Running = demo(*CALM, "--script", script, "--out", tmp_path / "out")
    assert run.wait(LONG_S) == 1, run.text
    report = json.loads(run.out[0])
    [failed] = [check for check in report["checks"] if not check["ok"]]
    assert "undisturbed run" in failed["name"]
    assert reason in failed["detail"]


@pytest.mark.long
def test_a_group_of_two_ranks_with_a_sharded_model_is_frozen_once(demo: Demo, tmp_path: Path) -> None:
    run: Running = demo("--json", "--shard", "--no-kill", "--seconds", 4, "--out", tmp_path / "out")
    code = run.wait(LONG_S)
    report = json.loads(run.out[0])
    assert code == 0, f"{report['trouble']}\n{report['checks']}\n{run.text}"
    assert [r["fault"]["kind"] for r in report["recoveries"]] == ["SIGSTOP"]
    assert report["weights"]["ok"]


@pytest.mark.parametrize(
    ("words", "reason"), [(("--groups", 1), "one replica has to survive"), (("--seconds", 0), "above 0")]
)
@pytest.mark.slow
def test_invalid_demo_arguments_are_rejected(demo: Demo, words: tuple[object, ...], reason: str) -> None:
    run: Running = demo(*words)
    assert run.wait() == 2
    assert reason in run.text


@pytest.mark.slow
def test_an_interrupt_leaves_no_process_running(demo: Demo, tmp_path: Path) -> None:
    """A person who watches the demo may press Ctrl-C at any time."""
    out = tmp_path / "out"
    run: Running = demo("--out", out)
    journals = out / "journal"
    eventually(lambda: list(journals.glob("*.jsonl")), "a trainer joins", LONG_S)
    run.signal(signal.SIGINT)
    assert run.wait(LONG_S) == 130
    assert processes_of(out) == []


@pytest.mark.slow
def test_a_failed_launch_is_reported_with_the_end_of_its_output(demo: Demo, tmp_path: Path) -> None:
    """A first-time user is the most likely to have a broken setup, and a bare exit code would not help."""
    script = tmp_path / "train_lm.py"
    script.write_text("raise SystemExit('no such thing as a free launch')\n")
    broken = demo("--json", "--script", script, "--out", tmp_path / "out")
    assert broken.wait(LONG_S) == 1
    report = json.loads(broken.out[0])
    assert not report["ok"]
    assert "free launch" in report["trouble"]


@pytest.mark.long
def test_local_training_survives_a_kill_and_is_compared_with_data_parallel(
    demo: Demo, tmp_path: Path
) -> None:
    run: Running = demo("--json", "--local", "--no-freeze", "--seconds", 20, "--out", tmp_path / "out")
    code = run.wait(2 * LONG_S)
    report = json.loads(run.out[0])
    assert code == 0, f"{report['trouble']}\n{report['checks']}\n{run.text}"
    assert [r["fault"]["kind"] for r in report["recoveries"]] == ["SIGKILL"]
    assert report["resume"]["checkpoint_step"] > 0
    assert "no step of a survivor is undone" in [check["name"] for check in report["checks"]]
    assert abs(report["held_out"][-1][0] - report["data_parallel"][-1][0]) <= 50
