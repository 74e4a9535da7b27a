"""A keeper process that was created ahead of time is used only if it is as good as a new one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from ftkit.keeper.spawn import spawn, spawn_ahead
from ftkit.lab.processes import children_of, variables_of
from ftkit.launcher.processes import with_early_keeper
from tests.conftest import wait_until


def start_ahead() -> int:
    before = set(children_of(os.getpid()))
    spawn_ahead()
    (pid,) = set(children_of(os.getpid())) - before
    return pid


def test_the_waiting_keeper_is_used_and_exits_quietly_without_a_request(capfd, monkeypatch):
    """A script may exit before it creates a manager."""
    waiting = start_ahead()
    monkeypatch.setenv("MASTER_PORT", "1")
    with spawn() as keeper:
        assert keeper.pid == waiting
        assert keeper.communicate()[0] == b""
    assert (keeper.returncode, capfd.readouterr().err) == (0, "")


def test_a_keeper_receives_the_variables_that_the_script_has_set(monkeypatch):
    waiting = start_ahead()
    monkeypatch.setenv("no_proxy", "etcd.example")
    with spawn() as keeper:
        wait_until(lambda: variables_of(keeper.pid).get("no_proxy") == "etcd.example", what="the variable")
        assert waiting not in children_of(os.getpid())
        keeper.kill()


def test_a_waiting_keeper_that_has_died_is_replaced():
    waiting = start_ahead()
    os.kill(waiting, signal.SIGKILL)
    os.waitid(os.P_PID, waiting, os.WEXITED | os.WNOWAIT)
    with spawn() as keeper:
        assert keeper.pid != waiting
        keeper.kill()


def test_importing_ftkit_starts_the_keeper_only_in_the_first_rank_of_a_launcher():
    """The keeper's imports then overlap with the script's. A data loader's worker must not start another."""
    code = (
        "import os; from ftkit.lab.processes import children_of; from ftkit.config import KEEPER_AHEAD;"
        "print(len(children_of(os.getpid())), KEEPER_AHEAD in os.environ)"
    )
    for rank, expected in (("0", "1 False\n"), ("1", "0 False\n")):
        env = with_early_keeper({**os.environ, "RANK": rank})
        assert subprocess.check_output([sys.executable, "-c", code], env=env, text=True) == expected
