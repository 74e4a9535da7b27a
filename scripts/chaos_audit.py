"""Compare `ftkit report` with the faults that chaos.py has injected, and its lost time with the journals."""

import json
import math
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from ftkit.checkpoint.storage import Storage
from ftkit.core.goodput import PAUSE_FACTOR, PAUSE_S
from ftkit.lab.faults.kinds import SICK, TOTAL
from ftkit.lab.history import History
from ftkit.lab.journal import Line
from ftkit.telemetry.event_log import read
from scripts.chaos_job import NO_EFFECT

TOLERANCE = 0.1
NEAR = 20
"""How many steps on each side of a step give its usual time."""
EARLY_S = defaultdict(lambda: 2.0, {"lost": 15.0, "total loss": 15.0})
"""By how much an entry of each kind may precede its fault. A total loss has the last report's time."""
LATE_S = defaultdict(lambda: 20.0, {"hang": 90.0})
"""By how much an entry may follow its fault. The peers wait for `timeout` before they notice a hang."""
NOTICED_S = 1.6
"""The shortest suspension that a keeper must notice."""
AT_ONCE_S = 0.05
"""Two faults may kill a keeper and its trainer. If they are further apart, a new keeper may start."""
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
    wave: list[Line] = []  # A total loss and its signals, which take seconds on a busy machine.
    for at, line in enumerate(history.faults):
        if line.kind in TOTAL:
            pairs = takewhile(_is_same_wave, pairwise(history.faults[at:]))
            wave = [later for _, later in pairs]
        same = [f for f in history.faults if (f.kind, f.replica) == (line.kind, line.replica)]
        together = [f for f in same if abs(f.monotonic - line.monotonic) < 0.5]
        together = [f for f in same if f in wave] if line in wave else together
        following = next((f.kind for f in history.faults[at + 1 :] if f.replica == line.replica), "")
        if line.kind == "SIGCONT" or NO_EFFECT in (line.kind, following) or line is not together[0]:
            continue
        if line.kind == "SIGKILL" and any(
            (f.kind, f.pid) == ("raise", line.pid) for f in history.faults[:at]
        ):
            continue  # The process was already ending.
        hit = {f.pid in trainers for f in together}
        if line.kind == "SIGKILL" and len(hit) == 2 and together[-1].monotonic - line.monotonic > AT_ONCE_S:
            found.append(Injected(line, ("lost", "crash"), ("keeper",)))  # A new keeper may have started.
        elif line.kind == "SIGKILL":
            kind = "lost" if len(hit) == 2 else "crash" if True in hit else "keeper"
            # The other members may be out at that moment.
            resumes = (life.since - line.monotonic for life in history.lives if life.checkpoint)
            is_last = kind == "crash" and any(0 < after_s < LATE_S[kind] for after_s in resumes)
            found.append(Injected(line, (kind,), ("total loss",) * is_last))
        elif line.kind == "SIGTERM" and any((f.kind, f.pid) == ("hang", line.pid) for f in history.faults):
            found.append(Injected(line, (), ("left",)))  # The row of the hang mentions the request.
        elif line.kind == "SIGSTOP":
            ends = (f.monotonic for f in history.faults[at:] if (f.kind, f.pid) == ("SIGCONT", line.pid))
            kinds = ("frozen",) if True in hit else ("frozen", "keeper")
            found.append(
                Injected(line, kinds if next(ends, math.inf) - line.monotonic > NOTICED_S else (), kinds)
            )
        else:
            word = "etcd" if line.kind == "lose-all-and-etcd" else line.kind.partition("-")[0]
            found.append(Injected(line, NAMED.get(line.kind, ()), SYMPTOMS.get(word, ())))
    kills = [f for f in history.faults if f.kind in TOTAL or (f.kind == "SIGKILL" and f.pid not in trainers)]
    return [_unless_overtaken(fault, kills) for fault in found]


def _is_same_wave(lines: tuple[Line, Line]) -> bool:
    return lines[1].kind == "SIGKILL" and lines[1].monotonic - lines[0].monotonic < 2.0


def _unless_overtaken(fault: Injected, kills: list[Line]) -> Injected:
    """Excuse the report if all keepers that could write about this fault were killed at once."""
    line = fault.line
    soon = [kill for kill in kills if 0 < kill.monotonic - line.monotonic < NOTICED_S]
    if line.kind in TOTAL or not any(kill.replica in ("", line.replica) for kill in soon):
        return fault
    return fault if {"lost", "crash"} & set(fault.must) else Injected(line, (), fault.must + fault.may)


