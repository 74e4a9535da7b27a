"""ftkit detects at exit how a script has ended, however it was started."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import atexit, sys
from ftkit.runtime.exit_code import has_run_to_its_end, running_script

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
