"""Upper bounds on wall-clock time, which hold exactly only on an idle machine."""

from __future__ import annotations

is_exact = False
"""Whether pytest was started with `--timing`."""
is_marked = False
"""Whether the running test has the marker `timing`."""


def limit(seconds: float) -> float:
    """Return the bound for a latency that must stay below `seconds` on an idle machine.

    `make timing` runs the marked tests one at a time with the exact bound. All other runs allow five more
    seconds, so a busy machine passes and a wait for a long timeout still fails.
    """
    assert is_marked, (
        "a test with a time limit needs @pytest.mark.timing, or the exact bound is never checked"
    )
    return seconds if is_exact else seconds + 5.0
