"""Name the unfixed faults that generated scripts have found, and choose the seeds that each commit runs."""

from __future__ import annotations

import random
from itertools import count, islice

from tests.generated.spec import Spec, draw
from tests.simulation.seeds import commit


def known_faults(spec: Spec) -> dict[str, str]:
    """Return the unfixed faults that a spec may run into, by the kind of the verdict that shows them."""
    has_absence = not spec.waits and any(f.kind in ("kill", "sigterm", "freeze") for f in spec.faults)
    found = {}
    if spec.front == "lightning" and spec.buffers == "counter":
        found["usage"] = (
            "under Lightning, a pre-hook of the optimizer runs before the forward pass, and in the third "
            "step it reads the first replica's buffers instead of its own"
        )
    if has_absence and spec.loader == "stream" and spec.scheduler == "step":
        found["rate"] = "the epochs of a stream get longer, and the schedule passes its end with a warning"
    if has_absence and spec.accumulate > 1:
        found["weights"] = (
            "if a copied batch shares a step with real ones, it counts in its rank's gradient but not in "
            "that rank's weight, which differs from DDP's padding"
        )
    if has_absence and spec.accumulate > 1 and spec.values:
        found["stats"] = "a salvaged step keeps the metrics that were averaged with the dead replica"
    return found


def is_settled(spec: Spec) -> bool:
    """Return whether enough specs of this kind have passed for a failure to point at a recent change.

    Widen this after a long run of `scripts/generate.py` without a failure.
    """
    is_simple = spec.front == "plain" and spec.ranks == 1 and not (spec.workers or spec.stops_early)
    return is_simple and all(f.kind in ("kill", "error") for f in spec.faults) and not known_faults(spec)


def fresh_seeds(number: int) -> list[int]:
    """Return seeds of settled specs that follow from the commit's hash."""
    first = random.Random(commit()).randrange(10**9)
    return [*islice((seed for seed in count(first) if is_settled(draw(seed))), number)]
