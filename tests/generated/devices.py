"""Pair the GPU with every feature, in scripts that each suffer a kill and a total loss.

The features with code of their own for GPUs are also paired with each front end. Only the scripts for the
layouts have four ranks. Ranks share a GPU if the machine has too few.
"""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import product

from tests.generated import pairs
from tests.generated.features import DIMENSIONS, ONE_GROUP, name_of, spec_of, timed
from tests.generated.judge import Verdict
from tests.generated.pairs import Pair, pairs_of
from tests.generated.spec import FRONTS, Fault, Spec

OPTIONS = {"pin_memory": (True,)}
_PER_FRONT = [(name, True) for name in (*OPTIONS, "autocast", "fused", "scaler")] + [("layout", "shards")]
PAIRS = [
    tuple(sorted(pair))
    for pair in (
        *product([("device", "cuda")], [one for one in pairs.FEATURES if one[0] not in ONE_GROUP]),
        *product([("front", front) for front in FRONTS], _PER_FRONT),
        *product([("workers", 1), ("pin_memory", True)], [("loader", "lanes"), ("loader", "ftkit")]),
        (("fused", True), ("scaler", True)),
        (("fused", True), ("optimizer", "adamw")),
    )
]
_FIXED = {"device": "cuda", "total loss": True}
_FREE = {name: values for name, values in (DIMENSIONS | OPTIONS).items() if name != "layout"}


def needs_four(pair: Pair) -> bool:
    return "layout" in dict(pair)


def array(seed: int = 0) -> list[Spec]:
    """Return scripts that hold all pairs."""
    return cover(PAIRS, seed)


def cover(wanted: list[Pair], seed: int) -> list[Spec]:
    """Return scripts that hold these pairs."""
    dice, specs = random.Random(seed), []
    while wanted:
        first = [pair for pair in wanted if not needs_four(pair)] or wanted
        rows = [pairs.grown(dice.choice(first), set(wanted), dice, _FREE, **_FIXED) for _ in range(6)]
        row = max(rows, key=lambda row: len(pairs_of(row) & set(wanted)))
        wanted = [pair for pair in wanted if pair not in pairs_of(row)]
        spec = timed(spec_of(row), dice)
        if row["fault"] != "kill":
            kill = Fault("kill", spec.faults[-1].step + 2)
            spec = replace(spec, faults=(*spec.faults, kill), epochs=spec.epochs + 1)
        specs.append(spec)
    return specs


def covered_by(spec: Spec, verdict: Verdict) -> set[Pair]:
    """Return the pairs for which a verdict is evidence."""
    if spec.device != "cuda" or not {"kill", "total loss"} <= set(verdict.survived):
        return set()
    row = dict(feature for pair in pairs.covered_by(spec, verdict) for feature in pair)
    options = {name: True for name in OPTIONS if getattr(spec, name)}
    return pairs_of(row | options | _FIXED) if row else set()


def missing(verdicts: dict[Spec, Verdict]) -> list[Pair]:
    """Return the pairs that these verdicts do not cover."""
    done = set().union(*(covered_by(*item) for item in verdicts.items()))
    return [pair for pair in PAIRS if pair not in done]


def report(verdicts: dict[Spec, Verdict]) -> list[str]:
    """Return the lines that name each pair which has not equalled plain torch, and the total."""
    left = missing(verdicts)
    return [
        *(f"NOT COVERED: {' + '.join(map(name_of, pair))}" for pair in left),
        f"{len(PAIRS) - len(left)} of {len(PAIRS)} pairs equal plain torch through a kill and a total loss.",
    ]
