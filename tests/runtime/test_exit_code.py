"""ftkit detects at exit how a script has ended, however it was started."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from ftkit.etcd.client import Etcd, EtcdSettings

SCRIPT = """
import atexit, sys
from ftkit.process.exit_code import has_run_to_its_end, running_script

atexit.register(lambda script: print(has_run_to_its_end(script)), running_script())
if __name__ == "__main__":
    with open(__file__):
        exec(sys.argv[1])
"""


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize(("last", "ended"), [("pass", True), ("sys.exit()", None), ("1 / 0", False)])
def test_a_module_that_is_run_by_name_exits_like_a_script_file(
    tmp_path: Path, by_name: bool, last: str, ended: bool | None
) -> None:
    """A replica that restarts later must know whether training has finished."""
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "train.py").write_text(SCRIPT)
    how = ["-m", "package.train"] if by_name else ["package/train.py"]
    run = subprocess.run(
        [sys.executable, *how, last], cwd=tmp_path, capture_output=True, text=True, timeout=60
    )
    assert run.stdout.split() == [str(ended)], run.stderr


JOINS = """
import sys, torch, ftkit
manager = ftkit.Manager(state={"model": torch.nn.Linear(1, 1)})
manager.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "how"),
    [
        ("1 / 0", "raised ZeroDivisionError"),
        ("with manager: sys.exit()", "left"),
    ],
)
def test_a_crash_is_not_recorded_as_a_graceful_exit(
    cluster, etcd_url: str, tmp_path: Path, last: str, how: str
) -> None:
    """Monitoring counts a replica as lost only if it has not left gracefully."""
    c = cluster(etcd_url)
    c.trainer = tmp_path / "train.py"
    c.trainer.write_text(JOINS + last)
    c.start("a").process.wait(60)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert json.loads(etcd.get(f"/ftkit/{c.env['FTKIT_JOB']}/departed/a").value)["how"] == how
