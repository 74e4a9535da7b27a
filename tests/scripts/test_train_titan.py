"""torchtitan's Llama loses a rank and its group rejoins. Each torchtitan release needs its own torch."""

from __future__ import annotations

import os
import re
import signal
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from ftkit.lab.job import Launch
from ftkit.lab.processes import children_of
from tests.conftest import install_apart, wait_until
from tests.support.titan import PACKAGES

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]

EXAMPLES = Path(__file__).parents[2] / "examples"
SMALL = ("--context", 16, "--batch-size", 1)


def train(log: Path, *words: object, steps: int, kill_at: str = "") -> str:
    """Train two groups of two ranks and assert equal weights. Kill a rank once `kill_at` is printed."""
    flags = ("--groups", 2, "--nproc-per-group", 2, "--min-replicas", 2, "--max-restarts", 1)
    with Launch([*flags, "--", *words, *SMALL, "--steps", steps], log=log, settings={}) as job:
        if kill_at:
            wait_until(lambda: kill_at in log.read_text() or job.exit_code is not None, 240)
            assert job.exit_code is None, job.last_words(40)
            for pid in children_of(job.process.pid):
                variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
                if {"FTKIT_REPLICA_ID=trainer-1", "RANK=1"} <= set(variables):
                    os.kill(pid, signal.SIGKILL)
        job.wait(240)
    text = log.read_text()
    assert ("SIGKILL" in text) == bool(kill_at)
    assert "trainer-0: exit" not in text, "the survivor loses only a step and does not exit"
    ends = re.findall(rf"rank \d: version \d+-{steps}, weights \w+", text)
    assert (len(ends), len(set(ends))) == (4, 2), ends
    return text


@pytest.mark.skipif(not torch.__version__.startswith("2.13."), reason="torchtitan 0.3 goes with torch 2.13")
def test_the_torchtitan_model_survives_a_kill_in_a_plain_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", install_apart(tmp_path / "packages", *PACKAGES), prepend=os.pathsep)
    train(tmp_path / "log", EXAMPLES / "train_titan.py", steps=15, kill_at="step 10:")


@pytest.mark.skipif(not find_spec("torchtitan_recipes"), reason="needs torchtitan 0.4, and so torch 2.15")
@pytest.mark.parametrize("how", ["--tensor-parallel=1", "--tensor-parallel=2", "--pipeline-parallel=2"])
def test_the_torchtitan_trainer_survives_a_kill_and_resumes_from_a_checkpoint(
    tmp_path: Path, how: str
) -> None:
    words = (EXAMPLES / "train_titan_recipe.py", how, "--checkpoint", tmp_path / "saved")
    assert "healed to" in train(tmp_path / "log", *words, steps=10, kill_at="step:  3")
    assert "Training starts at step 11" in train(tmp_path / "later", *words, steps=12)
