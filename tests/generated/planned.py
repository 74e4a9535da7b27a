"""Pair `planned_batch` with every feature, in scripts with dropout and augmentation.

The features with code of their own in an adapter are also paired with each front end. Each feature also
runs with plans above the number of replicas, and those that a checkpoint concerns resume on another number.
Every other script that needs no `planned_world_size` runs with default settings.
The oracle of such a script is its own undisturbed run.
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from itertools import combinations, product

from tests.generated import pairs
from tests.generated.features import DIMENSIONS, LOADERS, ONE_GROUP, Row, name_of, row_of, spec_of, timed
from tests.generated.judge import Verdict
from tests.generated.pairs import Pair
from tests.generated.spec import BATCH, FRONTS, OWN_LOOP, Fault, Spec

_FIXED = {"planned_batch": True}
_WITHOUT_ABSENCE = {"waits", *ONE_GROUP}
SIZES = {"plan": ("replicas", "multiple", "uneven"), "resumes_on": ("fewer", "more")}
_DIMENSIONS = DIMENSIONS | SIZES
_WITH_ABSENCE = {name: values for name, values in _DIMENSIONS.items() if name not in _WITHOUT_ABSENCE}
_PER_FRONT = (
    "loader",
    "layout",
    "accumulate",
    "scaler",
    "autocast",
    "compiles",
    "recomputes",
    "per_token",
    "second_optimizer",
    "workers",
    "waits",
    "total loss",
)
_PER_RESUME = ("front", "loader", "layout", "workers", "accumulate", "scheduler", "buffers", "scales_rate")
_PER_RESUME += ("snapshots", "own_resume", "total loss", "preemption", "waits")
_PLANS, _RESUMES = ([(name, value) for value in values] for name, values in SIZES.items())
PAIRS = [
    tuple(sorted(pair))
    for pair in (
        *product(_PLANS[:1], pairs.FEATURES),
        *product(_PLANS[1:], [one for one in pairs.FEATURES if one[0] not in ONE_GROUP]),
        *product(_RESUMES, [*_PLANS, *(one for one in pairs.FEATURES if one[0] in _PER_RESUME)]),
        *product(
            [("front", name) for name in FRONTS], [one for one in pairs.FEATURES if one[0] in _PER_FRONT]
        ),
        *product([("loader", name) for name in LOADERS], [("workers", 1), ("accumulate", 2)]),
    )
]
_FILLERS = [pair for pair in pairs.PAIRS if "compiles" not in dict(pair)]
"""The compiler takes seconds in each process, so only the scripts that need it get it."""


def pairs_of(row: Row) -> set[Pair]:
    """Return the pairs that a row tests. A job that lacks no replica is no evidence for other features."""
    found = set(combinations(sorted(({"plan": "replicas"} | row).items()), 2))
    without_absence = row.keys() & _WITHOUT_ABSENCE
    return {pair for pair in found if not without_absence or _needs_all_replicas(pair)}


@cache
def _needs_all_replicas(pair: Pair) -> bool:
    """Return whether each script with this pair waits for an absent replica, or has only one."""
    if dict(pair).keys() & _WITHOUT_ABSENCE:
        return True
    return all("waits" in row for row in pairs.starts(pair, **_FIXED))


@cache
def inexpressible() -> dict[Pair, str]:
    """Return the pairs for which the generator has no script, with the reason."""
    return {pair: reason for pair in PAIRS if (reason := pairs.reason_against(pair, **_FIXED))}


def array(seed: int = 0) -> list[Spec]:
    """Return scripts that hold all pairs which can be expressed."""
    return cover(missing({}), seed)


def quirks() -> list[Spec]:
    """Return scripts in which one part may influence the next. Each must be refused, or be equal."""
    killed = Spec(loader="shuffle", epochs=2, samples=96, faults=(Fault("kill", 3, absence=4),))
    kinds = [*product(FRONTS, ("teacher", "gradient")), *product(OWN_LOOP, ("skips",)), ("plain", "sums")]
    return [
        *(replace(killed, front=front, quirk=quirk, planned_batch=True) for front, quirk in kinds),
        *(replace(killed, front=front, quirk="teacher") for front in FRONTS),
    ]


def cover(wanted: list[Pair], seed: int) -> list[Spec]:
    """Return scripts that hold these pairs. Half of those with two ranks get a third replica."""
    dice, specs = random.Random(seed), []
    while wanted:
        # Other pairs keep the later scripts from being plain.
        more = {*wanted, *dice.sample(_FILLERS, len(_FILLERS) // 16)}
        rows = [_grown(dice.choice(wanted), more, dice) for _ in range(6)]
        row = max(rows, key=lambda row: len(pairs_of(row) & set(wanted)))
        wanted = [pair for pair in wanted if pair not in pairs_of(row)]
        spec = spec_of(row)
        if spec.ranks == 1 and dice.random() < 0.5:
            uneven = spec.samples % (spec.world * BATCH)
            whole = (spec.samples - uneven) // spec.world
            spec = replace(spec, replicas=3)
            spec = replace(spec, samples=whole * spec.world + uneven)
        # A single replica has no default plan, so a fault changes its random numbers.
        is_default = spec.plan == "replicas" and spec.replicas > 1 and len(specs) % 2 == 0
        specs.append(timed(replace(spec, has_default_plan=is_default), dice))
    return specs


def _grown(pair: Pair, wanted: set[Pair], dice: random.Random) -> Row:
    if _needs_all_replicas(pair):
        return pairs.grown(pair, wanted, dice, _DIMENSIONS, **_FIXED)
    return pairs.grown(pair, wanted, dice, _WITH_ABSENCE, **_FIXED)


def missing(verdicts: dict[Spec, Verdict]) -> list[Pair]:
    """Return the pairs that can be expressed, but that these verdicts do not cover."""
    done = set(inexpressible())
    for spec, verdict in verdicts.items():
        if spec.planned_batch and pairs.covered_by(spec, verdict):
            sizes = {name: getattr(spec, name) for name in SIZES}
            done |= pairs_of(row_of(replace(spec, snapshots=verdict.loaded_snapshot)) | sizes)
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
