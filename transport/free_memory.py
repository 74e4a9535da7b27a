"""Find out how much more memory this process may use. ftkit's own modules use this too."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUP = Path("/proc/self/cgroup")
_MEMINFO = Path("/proc/meminfo")
# For each version of cgroups: the controller's folder, its limit file, and the counters of memory in use.
_CONTROLLERS = {
    "": ("memory.max", ("anon", "shmem")),
    "memory": ("memory.limit_in_bytes", ("total_rss", "total_shmem")),
}


def available_memory() -> int:
    """Return the bytes that the host and every limited cgroup of this process can still give.

    The page cache counts as available. It fills a container's limit once the job has read enough data.
    """
    host = _numbers(_MEMINFO)
    free = 1024 * host.get("MemAvailable:", host["MemFree:"])
    cgroups = _OWN_CGROUP.read_text() if _OWN_CGROUP.exists() else ""
    for controller, own in re.findall(r"(?m)^\d+:(memory|):/(.*)$", cgroups):
        limit, counters = _CONTROLLERS[controller]
        for group in (Path(own), *Path(own).parents):
            folder = _CGROUPS / controller / group
            with suppress(OSError, ValueError):  # Without a limit, the file is missing or says "max".
                used = _numbers(folder / "memory.stat")
                free = min(free, int((folder / limit).read_text()) - sum(used.get(c, 0) for c in counters))
    return free


def _numbers(file: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, file.read_text().splitlines())}
