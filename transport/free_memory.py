"""Find out how much more memory this process may use. ftkit's own modules use this too."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUP = Path("/proc/self/cgroup")


def available_memory() -> int:
    """Return the bytes that the host and every limited cgroup (version 2) of this process can still give.

    The page cache counts as available. It fills a container's limit once the job has read enough data.
    """
    free = 1024 * _numbers(Path("/proc/meminfo"))["MemAvailable:"]
    for own in re.findall(r"(?m)^0::/(.*)$", _OWN_CGROUP.read_text() if _OWN_CGROUP.exists() else ""):
        for group in (Path(own), *Path(own).parents):
            with suppress(OSError, ValueError):  # Without a limit, the file is missing or says "max".
                used = _numbers(_CGROUPS / group / "memory.stat")
                limit = int((_CGROUPS / group / "memory.max").read_text())
                free = min(free, limit - used["anon"] - used["shmem"])
    return free


def _numbers(file: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, file.read_text().splitlines())}
