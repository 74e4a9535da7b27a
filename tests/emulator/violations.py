"""Read the violations of the rules that the processes of an emulated run have recorded (see rules.cpp)."""

from __future__ import annotations

import re
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path


def order_violations(launches: list[str]) -> list[str]:
    """Describe a cycle in the launch orders of all devices, which proves that no global order exists.

    Each line holds a process ID, an operation, and the operations that the process launched before it.
    """
    earlier: dict[str, dict[str, str]] = defaultdict(dict)
    for process, operation, *others in map(str.split, launches):
        earlier[operation].update(dict.fromkeys(others, process))
    try:
        TopologicalSorter(earlier).prepare()
    except CycleError as error:
        steps = [f"  process {earlier[b][a]} launched {a} before {b}" for a, b in pairwise(error.args[1])]
        return ["\n".join(["The rule 'order' was broken: the devices launched in different orders.", *steps])]
    return []


class Violations:
    """A reader of the logs in the folder that EMULATED_NETWORK names."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._offsets = {"violations": 0, "launches": 0}

    def new(self) -> list[str]:
        """Return one text for each violation that was recorded since the previous call."""
        texts = re.split(r"(?=The rule ')", self._read("violations"))[1:]
        return [*map(str.strip, texts), *order_violations(self._read("launches").splitlines())]

    def _read(self, name: str) -> str:
        if not (self._folder / name).exists():
            return ""
        with (self._folder / name).open("rb") as file:
            file.seek(self._offsets[name])
            data = file.read()
        whole_lines = data[: data.rfind(b"\n") + 1]
        self._offsets[name] += len(whole_lines)
        return whole_lines.decode(errors="replace")
