"""A run in pieces gives the verdict of a whole run, and never counts a result of other code."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests import results, times

TESTS = """
import os, subprocess, sys, time, pytest

def test_computes_in_a_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.6: pass"])

def test_sleeps(): time.sleep(0.6)

@pytest.fixture
def fragile():
    yield
    assert os.environ["REPAIRED"]

def test_fails_in_its_teardown(fragile): pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
def test_a_later_piece_runs_only_what_has_not_passed_on_the_same_code(tmp_path, workers):
    project = tmp_path / "project"
    path = tmp_path / "results.jsonl"
    subprocess.run(["git", "init", "-q", project], check=True)
    (project / "pytest.ini").touch()
    (project / ".gitignore").write_text("__pycache__\n")
    (project / "test_all.py").write_text(TESTS)

    def piece(repaired):
        before = len(results.read(path))
        words = [
            "-p",
            "xdist",
            f"-n{workers}",
            "-p",
            "tests.results",
            f"--results={path}",
            "--resume",
            project,
        ]
        env = os.environ | {"REPAIRED": repaired, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", *words]
        ran = subprocess.run(command, cwd=Path(__file__).parents[1], env=env, capture_output=True, text=True)
        total = ran.stdout.partition("All pieces on this code: ")[2].partition(".")[0]
        return ran.returncode, len(results.read(path)) - before, total

    assert piece("") == (1, 3, "")
    first = {record["test"].partition("::")[2]: record for record in results.read(path)}
    assert first["test_sleeps"]["cpu_s"] < 0.5 < first["test_sleeps"]["wall_s"]
    assert first["test_computes_in_a_child"]["cpu_s"] > 0.5
    assert piece("yes") == (0, 1, "3 passed, 0 skipped, 0 failed, 0 not run yet")
    assert piece("yes") == (0, 0, "3 passed, 0 skipped, 0 failed, 0 not run yet")
    (project / "new.py").touch()
    assert piece("") == (1, 3, "")


def test_the_stored_times_add_up_the_latest_passes_of_a_function():
    rows = [
        ("a[1]", "passed", 50, 50),
        ("a[1]", "passed", 2, 1),
        ("a[2]", "passed", 3, 1),
        ("a[2]", "failed", 120, 0),
        ("b", "passed", 0.01, 0.01),
    ]
    records = [dict(zip(("test", "outcome", "wall_s", "cpu_s"), row, strict=True)) for row in rows]
    assert times.table(records).splitlines()[1:] == ["5.0\t2.0\t2\ta"]


@pytest.mark.slow
def test_the_nightly_workflow_runs_each_test_in_one_piece(tmp_path):
    root = Path(__file__).parents[1]
    calls = yaml.safe_load((root / ".github/workflows/nightly.yml").read_text())["jobs"]["piece"]["strategy"]
    calls = [call.split() for call in calls["matrix"]["make"]]

    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_all.py").write_text("".join(f"def test_{number}(): pass\n" for number in range(40)))
    path, env = tmp_path / "results.jsonl", os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    for _, argument in (call for call in calls if call[0] == "nightly-tests"):
        words = ["-p", "tests.results", f"--results={path}", argument.removeprefix("ARGS="), tmp_path]
        subprocess.run([sys.executable, "-m", "pytest", *words], cwd=root, env=env, check=True)
    tests = [record["test"] for record in results.read(path)]
    assert len(tests) == len(set(tests)) == 40


@pytest.mark.slow
def test_the_pieces_divide_the_project_s_own_tests():
    """The project's conftest.py calls the plugin's hooks itself, so it could leave one out."""

    def collected(piece):
        words = ["-m", "pytest", "--collect-only", "-q", f"--piece={piece}", "tests/core/test_experiment.py"]
        output = subprocess.check_output([sys.executable, *words], cwd=Path(__file__).parents[1], text=True)
        return [line for line in output.splitlines() if "::" in line]

    assert sorted(collected("1/2") + collected("2/2")) == sorted(collected("1/1")) != []
