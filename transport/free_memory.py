"""Find out how much more memory this process may use. ftkit's own modules use this too."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUP = Path("/proc/self/cgroup")
_MEMINFO = Path("/proc/meminfo")
# For each version of cgroups: the files of the limit and of the usage, the counters of memory in use, and
# the prefix of the counters of the page cache.
_VERSION_1 = ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_rss", "total_shmem"), "total_")
_VERSION_2 = ("memory.max", "memory.current", ("anon", "shmem"), "")


def available_memory() -> int:
    """Return the bytes that the host and every limited cgroup of this process can still give.

    The page cache counts as available. It fills a container's limit once the job has read enough data.
    """
    host = _numbers(_MEMINFO)
    free = 1024 * host.get("MemAvailable:", host["MemFree:"])
    used_on_host = 1024 * host["MemTotal:"] - free
    cgroups = _OWN_CGROUP.read_text() if _OWN_CGROUP.exists() else ""
    for controllers, own in re.findall(r"(?m)^\d+:([^:\n]*\bmemory\b[^:\n]*|):/(.*)$", cgroups):
        limit, usage, counters, prefix = _VERSION_1 if controllers else _VERSION_2
        # Controllers of version 1 may share a mount, such as "cpu,memory".
        mounts = filter(Path.is_dir, _CGROUPS.glob("*memory*")) if controllers else ()
        mount = min(mounts, default=_CGROUPS)
        for folder in (mount / group for group in (Path(own), *Path(own).parents)):
            used = _used(folder / usage, counters, prefix)
            with suppress(OSError, ValueError):  # Without a limit, the file is missing or says "max".
                free = min(free, int((folder / limit).read_text()) - (used_on_host if used is None else used))
    return max(0, free)


def _used(usage: Path, counters: tuple[str, ...], prefix: str) -> int | None:
    """Return a cgroup's bytes in use, or None if unknown. Old kernels and sandboxes lack some counters."""
    found = {}
    with suppress(OSError, ValueError, KeyError):
        found = _numbers(usage.with_name("memory.stat"))
        return sum(found[name] for name in counters)
    with suppress(OSError, ValueError):
        cached = sum(found.get(prefix + name, 0) for name in ("active_file", "inactive_file"))
        return int(usage.read_text()) - cached
    return None


def _numbers(file: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, file.read_text().splitlines())}
