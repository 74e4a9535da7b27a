"""Pair `planned_batch` with every feature, in scripts with dropout and augmentation.

The features with code of their own in an adapter are also paired with each front end. The oracle of such a
script is its own undisturbed run.
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from itertools import combinations, product

from tests.generated import pairs
from tests.generated.features import DIMENSIONS, LOADERS, Row, name_of, row_of, spec_of, timed
from tests.generated.judge import Verdict
from tests.generated.pairs import Pair
from tests.generated.spec import BATCH, FRONTS, Spec

_FIXED = {"planned_batch": True}
_PER_FRONT = (
    "loader",
    "layout",
    "accumulate",
    "scaler",
    "second_optimizer",
    "workers",
    "waits",
    "total loss",
)
PAIRS = [
    tuple(sorted(pair))
    for pair in (
        *product(_FIXED.items(), pairs.FEATURES),
        *product(
            [("front", name) for name in FRONTS], [one for one in pairs.FEATURES if one[0] in _PER_FRONT]
        ),
        *product([("loader", name) for name in LOADERS], [("workers", 1), ("accumulate", 2)]),
    )
]


def pairs_of(row: Row) -> set[Pair]:
    return set(combinations(sorted((row | _FIXED).items()), 2))


@cache
def inexpressible() -> dict[Pair, str]:
    """Return the pairs for which the generator has no script, with the reason."""
    return {pair: reason for pair in PAIRS if (reason := pairs.reason_against(pair, **_FIXED))}


def array(seed: int = 0) -> list[Spec]:
    """Return scripts that hold all pairs which can be expressed."""
    return cover(missing({}), seed)


def cover(wanted: list[Pair], seed: int) -> list[Spec]:
    """Return scripts that hold these pairs. Half of those with two ranks get a third replica."""
    dice, specs = random.Random(seed), []
    while wanted:
        # Other pairs keep the later scripts from being plain.
        more = {*wanted, *dice.sample(pairs.PAIRS, len(pairs.PAIRS) // 16)}
        rows = [pairs.grown(dice.choice(wanted), more, dice, DIMENSIONS, **_FIXED) for _ in range(6)]
        row = max(rows, key=lambda row: len(pairs_of(row) & set(wanted)))
        wanted = [pair for pair in wanted if pair not in pairs_of(row)]
        spec = spec_of(row)
        if spec.ranks == 1 and dice.random() < 0.5:
            uneven = spec.samples % (spec.world * BATCH)
            spec = replace(spec, replicas=3, samples=(spec.samples - uneven) // 2 * 3 + uneven)
        specs.append(timed(spec, dice))
    return specs


def missing(verdicts: dict[Spec, Verdict]) -> list[Pair]:
    """Return the pairs that can be expressed, but that these verdicts do not cover."""
    done = set(inexpressible())
    for spec, verdict in verdicts.items():
        if spec.planned_batch and pairs.covered_by(spec, verdict):
            done |= pairs_of(row_of(replace(spec, snapshots=verdict.loaded_snapshot)))
    return [pair for pair in PAIRS if pair not in done]


def report(verdicts: dict[Spec, Verdict]) -> list[str]:
    """Return the lines that name each pair which has not equalled its undisturbed run, and the total."""
    left, unexpressed = missing(verdicts), inexpressible()
    return [
        *(
            f"Not expressed: {' + '.join(map(name_of, pair))}, because {why}"
            for pair, why in unexpressed.items()
        ),
        *(f"NOT COVERED: {' + '.join(map(name_of, pair))}" for pair in left),
        f"{len(PAIRS) - len(left) - len(unexpressed)} of {len(PAIRS)} pairs equal their undisturbed run.",
    ]
