"""Whole jobs with `check_gradients`: a sick replica is excluded, and a healthy one never is."""

from __future__ import annotations

import json
import math
import signal
from pathlib import Path

import pytest

from ftkit.lab.collected import read
from ftkit.lab.oracle.samples import samples_once
from tests.cli.conftest import Running
from tests.support.train_lm import SMALL, clean_environment, hashes

pytestmark = [pytest.mark.usefixtures("fork_server"), pytest.mark.slow, pytest.mark.timeout(800)]
extended = pytest.mark.extended

SCRIPT = Path(__file__).with_name("sick_script.py")
LM = ("lm", *SMALL, "--log-jsonl", "log", "--log-samples")
EPOCH = ("--text-bytes", 12_000, "--epochs", 1)


@pytest.fixture
def train(tmp_path: Path, etcd_url: str, job: str):
    def run(*arguments: object, groups: int = 3, ranks: int = 1, script: Path = SCRIPT) -> Running:
        words = ["launch", "--groups", groups, "--nproc-per-group", ranks, "--etcd", etcd_url, "--job", job]
        words += ["--check-gradients", "--", script, *arguments]
        running = Running([str(word) for word in words], tmp_path, clean_environment())
        try:
            running.wait(700)
        finally:
            if running.process.poll() is None:
                running.signal(signal.SIGTERM)
        return running

    return run


def steps_of(folder: Path, replica: str) -> list[dict]:
    rows = map(json.loads, filter(None, (folder / f"log/{replica}.0.jsonl").read_text().splitlines()))
    return [row for row in rows if row["type"] == "step"]


@pytest.mark.parametrize(
    ("fault", "groups", "ranks", "more"),
    [
        ("nan", 3, 1, ()),
        pytest.param("huge", 2, 2, ("--shard",), marks=extended),
        pytest.param("nan", 2, 2, (), marks=extended),
    ],
)
def test_a_sick_replica_is_excluded_within_five_attempts(train, tmp_path, fault, groups, ranks, more) -> None:
    running = train(fault, *LM, *EPOCH, *more, groups=groups, ranks=ranks)
    assert "ReplicaSick: trainer-1" in running.text, running.text
    healthy, sick = steps_of(tmp_path, "trainer-0"), steps_of(tmp_path, "trainer-1")
    assert sum(row["committed"] for row in sick) == 5
    assert sum(not row["committed"] and row["step"] == 6 for row in healthy) <= 5
    assert healthy[-1]["step"] > 15
    assert math.isfinite(healthy[-1]["loss"])
    assert "skipping" not in running.text
    check = samples_once(read(tmp_path / "log"))
    assert check.ok, check


@extended
def test_a_poisoned_batch_is_skipped(train) -> None:
    running = train("poison", *LM, *EPOCH)
    assert running.process.returncode == 0, running.text
    assert running.text.count("skipping 4 of the samples") == 3
    assert hashes(running) == hashes(running)[:1] * 3 != []


@extended
@pytest.mark.parametrize("framework", ["lightning", "trainer"])
def test_a_framework_trains_on_without_its_sick_replica(train, framework) -> None:
    """Lightning has a scaler here, whose first steps overflow."""
    text = train("nan", framework, groups=2).text
    assert "ReplicaSick: trainer-1" in text, text
    assert "[trainer-0] finite: True" in text
    assert "skipping" not in text


@extended
@pytest.mark.parametrize("layout", ["copies", "sharded"])
def test_a_joiner_leaves_if_one_of_its_ranks_averages_another_size(train, layout) -> None:
    """gloo would abort the healthy group. In a sharded group, the first rank sees no difference itself."""
    text = train(layout, groups=2, ranks=2, script=SCRIPT.with_name("joiner_script.py")).text
    assert "5 to 3000 elements" in text, text
    assert "trainer-0 must leave" in text, text
    assert "[trainer-1/0] has trained on" in text, text


@pytest.mark.long
@pytest.mark.parametrize("more", [(), ("--fp16",)], ids=["fp32", "fp16"])
def test_5000_healthy_steps_exclude_nobody(train, tmp_path, more) -> None:
    running = train("none", *LM, "--steps", 5000, *more)
    assert running.process.returncode == 0, running.text
    assert [(row["committed"], len(row["members"])) for row in steps_of(tmp_path, "trainer-0")] == [
        (True, 3)
    ] * 5000
