"""A standby's imports leave a busy core to the training, until the standby is needed."""

import importlib.util
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from ftkit.launcher import idle_imports
from ftkit.launcher.idle_imports import IdleImports


@pytest.fixture
def rests(monkeypatch):
    """Record the length of each rest instead of taking it."""
    found = []
    monkeypatch.setattr(idle_imports, "select", SimpleNamespace(select=lambda *call: found.append(call[-1])))
    return found


def import_slowly(modules):
    """Look for some modules, each after 2 ms of computation."""
    for _ in range(modules):
        until = time.thread_time() + 0.002
        while time.thread_time() < until:
            pass
        assert importlib.util.find_spec("no_such_module") is None


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="the kernel does not count waits")
def test_imports_on_a_busy_core_rest_for_much_longer_than_they_run(rests):
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    training = subprocess.Popen(["sh", "-c", "while :; do :; done"])
    try:
        with IdleImports(0):
            import_slowly(50)
    finally:
        os.sched_setaffinity(0, cores)
        training.kill()
        training.wait()
    assert sum(rests) > 5 * 50 * 0.002


def test_imports_on_an_idle_core_never_rest(rests, monkeypatch):
    monkeypatch.setattr(idle_imports, "_waited_s", lambda: 7.0)
    with IdleImports(0):
        import_slowly(3)
    assert not rests


def test_a_standby_that_is_needed_stops_resting_and_keeps_no_hook(monkeypatch):
    """Each of these rests would exceed the test's time limit."""
    monkeypatch.setattr(idle_imports, "_waited_s", itertools.count().__next__)
    monkeypatch.setattr(idle_imports, "REST", 1e6)
    monkeypatch.setattr(idle_imports, "LONGEST_REST_S", 1e3)
    finders = [*sys.meta_path]
    reader, writer = os.pipe()
    os.write(writer, b"{}")
    os.close(writer)
    with open(reader, "rb") as pipe:
        with IdleImports(reader):
            import_slowly(3)
        assert pipe.read() == b"{}"
    assert sys.meta_path == finders
