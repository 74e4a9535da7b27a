"""CPython's own tests of processes give the same results with an open manager as in a plain torch script.

They come from the interpreter or from Debian's `libpython3.N-testsuite`. CPYTHON_TESTS names another folder.
"""

import json
import os
import subprocess
import sys
import sysconfig
from collections import Counter
from pathlib import Path

import pytest

from tests.preemption.isolation import isolated

MODULES = ["subprocess", "concurrent_futures"]
MODULES += [f"multiprocessing_{part}" for part in ("fork", "forkserver", "spawn", "main_handling")]
FOLDERS = [
    *filter(None, [os.environ.get("CPYTHON_TESTS")]),
    f"{sysconfig.get_path('stdlib')}/test",
    f"/usr/lib/python{sysconfig.get_python_version()}/test",
]


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("module", [f"test_{name}" for name in MODULES])
def test_an_open_manager_changes_no_result(tmp_path, module):
    folders = [one for one in FOLDERS if Path(one, module).is_dir() or Path(one, f"{module}.py").exists()]
    if not folders:
        pytest.skip(f"needs CPython's {module}")
    (tmp_path / "test").symlink_to(folders[0])
    env, found = os.environ | {"PYTHONPATH": str(tmp_path)}, {}
    for system in ("ftkit", "torch"):
        command = isolated(sys.executable, Path(__file__).with_name("cpython_runner.py"), module, system)
        with (tmp_path / f"{system}.log").open("w") as log:
            subprocess.run(command, cwd=tmp_path, env=env, stdout=log, stderr=log, check=True)
        found[system] = json.loads((tmp_path / f"{system}.json").read_text())
    counts = Counter(found["torch"].values())
    print(module, dict(counts))
    assert counts["passed"] > 0.7 * counts.total()
    assert found["ftkit"] == found["torch"]
