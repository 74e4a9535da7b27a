"""Upper bounds on wall-clock time, which hold exactly only on an idle machine."""

from __future__ import annotations

is_exact = False
"""Whether pytest was started with `--timing`."""
is_marked = False
"""Whether the running test has the marker `timing`."""


def limit(seconds: float, *, relaxed: float | None = None) -> float:
    """Return the bound for a latency that must stay below `seconds` on an idle machine.

    `pytest --timing` uses the exact bound, and needs an idle machine. All other runs allow five more
    seconds, so a busy machine passes and a wait for a long timeout still fails. If the mistake would
    cost less than that, pass a `relaxed` bound below its cost, or the assertion could not fail in those runs.
    """
    assert is_marked, (
        "a test with a time limit needs @pytest.mark.timing, or the exact bound is never checked"
    )
    if is_exact:
        return seconds
    return seconds + 5.0 if relaxed is None else relaxed
