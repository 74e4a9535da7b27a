"""Name the faults of ftkit that generated scripts have found, and that are not fixed yet."""

from __future__ import annotations

from tests.generated.spec import Spec


def known_fault(spec: Spec) -> str:
    """Return the unfixed fault that a spec may run into, or "" if it must pass."""
    if spec.front == "lightning" and spec.buffers == "counter":
        return (
            "a replica adopts the first one's buffers whenever ftkit saves the state between two steps, and "
            "under Lightning a pre-hook of the optimizer reads them before the next forward pass"
        )
    return ""
