"""`scripts/step_time.py` compares the step of this clone with that of another commit."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "e9cf8c2"


def run(*words):
    command = [sys.executable, ROOT / "scripts/step_time.py", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_a_release_and_this_clone_each_train_with_their_own_code():
    """The script checks which ftkit each replica has imported, because a mistake would show a ratio of 1."""
    if subprocess.run(["git", "cat-file", "-e", RELEASE], cwd=ROOT, capture_output=True).returncode:
        pytest.skip("this copy lacks the repository's history")
    ran = run(RELEASE, "--jobs", "1", "--blocks", "1")
    assert ran.returncode == 0, ran.stderr
    figures = dict(line.split(maxsplit=1) for line in ran.stdout.splitlines())
    earlier, now, ratio = (float(figures[name]) for name in ("earlier_p50_ms", "step_p50_ms", "ratio_p50"))
    assert ratio == pytest.approx(now / earlier, rel=0.01)


@pytest.mark.slow
def test_an_unknown_commit_is_named():
    ran = run("no-such-commit")
    assert ran.returncode == 2
    assert "git cannot read the commit no-such-commit" in ran.stderr
