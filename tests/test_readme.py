"""The README's script trains in both stages, and its figures are those of the benchmarks."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import readme

ROOT = Path(__file__).resolve().parent.parent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "command"),
    [
        (1, "run --nproc-per-node 2 --max-restarts 0 --checkpoint-dir checkpoints train.py"),
        (2, "launch --groups 2 --max-restarts 0 -- train.py"),
    ],
    ids=["stage-1", "stage-2"],
)
def test_the_readmes_script_trains_in_two_processes(tmp_path, stage, command):
    """Users copy this script first. The test uses no fork server, so it also covers a cold start."""
    script = readme.script(stage)
    assert "epochs(100)" in script
    ending = "print(f'done {manager.current_step()}\\n', end='')\n"
    (tmp_path / "train.py").write_text(script.replace("epochs(100)", "epochs(1)") + ending, encoding="utf-8")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    words = [sys.executable, "-m", "ftkit.cli.main", *command.split()]
    ran = subprocess.run(
        words, cwd=tmp_path, env=kept, capture_output=True, text=True, check=False, timeout=100
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.count("done 50" if stage == 1 else "done 17") == 2, ran.stdout


def test_the_readmes_figures_stand_in_a_table_of_the_benchmarks():
    """A ratio with another basis than its table misleads the reader who follows the link."""
    section = readme.TEXT.partition("## When to use ftkit")[2].partition("\n## ")[0]
    page = (ROOT / "docs/benchmarks.md").read_text(encoding="utf-8")
    tables = " ".join(line for line in page.splitlines() if line.startswith("|"))
    figures = re.findall(r"\d+\.\d+|\d[\d,]*(?= (?:times|ms|s)\b)", section)
    assert figures
    assert set(figures) <= set(re.findall(r"\d[\d,.]*", tables))
