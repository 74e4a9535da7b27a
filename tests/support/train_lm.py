"""The flags, the environment and the output of examples/train_lm.py."""

from __future__ import annotations

import os
import re

from tests.cli.conftest import Running

SMALL = ("--width", 32, "--layers", 1, "--context", 32, "--batch-size", 4, "--eval-every", 0, "--hash")


def clean_environment(**more: str) -> dict[str, str]:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    return {**kept, "OMP_NUM_THREADS": "1", **more}


def hashes(running: Running) -> list[tuple[str, str]]:
    """Return the (version, sha256) that each rank printed at the end."""
    return re.findall(r"version (\d+-\d+) sha256 ([0-9a-f]{64})", "\n".join(running.out))
