"""Import torch and other slow modules, wait until the launcher needs this rank, and then run the script.

The launcher runs `main` with the arguments `SCRIPT...`. It sends two JSON messages through the socket that is
this process's standard input. The first names the user's modules, and carries the descriptors that become the
streams of the next standby. The second is the order to start the script. Both hold the environment variables
that change from one start to the next.

This process forks the next standby before it imports any module of the user.
"""

from __future__ import annotations

import builtins
import json
import os
import runpy
import select
import socket
import sys
import types
from collections.abc import Sequence
from pathlib import Path

from ftkit.keeper.spawn import forget_ahead, spawn_ahead
from ftkit.launcher.forking import FORKABLE, fork_successor
from ftkit.launcher.imported import Imported
from ftkit.process.exit_code import report_exception_at_exit
from ftkit.process.loader_workers import shield_workers

RESTART_S = 2.0
"""For how many seconds a forked standby leaves the cores to the restarted rank."""
MESSAGE_BYTES = 1 << 16


def main() -> None:
    """Run the script as `python SCRIPT...` would, once the launcher says so."""
    del sys.argv[0]
    imported = Imported()
    modules, streams = _receive()
    _preload(imported, FORKABLE)
    while _stand_by(imported, modules, streams):
        forget_ahead()
        # A forked child has lost what `import ftkit` does under a launcher.
        shield_workers()
        report_exception_at_exit()
        modules, streams = _receive()
        _is_needed(RESTART_S)
    run_script()


def _stand_by(imported: Imported, modules: Sequence[str], streams: Sequence[int]) -> bool:
    """Wait for the launcher's order, and return False. The forked successor returns True instead.

    Without modules of the user, the fork can wait for the order, which saves a process. An outdated standby
    forks no successor, and the launcher finds its streams closed once it has started anew.
    """
    if modules:
        if not imported.outdated() and fork_successor(streams):
            return True
        _preload(imported, modules)
    if os.environ.get("RANK", "0") == "0":
        spawn_ahead()
    _receive()
    # A rank that starts without a standby, as on a spare host, would import the new code.
    if file := imported.outdated():
        print(f"ftkit: {file} has changed since the standby imported it, so this rank starts anew")
        _start_anew()
    return not modules and fork_successor(streams)


def _preload(imported: Imported, modules: Sequence[str]) -> None:
    try:
        imported.add(modules)
    except (Exception, SystemExit):
        if not _is_needed():
            raise
        _receive()
        _start_anew()  # The rank must start. The next standby reports the error.


def _is_needed(wait_s: float = 0.0) -> bool:
    return bool(select.select([0], [], [], wait_s)[0])


def _receive() -> tuple[list[str], list[int]]:
    """Wait for the launcher's next message, set its variables, and return its modules and descriptors."""
    with socket.socket(fileno=os.dup(0)) as orders:
        message, streams, *_ = socket.recv_fds(orders, MESSAGE_BYTES, 3)
    if not message:  # The launcher has exited.
        sys.exit()
    for descriptor in streams:
        os.set_inheritable(descriptor, False)
    if not streams:  # This is the order, and the script must not read from the socket.
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), 0)
    variables, modules = json.loads(message)
    os.environ.update(variables)
    return modules, streams


def _start_anew() -> None:
    if sys.argv[0] != "-m":
        os.stat(sys.argv[0])  # See `start_rank`.
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, *sys.argv])


def run_script() -> None:
    """Run the script or `-m module` in `sys.argv` as the main program."""
    program = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(program)["__builtins__"] = builtins
    if sys.argv[0] == "-m":
        # `python -m` calls this function. Unlike `run_module`, it leaves the module in place until the exit.
        runpy._run_module_as_main(sys.argv.pop(1))  # type: ignore[attr-defined]
    else:
        program.__file__ = str(Path(sys.argv[0]).absolute())
        code = compile(Path(program.__file__).read_bytes(), program.__file__, "exec", dont_inherit=True)
        exec(code, vars(program))
