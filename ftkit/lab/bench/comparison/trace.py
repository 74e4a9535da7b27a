"""Read a trace of spot machines, scale it to four replicas, and add a burst and a total loss.

A trace is a CSV file without a header. Each line has the time in milliseconds, `add` or `remove`, and the
name of a node. The authors of Bamboo (NSDI 2023) have published such traces; see `SOURCE`.
"""

from __future__ import annotations

import csv
import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ftkit.errors import ConfigError

SOURCE = "https://github.com/uclasystem/bamboo, folder `traces`"
REPLICAS = 4
EVERY_SLOT = frozenset(range(REPLICAS))
OUTAGE_S = 120.0
"""For how long the nodes of an added fault stay away."""
ADDED = (frozenset({0, 1}), EVERY_SLOT)
"""The added faults, which are a burst and a total loss. Each has the slots that it takes."""
NOTICE_S = 120.0
"""The seconds from a notice until the node is gone, as on AWS."""
REPLAYED_NOTICE_S = 4.0
"""The part of a notice that a replay does not skip."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Period:
    """A time in which the nodes do not change. It begins when the nodes in `lost` are taken away."""

    seconds: float
    slots: frozenset[int]
    """The slots that have a node. A slot in `lost` may have a new one at once."""
    lost: frozenset[int] = frozenset()
    has_notice: bool = False
    """Whether the lost nodes had a notice at the end of the previous period."""


def read(path: Path) -> list[Period]:
    """Return the periods to replay. They begin when all slots first have a node."""
    changes = list(_changes(path))
    most = max((slot + 1 for _, slot, _ in changes), default=0)
    if most < REPLICAS:
        raise ConfigError(f"{path} never has {REPLICAS} nodes at once; public traces are at {SOURCE}")
    followed = {most * index // REPLICAS: index for index in range(REPLICAS)}
    own = [(at_s, followed[slot], is_added) for at_s, slot, is_added in changes if slot in followed]
    moments = [(at_s, [*group]) for at_s, group in itertools.groupby(own, lambda change: change[0])]
    ends = [*(at_s for at_s, _ in moments[1:]), max(changes[-1][0], own[-1][0] + OUTAGE_S)]
    periods: list[Period] = []
    slots = frozenset[int]()
    for (at_s, group), end_s in zip(moments, ends, strict=True):
        lost = slots & {slot for _, slot, is_added in group if not is_added}
        for _, slot, is_added in group:
            slots = slots | {slot} if is_added else slots - {slot}
        if periods or slots == EVERY_SLOT:
            periods.append(Period(seconds=end_s - at_s, slots=slots, lost=lost if periods else frozenset()))
    if not periods:
        raise ConfigError(f"{path} has {most} nodes only for a moment, so it cannot be scaled")
    return with_faults(periods)


def with_faults(periods: Sequence[Period]) -> list[Period]:
    """Put each fault of `ADDED` into the middle of the longest period with all nodes.

    The outage makes the trace longer, so that none of its own periods is cut.
    """
    found = [*periods]
    for lost in ADDED:
        at = max(range(len(found)), key=lambda n: (found[n].slots == EVERY_SLOT, found[n].seconds))
        half = replace(found[at], seconds=found[at].seconds / 2)
        fault = Period(seconds=OUTAGE_S, slots=EVERY_SLOT - lost, lost=lost)
        found[at : at + 1] = [half, fault, Period(seconds=half.seconds, slots=EVERY_SLOT)]
    return found


def with_notices(periods: Sequence[Period]) -> list[Period]:
    """Return the same periods with a notice before each preemption."""
    return [replace(period, has_notice=bool(period.lost)) for period in periods]


def available_s(periods: Sequence[Period]) -> float:
    """Return the machine time that a trace offers."""
    return sum(len(period.slots) * period.seconds for period in periods)


def _changes(path: Path) -> Iterator[tuple[float, int, bool]]:
    """Yield each line's time in seconds, its node's slot, and whether the node is added.

    A new node gets the lowest free slot.
    """
    try:
        lines = path.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; public traces are at {SOURCE}") from None
    slots: dict[str, int] = {}
    last_s = 0.0
    for number, line in enumerate(lines, 1):
        if line.strip(", \t"):
            try:
                last_s, name, is_added = _parse(line, last_s, slots)
            except (ValueError, csv.Error) as error:
                raise ConfigError(f"{path}, line {number}: {error}: {line[:80]!r}") from None
            if is_added:
                slots[name] = min(set(range(len(slots) + 1)).difference(slots.values()))
            yield last_s, slots[name] if is_added else slots.pop(name), is_added


def _parse(line: str, last_s: float, slots: dict[str, int]) -> tuple[float, str, bool]:
    try:
        time_ms, action, name = (field.strip() for field in next(csv.reader([line])))
        at_s, is_added = float(time_ms) / 1e3, {"add": True, "remove": False}[action.lower()]
    except (ValueError, KeyError):
        raise ValueError("expected milliseconds, `add` or `remove`, and a node, as in 0,add,node1") from None
    if not last_s <= at_s < math.inf:
        raise ValueError("the time must be finite, and neither negative nor earlier than in the line before")
    if not name or is_added == (name in slots):
        raise ValueError("the node is already there" if name in slots else "the trace has no such node")
    return at_s, name, is_added
