"""`scripts/many_tensors.py` measures a model with many small tensors."""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from ftkit.lab.job import environment

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"


@pytest.mark.extended
def test_the_results_fill_the_table_of_the_benchmarks():
    command = [sys.executable, SCRIPTS / "many_tensors.py", "--tensors", "50", "--trials", "1", "--json"]
    (row,) = json.loads(subprocess.check_output(command, env=environment({})))["rows"]
    assert min(row.values()) > 0
    assert all(runpy.run_path(str(SCRIPTS / "benchmark_tables.py"))["TABLES"]["tensors"].cells(row))
