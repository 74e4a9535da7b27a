"""Pair the options of local training with the script's state, its loaders, its layout and each fault.

A script has several faults, so that about 30 scripts hold all pairs. Two faults do not count as a pair.
"""

from __future__ import annotations

import random
from functools import cache
from itertools import combinations

from tests.generated.features import Feature, Row, name_of
from tests.generated.judge import Verdict
from tests.generated.pairs import Pair
from tests.generated.spec import BATCH, PHASES, Fault, Spec, objection

OPTIONS: dict[str, tuple] = {
    "local": ("DiLoCo", "LocalSGD"),
    "fragments": ("one", "modules", "parts"),
    "delay": (0, 1, None),
    "alpha": (0.0, 0.5),
    "drops_overlap": (False, True),
    "outer": ("default", "paper", "per fragment"),
    "outer_scheduler": (False, True),
    "state": ("objects", "callbacks", "optimizer", "none"),
    "counts_first": (False, True),
    "objects": (False, True),
    "scheduler": ("none", "step", "head", "tail", "count"),
    "loader": ("ftkit", "sampler", "stateful", "stream", "none"),
    "accumulate": (1, 2),
    "second_optimizer": ("none", "together"),
    "layout": ("one rank", "three replicas", "copies", "shards"),
    "waits": (False, True),
}
"""The dimensions of a script, each with its simplest value first. Most are fields of `Spec`."""
FAULTS = {
    **{kind: Fault(kind, 1) for kind in ("late start", "kill", "sigterm", "freeze", "hang")},
    **{f"kill in the {phase}": Fault("kill", 1, phase=phase) for phase in PHASES},
    **{kind: Fault(kind, 1) for kind in ("total loss", "preemption")},
}
FEATURES = [(name, value) for name, values in OPTIONS.items() for value in values]
FEATURES += [(name, True) for name in FAULTS]
PAIRS = [
    (a, b)
    for a, b in combinations(sorted(FEATURES, key=lambda one: one[0]), 2)
    if a[0] != b[0] and not {a[0], b[0]} <= FAULTS.keys()
]
_SIMPLEST = {name: values[0] for name, values in OPTIONS.items()}
_MOST_FAULTS = 3
_ROUNDS_PER_FAULT = 6
_CANDIDATES = 4


def spec_of(row: Row, dice: random.Random) -> Spec:
    """Return the script of a row. The dice choose what is not paired, and the places of the faults."""
    layout, names = row["layout"], [name for name in FAULTS if name in row]
    replicas, ranks = 2 + (layout == "three replicas"), 1 + (layout in ("copies", "shards"))
    dice.shuffle(names)
    names.sort(key=lambda name: name != "late start")
    faults = []
    for kind, phase in ((FAULTS[name].kind, FAULTS[name].phase) for name in names):
        if kind in ("freeze", "total loss"):
            phase = dice.choice(("", "", "", *PHASES))
        step, delay = dice.randint(2, 8), 0 if phase else dice.randrange(80)
        faults.append(Fault(kind, step, delay, dice.randrange(replicas), dice.randint(1, 4), phase))
    return Spec(
        **{name: row[name] for name in OPTIONS if name != "layout"},
        by_hand=True,
        replicas=replicas,
        ranks=ranks,
        shards=layout == "shards",
        samples=replicas * ranks * BATCH * row["accumulate"] * 12,
        epochs=1 + _ROUNDS_PER_FAULT * max(len(faults), 1) // 3,
        seeding=dice.choice(("none", "none", "rank")),
        optimizer=dice.choice(("sgd", "adamw")),
        checkpoint_every=dice.choice((1, 3)) * any(fault.hits_all for fault in faults),
        faults=tuple(faults),
    )


def row_of(spec: Spec) -> Row:
    """Return the features that a spec has."""
    layouts = {"shards": spec.shards, "copies": spec.ranks > 1, "three replicas": spec.replicas > 2}
    found = vars(spec) | {"layout": next((name for name, has in layouts.items() if has), "one rank")}
    faults = (
        f"kill in the {one.phase}" if one.kind == "kill" and one.phase else one.kind for one in spec.faults
    )
    return {name: found[name] for name in OPTIONS} | dict.fromkeys(faults, True)


