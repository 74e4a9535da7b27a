"""Name the faults of ftkit that generated scripts have found, and that are not fixed yet."""

from __future__ import annotations

from tests.generated.spec import Spec


def known_fault(spec: Spec) -> str:
    """Return the unfixed fault that a spec may run into, or "" if it must pass."""
    return ""
