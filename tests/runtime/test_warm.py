"""A process from the fork server behaves like one that was started by `exec`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runtime import warm

pytestmark = pytest.mark.slow

REPORT = """
import atexit, json, os, sys
proc = [open(f"/proc/self/{name}").read().rstrip("\\0").split("\\0") for name in ("cmdline", "environ")]
place = [os.getppid(), os.getsid(0) == os.getpid(), os.getcwd(), os.environ["WORD"], sys.path[0]]
print(json.dumps([__name__, sys.argv, input(), place, proc, sorted(os.listdir("/proc/self/fd"))]))
print("torch" in sys.modules, file=sys.stderr)
atexit.register(print, "at exit")
unflushed = open("unflushed", "w")
unflushed.write("written")
class Last:
    def __del__(self, write=os.write, dumps=json.dumps):
        write(1, dumps("destroyed").encode())
last = Last()
sys.exit(7)
"""
TRAINER = """
import os, signal, sys
print([os.getpid(), os.getppid(), int("torch" in sys.modules)])
signal.pause()
"""
KEEPERS = """
import os, subprocess, sys
for _ in range(2):
    keeper = subprocess.Popen([sys.executable, "-m", "ftkit.keeper"], stdin=subprocess.PIPE)
    has_torch = "libtorch" in open(f"/proc/{keeper.pid}/maps").read()
    keeper.stdin.close()
    print(has_torch, os.waitpid(keeper.pid, 0)[1])
"""


@pytest.mark.parametrize("words", [["report.py"], ["-m", "report"], ["-c", REPORT]], ids=["file", "-m", "-c"])
def test_a_forked_process_has_the_same_environment_as_a_fresh_process(
    tmp_path: Path, words: list[str]
) -> None:
    (tmp_path / "report.py").write_text(REPORT)

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, *words, "argument"],
            input="line\n",
            cwd=tmp_path,
            env={**os.environ, "WORD": "word"},
            capture_output=True,
            text=True,
            start_new_session=True,
        )

    cold = run()
    (tmp_path / "unflushed").unlink()
    with warm.forking():
        forked = run()
    assert (tmp_path / "unflushed").read_text() == "written"
    assert cold.stdout.endswith('"destroyed"')
    assert (forked.returncode, forked.stdout) == (7, cold.stdout)
    assert (cold.stderr, forked.stderr) == ("False\n", "True\n")


@pytest.mark.usefixtures("fork_server")
def test_the_trainers_of_a_forked_launcher_are_forked_and_are_its_children(
    tmp_path: Path, etcd_url: str
) -> None:
    (tmp_path / "train.py").write_text(TRAINER)
    words = ["launch", "--groups", "1", "--max-restarts", "0", "--etcd", etcd_url, "--", "train.py"]
    command = [sys.executable, "-m", "ftkit.cli.main", *words]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as launcher:
        line = next(line for line in launcher.stdout if line.endswith("]\n"))
        pid, parent, has_torch = json.loads(line[line.rindex("[") :])
        os.kill(pid, signal.SIGKILL)
    assert (parent, has_torch) == (launcher.pid, 1)
    assert launcher.returncode == 128 + signal.SIGKILL


def test_only_the_first_keeper_of_a_trainer_is_forked_and_both_are_its_children(tmp_path: Path) -> None:
    out = tmp_path / "out"
    assert warm.start(["-c", KEEPERS], dict(os.environ), out, out, ()).wait(60) == 0, out.read_text()
    assert out.read_text().splitlines() == ["True 0", "False 0"]


@pytest.mark.slow
def test_a_preloaded_lightning_has_the_rank_of_its_own_process(tmp_path):
    code = "import lightning; raise SystemExit(lightning.pytorch.utilities.rank_zero_only.rank)"
    out = tmp_path / "out"
    child = warm.start(["-c", code], os.environ | {"RANK": "7"}, out, out, (*warm.FRAMEWORKS, "json"))
    assert child.wait(100) == 7, out.read_text()