def pairs_of(row: Row) -> set[Pair]:
    return set(combinations(sorted(row.items()), 2))


def _objection(row: Row) -> str:
    return _objection_to(tuple(sorted(row.items())))


@cache
def _objection_to(features: tuple[Feature, ...]) -> str:
    return objection(spec_of(dict(features), random.Random(0)))


def _least_row(pair: Pair) -> Row:
    """Return the simplest row with a pair. Some features need another one."""
    needs = ({}, {"fragments": "modules"}, {"outer": "paper"}, {"loader": "none"})
    rows = [_SIMPLEST | one | other | dict(pair) for one in needs for other in needs]
    return next((row for row in rows if not _objection(row)), rows[-1])


@cache
def inexpressible() -> dict[Pair, str]:
    """Return the pairs that make no right script, with the reason."""
    return {pair: reason for pair in PAIRS if (reason := _objection(_least_row(pair)))}


def array(seed: int = 0) -> list[Spec]:
    """Return scripts that hold all pairs which can be expressed."""
    return cover(missing({}), seed)


def cover(wanted: list[Pair], seed: int) -> list[Spec]:
    """Return scripts that hold these pairs."""
    dice, specs = random.Random(seed), []
    while wanted:
        rows = [_grown(dice.choice(wanted), set(wanted), dice) for _ in range(_CANDIDATES)]
        row = max(rows, key=lambda row: len(pairs_of(row) & set(wanted)))
        wanted = sorted(set(wanted) - pairs_of(row), key=str)
        specs.append(spec_of(row, dice))
    return specs


def _grown(pair: Pair, wanted: set[Pair], dice: random.Random) -> Row:
    """Return a row with this pair, in which each other dimension adds as many wanted pairs as it can."""
    row = _least_row(pair)
    kept = [name for name in FAULTS if name in row]
    for name in [*dice.sample([*OPTIONS, "fault"], len(OPTIONS) + 1)] * 3:
        if name == "fault":
            row = {key: value for key, value in row.items() if key in OPTIONS or key in kept}
            for _ in range(_MOST_FAULTS - len(kept)):
                row = _best(row, [(kind, True) for kind in FAULTS if kind not in row], wanted, dice)
        elif name not in dict(pair):
            row = _best(row, [(name, value) for value in OPTIONS[name]], wanted, dice)
    return row


def _best(row: Row, choices: list[Feature], wanted: set[Pair], dice: random.Random) -> Row:
    def gain(feature: Feature) -> int:
        return sum((feature, other) in wanted or (other, feature) in wanted for other in row.items())

    rows = (row | dict([one]) for one in sorted(dice.sample(choices, len(choices)), key=gain, reverse=True))
    return next(one for one in rows if not _objection(one))


def missing(verdicts: dict[Spec, Verdict]) -> list[Pair]:
    """Return the pairs that can be expressed, but that no script has shown through all its faults."""
    done = set(inexpressible())
    for spec, verdict in verdicts.items():
        if spec.by_hand and verdict.outcome == "equal" and 0 < len(verdict.survived) == len(spec.faults):
            done |= pairs_of(row_of(spec))
    return [pair for pair in PAIRS if pair not in done]


def report(verdicts: dict[Spec, Verdict]) -> list[str]:
    """Return the lines that name each pair which has not equalled plain torch, and the totals."""
    left = missing(verdicts)
    return [
        *(f"NOT COVERED: {' + '.join(map(name_of, pair))}" for pair in left),
        f"{len(FEATURES)} features of local training make {len(PAIRS)} pairs. In {len(verdicts)} scripts:",
        f"{len(PAIRS) - len(inexpressible()) - len(left):>6} equal plain torch through faults",
        f"{len(inexpressible()):>6} cannot be expressed",
        f"{len(left):>6} are not covered",
    ]
