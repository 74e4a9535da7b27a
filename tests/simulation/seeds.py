"""Derive seeds from the commit's hash, so that each commit simulates schedules that no other has tried."""

import random
import subprocess
from pathlib import Path

SPAN = 10**9
COUNT = 125


def commit():
    """Return the hash of the checked-out commit, or "" in a source distribution."""
    root = Path(__file__).parents[2]
    if not (root / ".git").exists():
        return ""
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True).strip()


def fresh_seeds():
    """Return a range of seeds for `draw_any`."""
    first = random.Random(commit()).randrange(SPAN - COUNT)
    return range(first, first + COUNT)
