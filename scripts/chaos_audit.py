"""Compare `ftkit report` with the faults that chaos.py has injected, and its lost time with the journals."""

import json
import math
import statistics
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from ftkit.core.goodput import PAUSE_FACTOR, PAUSE_S
from ftkit.lab.faults.kinds import SICK, TOTAL
from ftkit.lab.history import History
from ftkit.lab.journal import Line

TOLERANCE = 0.1
EARLY_S, LATE_S = 15.0, 150.0
"""How much a reported time may differ. A total loss has the last report's time, and a hang takes a while."""
NOTICED_S = 1.6
"""The shortest suspension that a keeper must notice."""
AT_ONCE_S = 0.05
NAMED = {
    "raise": ("exception",),
    "hang": ("hang",),
    "SIGTERM": ("left",),
    "revoke-lease": ("lease", "etcd"),
    "revoke-all": ("lease", "etcd"),
    "net-silent": ("etcd",),
    "etcd-freeze": ("etcd",),
    "etcd-wipe": ("wipe",),
    "part-machine": ("etcd", "excluded"),
    "part-halves": ("etcd", "excluded"),
    **dict.fromkeys(SICK, ("sick", "gave up")),
    **dict.fromkeys(TOTAL, ("total loss",)),
}
"""The kinds of which the report must name one, for each fault in the journal."""
SYMPTOMS = {
    "etcd": ("etcd", "lease"),
    "net": ("etcd", "lease"),
    "part": ("etcd", "lease", "excluded", "failed step"),
    "hold": ("hang", "excluded", "failed step"),
    "nan": ("sick", "gave up"),
    "huge": ("sick", "gave up"),
}
"""The kinds that a fault may cause, by its first word. A brief fault may also pass without any effect."""
LASTING = ("etcd", "lease", "frozen")
"""The kinds of which one entry may cover several faults, if the next one hits before the trouble is over."""


class Injected(NamedTuple):
    """A fault, and what the report must or may say about it."""

    line: Line
    must: tuple[str, ...]
    may: tuple[str, ...] = ()


def injected(history: History) -> list[Injected]:
    """Return the faults in the journal. The signals to the keeper and the ranks of a host are one fault."""
    trainers, found = {life.pid for life in history.lives}, []
    for at, line in enumerate(history.faults):
        same = [f for f in history.faults if (f.kind, f.replica) == (line.kind, line.replica)]
        together = [f for f in same if abs(f.monotonic - line.monotonic) < 0.5]
        if line.kind == "SIGCONT" or line is not together[0]:
            continue
        if line.kind == "SIGKILL" and any(
            (f.kind, f.pid) == ("raise", line.pid) for f in history.faults[:at]
        ):
            continue  # The process was already ending.
        hit = {f.pid in trainers for f in together}
        if line.kind == "SIGKILL" and len(hit) == 2 and together[-1].monotonic - line.monotonic > AT_ONCE_S:
            found.append(Injected(line, ("lost", "crash"), ("keeper",)))  # A new keeper may have started.
        elif line.kind == "SIGKILL":
            found.append(Injected(line, ("lost" if len(hit) == 2 else "crash" if True in hit else "keeper",)))
        elif line.kind == "SIGSTOP":
            ends = (f.monotonic for f in history.faults[at:] if (f.kind, f.pid) == ("SIGCONT", line.pid))
            kinds = ("frozen",) if True in hit else ("frozen", "keeper")
            found.append(
                Injected(line, kinds if next(ends, math.inf) - line.monotonic > NOTICED_S else (), kinds)
            )
        else:
            word = "etcd" if line.kind == "lose-all-and-etcd" else line.kind.partition("-")[0]
            found.append(Injected(line, NAMED.get(line.kind, ()), SYMPTOMS.get(word, ())))
    kills = [f for f in history.faults if f.kind == "SIGKILL" and f.pid in trainers]
    return [_unless_overtaken(fault, kills) for fault in found]


