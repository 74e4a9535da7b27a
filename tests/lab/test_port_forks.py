"""A process that the port check has forked sees what a new process would, but imports no library again."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from ftkit.launcher.guardian import kill, processes
from ftkit.portcheck import stand_in
from ftkit.portcheck.records import PLAN, RunKind, RunPlan
from tests.conftest import wait_until

LIBRARY = """
import os, threading
from torch import save as store
with open(os.environ["IMPORTS"], "a") as file:
    print(__name__, file=file)
RANK, MODE = os.environ["RANK"], os.environ.get("MODE")
if "THREAD" in os.environ:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
"""
OWN = """
import os
import library
REPLICA = os.environ["FTKIT_REPLICA_INDEX"]
os.environ["MODE"] = "set"
"""
SCRIPT = """
import json, os, sys, threading, time
import numpy, torch
import own
import late
import library
seen = {"rank": library.RANK, "mode": late.MODE, "replica": own.REPLICA, "hash": hash("a")}
seen |= {"pid": os.getpid(), "is_watched": library.store is torch.save, "arguments": sys.argv[1:]}
seen["draws"] = torch.rand(()).item(), numpy.random.rand()
print(json.dumps(seen), flush=True)
eval(os.environ["FTKIT_END"])
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a rank, and returns its stand-in and what the script has seen."""
    packages, folder = tmp_path / "lib/python3/site-packages", tmp_path / "check/run"
    for path in (packages, folder):
        path.mkdir(parents=True)
    for name in ("library", "late"):
        (packages / f"{name}.py").write_text(LIBRARY)
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "train.py").write_text(SCRIPT)
    (folder / PLAN).write_bytes(msgspec.json.encode(RunPlan(kind=RunKind.ABSENCE, limit=9)))

    def run(replica, end="0", **variables):
        env = {"PYTHONPATH": str(packages), "IMPORTS": str(tmp_path / "imports"), "RANK": "0"} | variables
        env |= {"FTKIT_REPLICA_INDEX": str(replica), "FTKIT_END": end}
        words = [stand_in.__file__, os.getpid(), 0, folder, "train.py", "--flag"]
        command = [sys.executable, *map(str, words)]
        process = subprocess.Popen(command, env=os.environ | env, cwd=tmp_path, stdout=subprocess.PIPE)
        with process.stdout:
            return process, json.loads(process.stdout.readline())

    yield run
    for pid in processes("cmdline", f"--serve={folder.parent}\0"):
        kill(pid)


@pytest.mark.slow
def test_ranks_share_the_first_imports_but_no_seed_and_no_module_of_the_script(start, tmp_path):
    ends = {"0": 0, "sys.exit(3)": 3, "os.kill(os.getpid(), 9)": 128 + signal.SIGKILL}
    ranks = [start(2 * number, end) for number, end in enumerate(ends)]
    assert [process.wait() for process, _ in ranks] == [*ends.values()]
    assert (tmp_path / "imports").read_text().split() == ["library", "late", "late", "late"]
    for number, (_, seen) in enumerate(ranks):
        assert (seen["replica"], seen["mode"], seen["arguments"]) == (str(2 * number), "set", ["--flag"])
        assert seen["is_watched"]
    assert len({draw for _, seen in ranks for draw in seen["draws"]}) == 6

    process, seen = start(0, "time.sleep(600)")
    process.kill()
    process.wait()
    wait_until(lambda: not Path("/proc", str(seen["pid"])).exists())


@pytest.mark.extended
def test_neighbours_have_other_hashes_and_a_library_reads_its_own_rank(start):
    """One seed of the hashes would hide a script that numbers its classes in the order of a set."""
    ranks = [start(0), start(1), start(0, RANK="1")]
    assert [(process.wait(), seen["rank"]) for process, seen in ranks] == [(0, "0"), (0, "0"), (0, "1")]
    assert ranks[0][1]["hash"] != ranks[1][1]["hash"]


@pytest.mark.extended
def test_a_rank_starts_on_its_own_if_a_library_starts_a_thread(start):
    process, seen = start(0, THREAD="1")
    assert (process.wait(), seen["pid"], seen["is_watched"]) == (0, process.pid, True)
