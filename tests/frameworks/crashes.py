"""Simulate the death of a process in the middle of a save."""

from __future__ import annotations

import os
import shutil
from itertools import count
from pathlib import Path

import torch


class Crash(BaseException):
    """Stands for the death of the process: every later file operation fails too."""


def crash_at(patch, number):
    """Crash before the `number`-th file operation, or halfway through it if it is a copy."""
    calls = count()

    def counted(function):
        def call(*args, **kwargs):
            if (made := next(calls)) < number:
                return function(*args, **kwargs)
            if made == number and function.__name__ == "copyfile":
                Path(args[1]).write_bytes(b"")
            raise Crash

        return call

    for name in ("mkdir", "rename", "replace", "unlink", "rmdir", "utime", "fsync"):
        patch.setattr(os, name, counted(getattr(os, name)))
        if hasattr(Path, "_accessor"):  # In Python 3.10, pathlib keeps the original functions there.
            patch.setattr(Path._accessor, name, getattr(os, name), raising=False)
    patch.setattr(shutil, "copyfile", counted(shutil.copyfile))
    patch.setattr(torch, "save", counted(torch.save))