def _unless_overtaken(fault: Injected, kills: list[Line]) -> Injected:
    """Excuse the report if the replica was killed before it could write about this fault."""
    line = fault.line
    soon = [kill for kill in kills if 0 < kill.monotonic - line.monotonic < NOTICED_S]
    if line.kind in TOTAL or not any(line.replica in ("", kill.replica) for kill in soon):
        return fault
    return fault if {"lost", "crash"} & set(fault.must) else Injected(line, (), fault.must + fault.may)


def compare(faults: list[Injected], reported: list[dict[str, Any]], offset_s: float) -> list[str]:
    """Return what the report has missed or invented. `offset_s` turns the journal's times into Unix times."""

    def distance(fault: Injected, entry: dict[str, Any], kinds: tuple[str, ...]) -> float:
        late_s = entry["time"] - offset_s - fault.line.monotonic
        is_same = not fault.line.replica or fault.line.replica in (entry["replica"], *entry["others"])
        return abs(late_s) if is_same and entry["kind"] in kinds and -EARLY_S < late_s < LATE_S else math.inf

    left, wrong = list(reported), []
    for fault in (fault for fault in faults if fault.must):
        free = [entry for entry in reported if entry in left or entry["kind"] in LASTING]
        entry = min(free, key=lambda entry: distance(fault, entry, fault.must), default=None)
        if entry is None or distance(fault, entry, fault.must) > (EARLY_S if entry not in left else LATE_S):
            wrong.append(f"missed {fault.line.kind} of {fault.line.replica or 'all'} ({fault.line.where})")
        elif entry in left:
            left.remove(entry)
    for entry in left:
        may = ((fault, fault.may + (() if fault.line.replica else fault.must)) for fault in faults)
        if all(distance(fault, entry, kinds) > 2 * EARLY_S for fault, kinds in may):
            wrong.append(f"invented {entry['kind']} of {entry['replica'] or 'all'}: {entry['cause']}")
    return wrong


def lost_s(history: History) -> float:
    """Return by how much the disturbed steps of the final model took longer than a usual step."""
    steps = [(b.monotonic - a.monotonic, a.epoch != b.epoch) for a, b in pairwise(history.lineage())]
    usual_s = statistics.median(seconds for seconds, _ in steps)
    slow_s = max(usual_s + PAUSE_S, usual_s * PAUSE_FACTOR)
    return sum(seconds - usual_s for seconds, is_new in steps if is_new or seconds > slow_s)


def audit(directory: Path, history: History) -> tuple[bool, list[str]]:
    """Return whether the report of a stopped job is true, and the lines that say so."""
    command = [sys.executable, "-m", "ftkit.cli.main", "report", "--json", directory]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        return False, [f"  FAILED  {done.stderr.strip()}"]
    report, faults = json.loads(done.stdout), injected(history)
    offset_s = time.time() - time.monotonic()
    # The run ends with a request to all replicas.
    last_start = {life.replica: life.since + offset_s for life in history.lives}
    drained = [entry for entry in report["departures"] if entry["time"] < last_start[entry["replica"]]]
    wrong = compare(faults, [*report["faults"], *drained], offset_s)
    ours, theirs = sum(report["goodput"]["lost_s"].values()) if report["goodput"] else 0.0, lost_s(history)
    if abs(ours - theirs) > TOLERANCE * theirs:
        wrong.append(f"the lost time differs from the journals' by more than {TOLERANCE:.0%}")
    named = sum(bool(fault.must) for fault in faults)
    summary = (
        f"ftkit report: {len(report['faults']) + len(drained)} entries for {named} faults to name, "
        f"and {len(faults) - named} that may go unnoticed; "
        f"{ours:.1f} s lost, and {theirs:.1f} s by the journals"
    )
    return not wrong, [summary, *(f"  FAILED  {text}" for text in wrong)]
