"""Name the unfixed faults that generated scripts have found, and choose the seeds that each commit runs."""

from __future__ import annotations

import random
from itertools import count, islice

from tests.generated.spec import Spec, draw
from tests.simulation.seeds import commit


def known_fault(spec: Spec) -> str:
    """Return the unfixed fault that a spec may run into, or "" if it must pass."""
    if spec.front == "lightning" and spec.buffers == "counter":
        return (
            "under Lightning, a pre-hook of the optimizer runs before the forward pass, and in the third "
            "step it reads the first replica's buffers instead of its own"
        )
    return ""


def is_settled(spec: Spec) -> bool:
    """Return whether enough specs of this kind have passed for a failure to point at a recent change.

    Widen this after a long run of `scripts/generate.py` without a failure.
    """
    has_usual_faults = all(fault.kind in ("kill", "error") for fault in spec.faults)
    return spec.front == "plain" and spec.ranks == 1 and has_usual_faults and not known_fault(spec)


def fresh_seeds(number: int) -> list[int]:
    """Return seeds of settled specs that follow from the commit's hash."""
    first = random.Random(commit()).randrange(10**9)
    return [*islice((seed for seed in count(first) if is_settled(draw(seed))), number)]
