"""Build a covering array, whose few scripts hold every pair of features, and count what a run has covered."""

from __future__ import annotations

import random
import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache
from itertools import combinations, product

from tests.generated.features import (
    DIMENSIONS,
    LOADERS,
    OF_PEERS,
    ONE_GROUP,
    SIMPLEST,
    Feature,
    Row,
    completed,
    name_of,
    row_of,
    spec_of,
    timed,
)
from tests.generated.judge import Verdict
from tests.generated.spec import FRONTS, Spec, objections

Pair = tuple[Feature, Feature]
"""Two features of different dimensions, in the order of the dimensions' names."""

FEATURES = [(name, value) for name in sorted(DIMENSIONS) for value in DIMENSIONS[name]]
PAIRS = [
    pair
    for pair in combinations(FEATURES, 2)
    if len(names := dict(pair).keys()) == 2 and not (names & ONE_GROUP and names & OF_PEERS)
]
_OF_ONE_GROUP = {pair for pair in PAIRS if dict(pair).keys() & ONE_GROUP}
_LOCAL = [("local", kind) for kind in DIMENSIONS["local"]]
REFUSALS: dict[Pair, str] = {
    (("drop_last", True), ("loader", "ftkit")): "DataLoader does not support drop_last",
    **{(("accumulate", 2), local): "local training does not support accumulate" for local in _LOCAL},
    **{
        (local, ("snapshots", True)): "snapshot_dir does not work with DiLoCo or LocalSGD" for local in _LOCAL
    },
    **{
        (("loader", loader), local): "ftkit.prepare .* do not work with local training"
        for loader, local in product(LOADERS, _LOCAL)
        if loader not in ("ftkit", "none")
    },
}
"""The pairs that ftkit refuses at setup, and what its error must say. Any other refusal is a failure."""
_CANDIDATES = 6
"""Each row is the best of this many."""


def pairs_of(row: Row) -> set[Pair]:
    """Return the pairs that a row tests. One group is no evidence for features that also have to heal."""
    found = set(combinations(sorted(row.items()), 2))
    return found & _OF_ONE_GROUP if row.keys() & ONE_GROUP else found


def _reasons_against(row: Row, wanted: Pair | None = None) -> list[str]:
    row = completed(row)
    features = row.items()
    is_refused = any(a in features and b in features and (a, b) != wanted for a, b in REFUSALS)
    reasons = {
        "the script would need a pair that is refused": is_refused,
        "only a restarted replica takes the stages of a join": "join" in row and row["fault"] == "freeze",
    }
    return objections(spec_of(row)) + [reason for reason, applies in reasons.items() if applies]


def _surroundings(pair: Pair) -> Iterator[Row]:
    """Yield the pair with each choice of the features that another feature may need."""
    fronts = [value for name, value in pair if name == "front"] or FRONTS
    loaders = [value for name, value in pair if name == "loader"] or LOADERS
    needed = {"plan": "multiple"} if "resumes_on" in dict(pair) else {}
    needed |= {"optimizer": "adamw"} if pair == (("fused", True), ("layout", "shards")) else {}
    for more in ((), ("waits",), ("drop_last",)):
        for front, loader in product(fronts, loaders):
            yield {"front": front, "loader": loader, **needed, **dict.fromkeys(more, True), **dict(pair)}


@cache
def inexpressible() -> dict[Pair, str]:
    """Return the pairs for which the generator has no script, with the reason."""
    return {pair: reason for pair in PAIRS if (reason := reason_against(pair))}


def reason_against(pair: Pair, **fixed: object) -> str:
    """Return why no script has this pair and the `fixed` features, or "" if one does."""
    wanted = None if fixed else pair
    if not all(_reasons_against(row | fixed, wanted) for row in _surroundings(pair)):
        return ""
    reasons = [_reasons_against(row | fixed, wanted) for row in _surroundings(pair)]
    counts = Counter(reason for some in reasons for reason in some)
    return max(min(reasons, key=len), key=counts.get)


def starts(pair: Pair, **fixed: object) -> Iterator[Row]:
    """Yield the simplest rows that have this pair and the `fixed` features."""
    return (row | fixed for row in _surroundings(pair) if not _reasons_against(row | fixed))


def array(seed: int = 0) -> list[Spec]:
    """Return scripts that hold all pairs which can be expressed."""
    return cover(missing({}), seed)


