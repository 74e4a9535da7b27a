"""Make `import torchft` give ftkit in other processes. The launchers need this without importing torch."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

DIRECTORY = str(Path(__file__).parents[1] / "torchft" / "path")
"""The directory that holds ftkit's stand-in for the package torchft."""


def with_torchft(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make a process find that stand-in before an installed torchft."""
    others = [path for path in environ.get("PYTHONPATH", "").split(os.pathsep) if path not in ("", DIRECTORY)]
    return {"PYTHONPATH": os.pathsep.join([DIRECTORY, *others])}
