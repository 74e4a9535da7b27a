"""Find the folder in which this process has started, because a script may have left it since."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from ftkit.config import child_environment


def start_folders() -> list[Path]:
    """Return the folders at which a relative path among the arguments may start, the likeliest first.

    Python has made a relative path of the script absolute at the start, which shows the folder of that time.
    Otherwise the launcher or the shell is usually still there.
    """
    given = Path(*sys.argv[:1]).parts
    file = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    is_below = 0 < len(given) < len(file.parts) and file.parts[-len(given) :] == given
    start = [file.parents[len(given) - 1]] if is_below else []
    return [*start, Path(), Path(f"/proc/{os.getppid()}/cwd"), Path(child_environment().get("PWD", ""))]
