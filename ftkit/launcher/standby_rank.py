"""Import torch and other slow modules, wait until the launcher needs this rank, and then run the script.

The launcher runs `main` with the arguments `MODULES SCRIPT...`. `MODULES` is a comma-separated list of
additional modules to import.

To start the script, the launcher sends a JSON object through the socket that is this process's standard
input. The object holds the environment variables that have changed since this process was started. If the
message also carries descriptors, this process first forks the next standby, whose streams they become.
"""

from __future__ import annotations

import builtins
import gc
import importlib
import inspect
import json
import os
import runpy
import select
import socket
import sys
import time
import types
from collections.abc import Sequence
from pathlib import Path

from ftkit.keeper.spawn import forget_ahead, spawn_ahead
from ftkit.launcher.forking import ForkCheck, fork_successor
from ftkit.launcher.idle_imports import IdleImports
from ftkit.runtime.exit_code import report_exception_at_exit
from ftkit.runtime.loader_workers import shield_workers

PRELOADED = (
    *("torch", "numpy.random", "torch._dynamo"),
    *("ftkit.manager", "ftkit.algorithms.ddp", "ftkit.algorithms.optimizer"),
)
"""The modules that are always imported before the process waits for the launcher.

The list includes `torch._dynamo`, because torch would otherwise import it when the script creates its first
optimizer.
"""
RESTART_S = 2.0
"""For how many seconds a forked standby leaves the cores to the restarted rank."""
MESSAGE_BYTES = 1 << 16


def main() -> None:
    """Run the script as `python SCRIPT...` would, once the launcher says so."""
    modules, *sys.argv = sys.argv[1:]
    use_script_path()
    began = time.time()
    objection = _preload(modules.split(",") if modules else [])
    # Asking a lazy module for an attribute could start further imports.
    files = [inspect.getattr_static(module, "__file__", None) for module in [*sys.modules.values()]]
    imported = {file: _changed_at(file) for file in files if isinstance(file, str)}
    unsure = {file for file, changed_at in imported.items() if began <= changed_at <= time.time()}
    while True:
        if os.environ.get("RANK", "0") == "0":
            spawn_ahead()
        streams = _take_order()
        # A rank that starts without a standby, as on a spare host, would import the new code.
        if changed := [file for file in imported if file in unsure or _changed_at(file) != imported[file]]:
            print(f"ftkit: {changed[0]} has changed since the standby imported it, so this rank starts anew")
            _start_anew()
        if streams and objection:
            os.write(streams[0], objection.encode())
        is_successor = bool(streams) and not objection and fork_successor(streams)
        for descriptor in streams:
            os.close(descriptor)
        if not is_successor:
            break
        forget_ahead()
        # A forked child has lost what `import ftkit` does under a launcher.
        shield_workers()
        report_exception_at_exit()
        _is_needed(RESTART_S)
    run_script()


def _preload(modules: list[str]) -> str:
    """Import the slow modules, and return why this process must not be forked, or ""."""
    check = ForkCheck()
    gc.disable()  # Otherwise the collector repeatedly scans the objects that the imports create.
    try:
        _import(PRELOADED)
        check.note_generators()
        _import(modules)
    except (Exception, SystemExit):
        if not _is_needed():
            raise
        _take_order()
        _start_anew()  # The rank must start. The next standby reports the error.
    gc.freeze()
    gc.enable()
    return check.objection()


def _import(modules: Sequence[str]) -> None:
    for name in modules:
        with IdleImports(until_readable=0):
            importlib.import_module(name)
        if sys.modules["torch"].cuda.is_initialized():
            sys.exit(
                f"importing {name} initializes CUDA, but a standby process must not use the GPU of the "
                "running rank; remove that module from --standby"
            )


def _is_needed(wait_s: float = 0.0) -> bool:
    return bool(select.select([0], [], [], wait_s)[0])


def _take_order() -> list[int]:
    """Wait for the launcher's order, set its variables, and return the streams for a successor."""
    with socket.socket(fileno=os.dup(0)) as orders:
        variables, streams, *_ = socket.recv_fds(orders, MESSAGE_BYTES, 3)
    if not variables:  # The launcher has exited.
        sys.exit()
    for descriptor in streams:
        os.set_inheritable(descriptor, False)
    os.environ.update(json.loads(variables))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    return streams


def _start_anew() -> None:
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, *sys.argv])


def _changed_at(file: str) -> float:
    try:
        return Path(file).stat().st_mtime
    except OSError:
        return 0.0


def use_script_path() -> None:
    """Set the import path that Python would give the script or `-m module` in `sys.argv`."""
    sys.path[0] = str(Path.cwd() if sys.argv[0] == "-m" else Path(sys.argv[0]).resolve().parent)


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
