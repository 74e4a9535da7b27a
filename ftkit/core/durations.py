"""Format a duration for the launcher's messages, the status and the reports."""

from __future__ import annotations


def duration(seconds: float) -> str:
    """Format a duration, for example as 0.4 s, 12 s, 3m 20s, 2h 5m or 4d 1h."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = int(seconds)
    for unit, smaller, size, small in (("d", "h", 86400, 3600), ("h", "m", 3600, 60), ("m", "s", 60, 1)):
        if whole >= size:
            return f"{whole // size}{unit} {whole % size // small}{smaller}"
    return f"{whole} s"