def compare(
    faults: list[Injected],
    reported: list[dict[str, Any]],
    offset_s: float,
    recoveries: Sequence[tuple[str, float]] = (),
) -> list[str]:
    """Return what the report has missed or invented.

    `offset_s` turns the journal's times into Unix times. `recoveries` are the ends of the replicas' troubles.
    """

    def distance(fault: Injected, entry: dict[str, Any], kinds: tuple[str, ...]) -> float:
        late_s, kind = entry["time"] - offset_s - fault.line.monotonic, entry["kind"]
        is_same = fault.line.replica in ("", *_replicas(entry)) or not entry["replica"]
        return (
            abs(late_s) if is_same and kind in kinds and -EARLY_S[kind] < late_s < LATE_S[kind] else math.inf
        )

    def covers(entry: dict[str, Any], fault: Injected) -> bool:
        """Return whether the entry's trouble had begun before the fault, and had not ended."""
        at = fault.line.monotonic + offset_s
        over = {name for name, back in recoveries if entry["time"] < back < at}
        troubled = {name for name in _replicas(entry) if fault.line.replica in ("", name)} - over
        is_recent = 0 < at - entry["time"] < LATE_S[entry["kind"]]
        return entry["kind"] in LASTING and entry["kind"] in fault.must and is_recent and bool(troubled)

    owners: dict[int, Injected] = {}

    def assign(fault: Injected, tried: set[int]) -> bool:
        """Give the fault the nearest free entry, or else that of an earlier fault which has another one."""
        distances = {at: distance(fault, entry, fault.must) for at, entry in enumerate(reported)}
        for at in sorted(distances, key=lambda at: (at in owners, distances[at])):
            if distances[at] < math.inf and at not in tried:
                tried.add(at)
                if at not in owners or assign(owners[at], tried):
                    owners[at] = fault
                    return True
        return False

    wrong = []
    for fault in (fault for fault in faults if fault.must):
        if not (assign(fault, set()) or any(covers(e, fault) for e in reported)):
            wrong.append(f"missed {fault.line.kind} of {fault.line.replica or 'all'} ({fault.line.where})")
    # A fault explains one further entry of each kind for each replica. Only troubles hit all one by one.
    symptoms = set()
    for entry in (entry for at, entry in enumerate(reported) if at not in owners):
        may = (
            fault.may + tuple(k for k in fault.must if k in LASTING and not fault.line.replica)
            for fault in faults
        )
        causes = [at for at, kinds in enumerate(may) if distance(faults[at], entry, kinds) < math.inf]
        free = [(at, entry["kind"], entry["replica"]) for at in causes]
        if symptom := next((one for one in free if one not in symptoms), None):
            symptoms.add(symptom)
        else:
            wrong.append(f"invented {entry['kind']} of {entry['replica'] or 'all'}: {entry['cause']}")
    return wrong


def _replicas(entry: dict[str, Any]) -> list[str]:
    return [entry["replica"], *entry["others"]]


def lost_s(history: History) -> float:
    """Return by how much the disturbed steps of the final model took longer than the steps around them."""
    steps, total_s = history.lineage(), 0.0
    times = [b.monotonic - a.monotonic for a, b in pairwise(steps)]
    for at, seconds in enumerate(times):
        usual_s = statistics.median(times[max(0, at - NEAR) : at + NEAR])  # A busy machine's speed varies.
        if steps[at].epoch != steps[at + 1].epoch or seconds > max(usual_s + PAUSE_S, usual_s * PAUSE_FACTOR):
            total_s += seconds - usual_s
    return total_s


def agrees(lost: Mapping[str, float], by_journals_s: float) -> bool:
    """Return whether the report's lost seconds by cause are those that `lost_s` has found in the journals.

    A checkpoint holds up a step briefly, and longer on busy cores. The report counts all of that time, but
    the journals show it only where it makes a pause.
    """
    total_s, margin_s = sum(lost.values()), TOLERANCE * by_journals_s
    return total_s - lost.get("checkpoints", 0.0) - margin_s <= by_journals_s <= total_s + margin_s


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
    recoveries = [(e.replica, e.time) for e in read(Storage(directory))[0] if e.kind == "back"]
    reported = [one for fault in report["faults"] for one in (*fault["parts"], fault)]
    wrong = compare(faults, [*reported, *drained], offset_s, recoveries)
    lost, theirs = report["goodput"]["lost_s"] if report["goodput"] else {}, lost_s(history)
    if not agrees(lost, theirs):
        wrong.append(f"the lost time differs from the journals' by more than {TOLERANCE:.0%}")
    named = sum(bool(fault.must) for fault in faults)
    summary = (
        f"ftkit report: {len(report['faults']) + len(drained)} entries for {named} faults to name, "
        f"and {len(faults) - named} that may go unnoticed; "
        f"{sum(lost.values()):.1f} s lost, {lost.get('checkpoints', 0):.1f} s of them to checkpoints, "
        f"and {theirs:.1f} s by the journals"
    )
    return not wrong, [summary, *(f"  FAILED  {text}" for text in wrong)]
