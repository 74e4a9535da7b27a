"""Decide whether the right process has written each log line and each file of a generated script.

The writer is the first member of a quorum. The judge takes the members from the committed steps, and never
from the flag that the script has tested.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

SETUP = "arguments.txt"
"""The file that a script writes before it trains, as others delete an old log."""
_OF_SCRIPT = rf"{SETUP}|best\.pt|\d+\.pt"
WRITTEN = re.compile(rf"{_OF_SCRIPT}|\.?(own|output)[./-].*")
"""The files of the scripts and their frameworks. Any rank of the writer may store a part of the latter."""
_OF_EACH = re.compile(r"own/.*/random_states_\d+\.pkl")
"""Accelerate lets each process store its own generators, also under torchrun."""


@dataclass(frozen=True)
class Life:
    """What one process has done."""

    replica: str
    rank: int
    start: int
    """The number of the fault after which it has started, or -1."""
    commits: list[dict]
    writes: list[dict]


def wrong_writes(
    lives: list[Life], fresh_starts: set[int], faults: list[float], *, ranks_by_name: bool = False
) -> Iterator[str]:
    """Describe each write that was another process's duty.

    All replicas have started together after the faults in `fresh_starts`. `faults` are the faults' times.
    With `ranks_by_name`, the job may wait for a restarted `trainer-0`, which then repeats rank 0's setup.
    """
    for start in sorted({life.start for life in lives}):
        writers = [
            one.replica for one in lives for x in one.writes if (one.start, x["name"]) == (start, SETUP)
        ]
        if len(writers) > (start in fresh_starts or (ranks_by_name and writers == ["trainer-0"])):
            yield f"{writers} have written {SETUP} after fault {start}"
    for life in lives:
        for write in life.writes:
            name = write["name"]
            if life.rank and re.fullmatch(rf"{_OF_SCRIPT}|line .*", name):
                yield f"rank {life.rank} of {life.replica} has written {name}"
            elif not (name == SETUP or _OF_EACH.fullmatch(name) or _may_write(life, write["time"], faults)):
                yield f"{life.replica} has written {name}, but was not the first member"


def _may_write(life: Life, time: float, faults: list[float]) -> bool:
    """Return whether the replica was first in its previous step, or has become first through a fault."""
    before = [commit for commit in life.commits if commit["time"] < time]
    after = life.commits[len(before) :]
    if before and before[-1]["members"][0] == life.replica:
        return True
    if after:
        return after[0]["members"][0] == life.replica
    # No step shows who has followed a writer that is lost at the end.
    return not before or any(fault > before[max(len(before) - 2, 0)]["time"] for fault in faults)
