"""Check that LocalSGD and DiLoCo neither lose nor duplicate an inner step (invariants L1 and L2).

An inner step is an optimizer step that a replica takes on its own, between two synchronizations.

The checks read only the logs. The test model contains a step counter, which is averaged like the weights.
Each replica logs the counter of its own model and the counter of the averaged model. The difference is the
number of inner steps that the replica has not shared yet.
"""

from __future__ import annotations

import itertools
from collections import defaultdict

from ftkit.core.model import Version
from ftkit.lab.history import History, Life
from ftkit.lab.journal import Line
from ftkit.lab.oracle.outcome import Check, Outcome


def no_step_undone(history: History) -> Outcome:
    """Check that no inner step is lost, even when a peer dies (invariant L1).

    Between two synchronization rounds, each inner step must increase the model's step counter by exactly one.
    """
    check = Check("no inner step is undone")
    count = 0
    for life in history.lives:
        for before, line in _pairs(life):
            count += 1
            gained = _unsent(line) - _unsent(before)
            if line.version == before.version and not _near(gained, 1.0, line):
                check.complain(
                    line, f"{life.name} gained {gained:+.2f} unsent steps in one inner step, not +1"
                )
    return check.outcome(count, "inner steps", "no inner step is logged (train with --sync-every)")


def all_is_sent_once(history: History) -> Outcome:
    """Check that each synchronization applies the replicas' progress exactly once (invariant L2).

    The test model contains a step counter, which is averaged like the weights. A replica that took `n` inner
    steps advances its counter by `n`, and has the weight `n` in the average. The averaged counter must
    therefore grow by `sum(n * n) / sum(n)`.
    """
    sent: dict[Version, dict[str, float]] = defaultdict(dict)
    for life in (life for life in history.lives if life.rank == 0):
        for before, line in _pairs(life):
            if line.version != before.version and line.state.step == before.state.step + 1:
                sent[line.state][life.replica] = _unsent(before) + 1.0 - _unsent(line)
    rounds = {line.state: line for life in history.lives for line in life.commits if life.rank == 0}
    check = Check("what was learnt is sent once")
    count = 0
    for before, line in itertools.pairwise(history.lineage()):
        amounts = sent.get(line.state, {})
        total = sum(amounts.values())
        if set(amounts) != set(line.members) or line.step != before.step + 1 or not total:
            continue  # For example, a member died during the round and did not log what it sent.
        count += 1
        moved = line.shared - before.shared
        mean = sum(steps * steps for steps in amounts.values()) / total
        if not _near(moved, mean, line):
            text = f"round {line.step} moved the global state by {moved:.2f} steps, not {mean:.2f}"
            check.complain(rounds[line.state], text)
    return check.outcome(count, "rounds", "no round has the step counts of all its members in the logs")


def _pairs(life: Life) -> list[tuple[Line, Line]]:
    """Return all pairs of consecutive local optimizer steps of a process.

    The checks compare the step counters within each pair. A pair is omitted if the process copied a peer's
    state between its two steps, because the copy overwrites the counters.
    """
    kept = [
        line for line in life.lines if line.type == "inner" or (line.type, line.kind) == ("event", "healed")
    ]
    return [(a, b) for a, b in itertools.pairwise(kept) if a.type == b.type == "inner"]


def _unsent(line: Line) -> float:
    return line.learnt - line.shared


def _near(found: float, expected: float, line: Line) -> bool:
    """Return whether two step counts are equal, apart from rounding errors.

    The counts are averaged as floating-point numbers, so an exact comparison would fail.
    """
    return abs(found - expected) <= 0.01 + 1e-5 * abs(line.learnt)
