"""Import modules ahead of a script, and notice later whether a new process would import other code."""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import inspect
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from ftkit.launcher.idle_imports import IdleImports


def script_folder() -> str:
    """Return the entry of the import path that Python would give the script or `-m module` in `sys.argv`."""
    return str(Path.cwd() if sys.argv[0] == "-m" else Path(sys.argv[0]).resolve().parent)


class Imported:
    """The modules that a standby has imported, and the files that they came from."""

    def __init__(self) -> None:
        self._folder = sys.path[0] = script_folder()
        self._stamps: dict[str, object] = {}
        """The stamp of each file, or None if it is known to be outdated or may have been read too early."""

    def add(self, modules: Sequence[str]) -> None:
        """Import the modules. They leave a busy core to the training until standard input has an order."""
        self._follow_script()
        began = time.time()
        places = {entry: os.path.realpath(entry) for entry in sys.path}
        gc.disable()  # Otherwise the collector repeatedly scans the objects that the imports create.
        for name in modules:
            with IdleImports(until_readable=0):
                importlib.import_module(name)
            if sys.modules["torch"].cuda.is_initialized():
                sys.exit(
                    f"importing {name} initializes CUDA, but a standby process must not use the GPU of the "
                    "running rank; remove that module from --standby"
                )
        gc.freeze()
        gc.enable()
        # Asking a lazy module for an attribute could start further imports.
        files = [inspect.getattr_static(module, "__file__", None) for module in [*sys.modules.values()]]
        resolve = functools.cache(os.path.realpath)
        has_moved = any(resolve(entry) != place for entry, place in places.items())
        for file in {file for file in files if isinstance(file, str)} - self._stamps.keys():
            stamp = _stamp(file, resolve)
            self._stamps[file] = None if has_moved or began <= stamp[0] <= time.time() else stamp

    def outdated(self) -> str:
        """Return an imported file that a new process would not import as it was, or ""."""
        self._follow_script()
        resolve = functools.cache(os.path.realpath)
        return next((file for file, stamp in self._stamps.items() if _stamp(file, resolve) != stamp), "")

    def _follow_script(self) -> None:
        """Let further imports come from the folder in which the script is now."""
        folder = script_folder()
        if folder != self._folder:  # The modules from the old folder belong to another release.
            self._stamps |= {file: None for file in self._stamps if Path(file).is_relative_to(self._folder)}
        sys.path[:] = [folder if entry == self._folder else entry for entry in sys.path]
        self._folder = folder
        importlib.invalidate_caches()


def _stamp(file: str, resolve: Callable[[str], str]) -> tuple[float, int, int, str]:
    """Return a file's age, size, inode and real folder. A new release's file may have the same age."""
    with contextlib.suppress(OSError):
        found = os.stat(file)
        return found.st_mtime, found.st_size, found.st_ino, resolve(os.path.dirname(file))
    return 0.0, 0, 0, ""
