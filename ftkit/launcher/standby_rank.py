"""Import torch and other slow modules, wait until the launcher needs this rank, and then run the script.

The launcher runs `main` with the arguments `MODULES SCRIPT...`. `MODULES` is a comma-separated list of
additional modules to import.

To start the script, the launcher writes a JSON object to this process's standard input. The object holds the
environment variables that have changed since this process was started.
"""

from __future__ import annotations

import builtins
import importlib
import inspect
import json
import os
import runpy
import sys
import time
import types
from pathlib import Path

from ftkit.keeper.spawn import spawn_ahead
from ftkit.launcher.idle_imports import IdleImports

PRELOADED = ("torch", "torch._dynamo", "ftkit.manager", "ftkit.algorithms.ddp", "ftkit.algorithms.optimizer")
"""The modules that are always imported before the process waits for the launcher.

The list includes `torch._dynamo`, because torch would otherwise import it when the script creates its first
optimizer.
"""


def main() -> None:
    """Run the script as `python SCRIPT...` would, once the launcher says so."""
    modules, *sys.argv = sys.argv[1:]
    use_script_path()
    began = time.time()
    for name in (*PRELOADED, *filter(None, modules.split(","))):
        with IdleImports(until_readable=sys.stdin.fileno()):
            importlib.import_module(name)
        if sys.modules["torch"].cuda.is_initialized():
            sys.exit(
                f"importing {name} initializes CUDA, but a standby process must not use the GPU of the "
                "running rank; remove that module from --standby"
            )
    # Asking a lazy module for an attribute could start further imports.
    files = [inspect.getattr_static(module, "__file__", None) for module in [*sys.modules.values()]]
    imported = {file: _changed_at(file) for file in files if isinstance(file, str)}
    unsure = {file for file, changed_at in imported.items() if began <= changed_at <= time.time()}
    if os.environ.get("RANK", "0") == "0":
        spawn_ahead()
    variables = sys.stdin.read()
    if not variables:  # The launcher has exited.
        return
    os.environ.update(json.loads(variables))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), sys.stdin.fileno())
    # A rank that starts without a standby, as on a spare host, would import the new code.
    if changed := [file for file in imported if file in unsure or _changed_at(file) != imported[file]]:
        print(
            f"ftkit: {changed[0]} has changed since the standby imported it, so this rank starts anew",
            flush=True,
        )
        os.execv(sys.executable, [sys.executable, *sys.argv])
    run_script()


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
