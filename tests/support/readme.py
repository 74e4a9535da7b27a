"""The script that the README ports in two stages."""

import re
from pathlib import Path

TEXT = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def script(stage: int) -> str:
    """Return the script after the first or the second stage. Stage 0 is the script for DDP."""
    first, second = re.findall(r"^```diff\n(.*?)^```", TEXT, flags=re.S | re.M)
    dropped = "-" if stage else "+"
    source = "".join(f"{line[1:]}\n" for line in first.splitlines() if not line.startswith(dropped))
    for old, new in re.findall(r"^-(.*\n)((?:\+.*\n)*)", second, flags=re.M) if stage == 2 else ():
        assert old in source
        source = source.replace(old, re.sub(r"(?m)^\+", "", new))
    return source
