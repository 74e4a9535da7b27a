"""The modules that a standby imports before its fork leave nothing that two processes must not share."""

import json
import os
import socket
import subprocess
import sys

import pytest
import torch  # noqa: F401  # A standby has always imported it.

from ftkit.launcher.imported import Imported

FORK = """
import ctypes, gc, importlib, json, os, random, sys, tempfile
from pathlib import Path

def resources():
    files = {os.path.realpath(path) for path in Path("/proc/self/fd").iterdir() if path.exists()}
    return {"threads": len(os.listdir("/proc/self/task")), "files": files}

def draw(one):
    return torch.rand(2, generator=one).tolist() if type(one) is torch.Generator else one.random()

def generators():
    kinds = random.Random, numpy.random.Generator, numpy.random.RandomState, torch.Generator
    found = {id(one): one for owner in gc.get_objects() for one in gc.get_referents(owner)
             if issubclass(type(one), kinds)}
    return [*found.values()]

ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # As a launcher does, this process adopts the successor.
if os.fork():
    os.wait(), os.wait()
    sys.exit()
before = resources()
from ftkit.launcher.forking import FORKABLE, fork_successor
for name in [*FORKABLE, *sys.argv[1:]]:
    importlib.import_module(name)
import numpy, torch
known = generators()
is_successor = fork_successor([os.dup(number) for number in range(3)])
after = resources()
# tempfile replaces its generator in a new process, and sympy draws from this one only during its import.
unused = getattr(tempfile._name_sequence, "_rng", None), sys.modules["sympy"].Dummy._prng
found = {
    "threads": after["threads"] - before["threads"],
    "files": sorted(after["files"] - before["files"] - {"/dev/null", "/dev/urandom"}),
    "draws": [tempfile.mktemp(), *(draw(one) for one in known if one not in unused)],
}
Path(f"{is_successor}.json").write_text(json.dumps(found))
"""


def shared_after_fork(folder, *modules):
    """Return the kinds of things that the imports have left, and that a fork loses or shares."""
    (folder / "tmp").mkdir()
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, theirs:
        env = os.environ | {"TMPDIR": str(folder / "tmp")}
        subprocess.run([sys.executable, "-c", FORK, *modules], cwd=folder, env=env, stdin=theirs, check=True)
    standby, successor = (json.loads((folder / f"{one}.json").read_text()) for one in (False, True))
    assert len(standby["draws"]) > 3, "Python, NumPy and torch each have a generator"
    found = {
        "threads": standby["threads"],
        "files": standby["files"],
        "generators": [drawn for drawn in standby["draws"] if drawn in successor["draws"]],
    }
    return [kind for kind, left in found.items() if left]


@pytest.mark.slow
def test_the_fixed_list_leaves_no_thread_no_open_file_and_no_generator_with_the_same_numbers(tmp_path):
    assert shared_after_fork(tmp_path) == []


@pytest.mark.slow
def test_that_check_finds_each_of_them_in_another_module(tmp_path):
    (tmp_path / "unsafe.py").write_text(
        "import numpy, threading, time\n"
        "threading.Thread(target=time.sleep, args=[999], daemon=True).start()\n"
        "class Jitter:\n"
        "    data, generator = open(__file__), numpy.random.default_rng()\n"
    )
    assert shared_after_fork(tmp_path, "unsafe") == ["threads", "files", "generators"]


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """An import path with the link `current`, whose two releases have one file with several names."""
    for release in "12":
        (tmp_path / release).mkdir()
    (tmp_path / "current").symlink_to("1")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "train.py")])
    monkeypatch.setattr(sys, "path", ["", str(tmp_path / "current"), *sys.path])
    monkeypatch.setattr("gc.freeze", lambda: None)
    yield Imported()
    del sys.modules["deployed"]


SWITCH = "import os; os.symlink('2', 'next'); os.rename('next', 'current')"


@pytest.mark.parametrize("when", ["never", "during the import", "afterwards"])
def test_a_switched_link_on_the_import_path_is_noticed_although_the_file_is_the_same(
    imported, tmp_path, monkeypatch, when
):
    """A module may remember its real folder, which the deployment then deletes."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "1" / "deployed.py").write_text(SWITCH if when == "during the import" else "")
    os.utime(tmp_path / "1" / "deployed.py", (1, 1))
    os.link(tmp_path / "1" / "deployed.py", tmp_path / "2" / "deployed.py")
    imported.add(["deployed"])
    if when == "afterwards":
        exec(SWITCH)
    assert bool(imported.outdated()) == (when != "never")