def cover(pairs: list[Pair], seed: int) -> list[Spec]:
    """Return scripts that hold these pairs. A refused pair gets a script without optional features."""
    dice, rows = random.Random(seed), []
    left = [pair for pair in pairs if pair not in REFUSALS]
    while left:
        wanted = set(left)
        candidates = [grown(dice.choice(left), wanted, dice) for _ in range(_CANDIDATES)]
        rows.append(max(candidates, key=lambda row: len(pairs_of(row) & wanted)))
        covered = pairs_of(rows[-1])
        left = [pair for pair in left if pair not in covered]
    for pair in filter(REFUSALS.get, pairs):
        rows.append(completed(next(row for row in _surroundings(pair) if not _reasons_against(row, pair))))
    return [timed(spec_of(row), dice) for row in rows]


def grown(pair: Pair, wanted: set[Pair], dice: random.Random, dimensions=DIMENSIONS, **fixed: object) -> Row:
    """Return a row with this pair, in which each other dimension adds as many wanted pairs as it can."""
    firsts = [row | fixed for row in _surroundings(pair) if row.keys() <= {*dimensions, *dict(pair)}]
    dice.shuffle(firsts)
    row = SIMPLEST | next(row for row in firsts if not _reasons_against(row))
    free = [name for name in dimensions if name not in dict(pair) | fixed]
    if pair in _OF_ONE_GROUP:
        wanted = wanted & _OF_ONE_GROUP
    else:
        free = [name for name in free if name not in ONE_GROUP]
    for name in dice.sample(free, len(free)) * 2:
        others = {key: value for key, value in row.items() if key != name}
        values = [None] * (name not in SIMPLEST) + dice.sample(dimensions[name], len(dimensions[name]))
        values.sort(key=lambda value: -_gain((name, value), others, wanted))
        options = (others if value is None else others | {name: value} for value in values)
        row = next(option for option in options if option == row or not _reasons_against(option))
    return completed(row)


def _gain(feature: Feature, others: Row, wanted: set[Pair]) -> int:
    return sum((feature, other) in wanted or (other, feature) in wanted for other in others.items())


def refused_pair(spec: Spec, verdict: Verdict) -> set[Pair]:
    """Return the pair that has caused a refusal, or nothing if the error names none."""
    return {
        pair for pair in pairs_of(row_of(spec)) & REFUSALS.keys() if re.search(REFUSALS[pair], verdict.reason)
    }


def covered_by(spec: Spec, verdict: Verdict) -> set[Pair]:
    """Return the pairs for which a verdict is evidence."""
    if verdict.outcome == "refused":
        return refused_pair(spec, verdict)
    if verdict.outcome != "equal" or not 0 < len(verdict.survived) == len(spec.faults):
        return set()
    row = row_of(spec)
    if not verdict.loaded_snapshot:
        row.pop("snapshots", None)
    return pairs_of(row) - REFUSALS.keys()


def missing(verdicts: dict[Spec, Verdict]) -> list[Pair]:
    """Return the pairs that can be expressed, but that these verdicts do not cover."""
    done = set(inexpressible()).union(*(covered_by(*item) for item in verdicts.items()))
    return [pair for pair in PAIRS if pair not in done]


def report(verdicts: dict[Spec, Verdict]) -> list[str]:
    """Return the lines that name each pair which has not equalled plain torch, and the totals."""
    left = missing(verdicts)
    refused = [pair for pair in REFUSALS if pair not in left]
    groups = defaultdict(list)
    for pair, reason in inexpressible().items():
        groups[f"Not expressed, because {reason}"].append(pair)
    lines = []
    for title, pairs in (groups | {"Refused at setup": refused, "NOT COVERED": left}).items():
        if names := ", ".join(" + ".join(map(name_of, pair)) for pair in pairs):
            lines += textwrap.wrap(f"{title} ({len(pairs)}): {names}", 110, subsequent_indent="    ")
    equal = len(PAIRS) - len(inexpressible()) - len(refused) - len(left)
    return [
        *lines,
        f"{len(FEATURES)} features make {len(PAIRS)} pairs. In {len(verdicts)} scripts:",
        f"{equal:>6} equal plain torch through faults",
        f"{len(refused):>6} are refused at setup",
        f"{len(inexpressible()):>6} cannot be expressed",
        f"{len(left):>6} are not covered",
    ]
