"""Define the results of a check, and word the values in them."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ftkit.portcheck.noise import error
from ftkit.portcheck.records import (
    Update,
    Value,
)


class Gravity(enum.IntEnum):
    """What a finding means for its run, from the gravest. The last two leave the run ok."""

    FAILED = enum.auto()
    INCONCLUSIVE = enum.auto()
    NOT_COMPARED = enum.auto()
    COMPARED = enum.auto()


class Finding(NamedTuple):
    """One result of a run, and for a failure the fix if one is known."""

    verdict: Gravity
    text: str
    fix: str = ""


def failure(update: Update, text: str, fix: str = "") -> Finding:
    """Return a failure that has shown in an update."""
    return Finding(Gravity.FAILED, f"step {update.step}: {text}", fix)


def until_failure(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings up to the first failure, for a check whose later ones would only repeat it."""
    for finding in findings:
        yield finding
        if finding.verdict is Gravity.FAILED:
            return


def difference(name: str, usual: Value, value: Value) -> str:
    """Say how a value differs from the usual one."""
    if isinstance(value, str):
        return f"{name} is {value} instead of {usual}"
    found = error(usual, value)
    return f"{name} differs by {percent(found)}" if 0 < found < math.inf else f"{name} differs"


def percent(fraction: float) -> str:
    """Return a fraction as a percentage with two digits."""
    return f"{float(f'{100 * fraction:.2g}'):g} %"


def listed(names: set[str]) -> str:
    """Return the first few names, and the number of the others."""
    return ", ".join(sorted(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
