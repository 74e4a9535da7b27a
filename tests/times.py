"""The stored times of the tests, from which `make quick` and CI choose what to run.

`times.tsv` has a row for each test function that takes noticeable time, with the sums over its cases. A
function without a row counts as free, so a new test runs until it is measured. The first test that needs a
shared fixture or a fork server is charged for its start. After `scripts/check` on an idle machine, this
command rewrites the file:

    python -m tests.times build/results/check.jsonl
"""

from __future__ import annotations

import sys
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tests import results

FILE = Path(__file__).with_suffix(".tsv")
NOTICEABLE_S = 0.25


class Times(NamedTuple):
    wall_s: float = 0.0
    cpu_s: float = 0.0
    cases: int = 1

    @property
    def cost_s(self) -> float:
        """The time that the function adds to a run with three workers on two cores."""
        return max(self.wall_s / 3, self.cpu_s / 2)


def function_of(test: str) -> str:
    return test.partition("[")[0]


@cache
def _stored() -> dict[str, Times]:
    rows = (line.split("\t") for line in FILE.read_text().splitlines()[1:])
    return {name: Times(float(wall_s), float(cpu_s), int(cases)) for wall_s, cpu_s, cases, name in rows}


def of(test: str) -> Times:
    """Return the times of the function to which a test's id belongs."""
    return _stored().get(function_of(test), Times())


def table(records: list[dict]) -> str:
    """Return the contents of the file, from the latest run in which each test has passed."""
    latest = {record["test"]: record for record in records if record["outcome"] == "passed"}
    functions = defaultdict(list)
    for test, record in latest.items():
        functions[function_of(test)].append(record)
    lines = ["wall_s\tcpu_s\tcases\tfunction\n"]
    for name, cases in sorted(functions.items()):
        wall_s = sum(case["wall_s"] for case in cases)
        cpu_s = sum(case["cpu_s"] for case in cases)
        if Times(wall_s, cpu_s).cost_s >= NOTICEABLE_S:
            lines.append(f"{wall_s:.1f}\t{cpu_s:.1f}\t{len(cases)}\t{name}\n")
    return "".join(lines)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not (found := results.read(Path(sys.argv[1]))):
        sys.exit(f"Name a file that holds the results of a run.\n\n{__doc__}")
    FILE.write_text(table(found))
