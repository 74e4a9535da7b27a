"""Parse durations with units, such as `500ms` or `1h30m`. ftkit's settings use the same parser."""

from __future__ import annotations

import re
from decimal import Decimal

_UNITS = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), Decimal("0.001")),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), Decimal(1)),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), Decimal(60)),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), Decimal(3600)),
    **dict.fromkeys(("d", "day", "days"), Decimal(86400)),
}
_AMOUNT = re.compile(r"(\d+(?:\.\d*)?|\.\d+) *([a-z]+) *")


def seconds_of(text: str) -> float | None:
    """Convert a duration such as `1h30m` to seconds. Return None unless the text is a duration with units."""
    amounts = _AMOUNT.findall(text.lower())
    if not amounts or _AMOUNT.sub("", text.lower()) or any(unit not in _UNITS for _, unit in amounts):
        return None
    return float(sum(Decimal(number) * _UNITS[unit] for number, unit in amounts))
