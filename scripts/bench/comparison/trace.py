"""Read a trace of spot machines, and divide it into periods in which the nodes do not change.

Each line of a trace has the time in milliseconds, `add` or `remove`, and the name of a node. Commas,
semicolons or tabs separate them, and titles may precede the first line. The authors of Bamboo (NSDI 2023)
have published such traces; see `SOURCE`.
"""

from __future__ import annotations

import codecs
import csv
import itertools
import math
import re
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ftkit.errors import ConfigError

SOURCE = "https://github.com/uclasystem/bamboo, folder `traces`"
START_S = 10.0
"""The seconds from a node's arrival until its script has finished its imports, under every system."""
NOTICE_S = 120.0
"""The seconds from a notice until the node is gone, as on AWS."""
LAST_S = 120.0
"""For how long a trace continues after its last line."""
_ACTIONS = {"add": True, "remove": False}


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """One machine, from its arrival to its preemption. The times are seconds of the trace."""

    number: int
    slot: int
    """The lowest number that no other node had at its arrival. It selects a fixed share of the data."""
    added_s: float
    removed_s: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Period:
    """A time in which the nodes do not change. It begins when the nodes in `lost` are taken away."""

    seconds: float
    nodes: frozenset[Node]
    """The nodes whose scripts run."""
    lost: frozenset[Node] = frozenset()
    num_starting: int = 0
    """How many further nodes have arrived less than `START_S` ago."""


def read(path: Path, groups: int | None = None) -> list[Period]:
    """Return the periods to replay. With `groups`, follow only that many evenly spaced slots."""
    nodes = _nodes(path)
    most = max((node.slot + 1 for node in nodes), default=0)
    if most < (groups or 2):
        raise ConfigError(f"{path} never has {groups or 2} nodes at once; public traces are at {SOURCE}")
    count = groups or most
    slots = {most * index // count: index for index in range(count)}
    followed = [node for node in nodes if node.slot in slots and node.added_s < node.removed_s]
    if not followed:
        raise ConfigError(f"{path} removes each node at the moment at which it adds it")
    return [*_periods([replace(node, slot=slots[node.slot]) for node in followed])]


def _periods(nodes: Sequence[Node]) -> Iterator[Period]:
    """Yield the periods. The nodes of the trace's first moment are already training."""
    ready_s = {node: node.added_s + START_S * (node.added_s > nodes[0].added_s) for node in nodes}
    changes = {at_s for node in nodes for at_s in (node.added_s, node.removed_s)} - {math.inf}
    before = frozenset[Node]()
    for at_s, end_s in itertools.pairwise(sorted({*changes, *ready_s.values(), max(changes) + LAST_S})):
        present = [node for node in nodes if node.added_s <= at_s < node.removed_s]
        ready = frozenset(node for node in present if ready_s[node] <= at_s)
        num_starting = len(present) - len(ready)
        yield Period(seconds=end_s - at_s, nodes=ready, lost=before - ready, num_starting=num_starting)
        before = ready


def available_s(periods: Sequence[Period]) -> float:
    """Return the machine time that a trace offers."""
    return sum(len(period.nodes) * period.seconds for period in periods) + floor_s(periods)


def between_changes_s(periods: Sequence[Period]) -> float:
    """Return the mean time for which the nodes stay the same."""
    return sum(period.seconds for period in periods) / len({period.nodes for period in periods})


def floor_s(periods: Sequence[Period]) -> float:
    """Return the machine time that every system loses, because new nodes have to start."""
    return sum(period.num_starting * period.seconds for period in periods)


def _nodes(path: Path) -> list[Node]:
    """Return all nodes in the order of their arrival."""
    nodes: list[Node] = []
    present: dict[str, Node] = {}
    at_s = 0.0
    for number, line in enumerate(_text(path).splitlines(), 1):
        try:
            fields = _fields(line)
            if not fields or (not nodes and _is_title(fields)):
                continue
            at_s, name, is_added = _parse(fields, at_s, present)
            if ";" in line and re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", fields[0]):
                raise ValueError("the dot may separate thousands or decimals; write whole milliseconds")
        except (ValueError, csv.Error) as error:
            raise ConfigError(f"{path}, line {number}: {error}: {line[:80]!r}") from None
        if is_added:
            slot = min(set(range(len(present) + 1)) - {node.slot for node in present.values()})
            present[name] = Node(number=len(nodes), slot=slot, added_s=at_s)
            nodes.append(present[name])
        else:
            node = present.pop(name)
            nodes[node.number] = replace(node, removed_s=at_s)
    if not nodes:
        raise ConfigError(f"{path} has no line such as 0,add,node1; public traces are at {SOURCE}")
    return nodes


def _text(path: Path) -> str:
    """Return a file's text. Spreadsheets write UTF-16 when they separate with tabs."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; public traces are at {SOURCE}") from None
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_wide else "utf-8-sig", errors="backslashreplace")


def _fields(line: str) -> list[str]:
    """Split a line at the separator that gives the most fields, and drop the empty ones."""
    if not line.strip(',;\t "'):
        return []
    splits = (next(csv.reader([line], delimiter=mark, skipinitialspace=True)) for mark in ",;\t")
    return max(([field.strip() for field in split if field.strip()] for split in splits), key=len)


def _is_title(fields: Sequence[str]) -> bool:
    """Return whether a line has neither a time nor an action. A mistyped first line must not be skipped."""
    has_time = re.fullmatch(r"[-+]?[\d.]+(\W+(add|remove)\b.*)?", fields[0], re.IGNORECASE)
    return not has_time and not any(field.lower() in _ACTIONS for field in fields)


def _parse(fields: Sequence[str], last_s: float, present: Container[str]) -> tuple[float, str, bool]:
    try:
        time_ms, action, name = fields
        at_s, is_added = float(time_ms) / 1e3, _ACTIONS[action.lower()]
    except (ValueError, KeyError):
        raise ValueError("expected milliseconds, `add` or `remove`, and a node, as in 0,add,node1") from None
    if not last_s <= at_s < math.inf:
        raise ValueError("the time must be finite, and neither negative nor earlier than in the line before")
    if is_added == (name in present):
        raise ValueError("the node is already there" if is_added else "the trace has no such node")
    return at_s, name, is_added
