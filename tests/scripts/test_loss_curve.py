"""`scripts/loss_curve.py` compares runs through a trace with undisturbed ones."""

import json
import runpy
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from ftkit.lab.job import environment

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
TRACE = "0,add,a\n0,add,b\n100000,remove,a\n200000,add,c\n480000,remove,b\n"


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(240)
def test_a_planned_batch_keeps_its_loss_through_faults_and_a_shrinking_one_sees_fewer_samples(tmp_path):
    (tmp_path / "trace.csv").write_text(TRACE)
    flags = "--trace trace.csv --replicas 2 --steps 40 --seeds 1 --plot loss.svg --json"
    command = [sys.executable, SCRIPTS / "loss_curve.py", *flags.split()]
    results = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment({})))
    ddp, undisturbed, planned, shrinking = results["rows"]
    assert (results["kills"], results["joins"]) == (2, 1)
    assert 1 < planned["replicas"] < 2
    assert planned["loss"] == pytest.approx(undisturbed["loss"], abs=2e-4)
    assert shrinking["samples"] < planned["samples"] == ddp["samples"]
    assert shrinking["passes"] == shrinking["samples"] / 8 < planned["passes"] == ddp["passes"] == 80
    table = runpy.run_path(str(SCRIPTS / "benchmark_tables.py"))["TABLES"]["loss"]
    assert all(table.cells(shrinking))
    assert len(ElementTree.parse(tmp_path / "loss.svg").findall(".//{*}polyline")) == 6
