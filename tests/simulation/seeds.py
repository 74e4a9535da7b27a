"""Derive seeds from the commit's hash, so that each commit simulates schedules that no other has tried."""

import random
import subprocess
from pathlib import Path

SPAN = 10**9
"""`draw_any` gives each family of schedules this many seeds."""
COUNTS = (100, 25)
"""How many seeds to take from the general schedules, and from those in which a joiner catches up."""


def commit():
    """Return the hash of the checked-out commit, or "" in a source distribution."""
    root = Path(__file__).parents[2]
    if not (root / ".git").exists():
        return ""
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True).strip()


def fresh_seeds():
    """Return one range of seeds for each family of schedules."""
    first = random.Random(commit()).randrange(SPAN - max(COUNTS))
    return [range(n * SPAN + first, n * SPAN + first + count) for n, count in enumerate(COUNTS)]
