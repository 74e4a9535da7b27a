"""CI's sample of the slower tiers is repeatable, ends in time, and fails if a chosen test does."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TESTS = """
import time, pytest

@pytest.mark.timeout(3600)
def test_endless(): pass

@pytest.mark.timeout(600)
@pytest.mark.parametrize("number", range(5))
def test_long(number): assert False

@pytest.mark.parametrize("number", range(500))
def test_short(number): time.sleep(0.02)
"""


def sample(folder, seed, *words):
    """Return the exit code, the tests that ran, and the last line."""
    (folder / "test_all.py").write_text(TESTS)
    (folder / "pytest.ini").write_text("[pytest]\ntimeout = 120\n")
    command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.sample", f"--sample-seed={seed}", *words]
    ran = subprocess.run([*command, folder], cwd=Path(__file__).parents[1], capture_output=True, text=True)
    names = dict.fromkeys(re.findall(r"::(test_\w+(?:\[\d+\])?)", ran.stdout))
    return ran.returncode, [*names], ran.stdout.splitlines()[-1]


def test_the_seed_alone_decides_the_order_and_one_long_test_comes_first(tmp_path):
    one, again, other = (sample(tmp_path, seed, "--collect-only", "-qq")[1] for seed in "aab")
    assert one == again != other
    assert [name.partition("[")[0] for name in one] == ["test_long"] + 500 * ["test_short"]


def test_the_run_ends_in_time_with_a_summary_and_the_verdict(tmp_path):
    code, names, summary = sample(tmp_path, "a", "-n", "2", "--maxschedchunk=1", "--sample-seconds=3")
    assert code == 1
    assert 1 < len(names) < 400
    assert f"1 failed, {len(names) - 1} passed" in summary
