"""Helpers that the benchmarks share: worker flags, result formatting, and the kernel's counters."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import multiprocessing
import os
import re
import socket
import statistics
import struct
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from ftkit.dashboard.text import table
from ftkit.groups.sockets import Descriptor, borrow, open_sockets

Row = dict[str, Any]
Progress = Callable[[str], None]
"""A callback that reports the progress of a benchmark to the user."""

_BYTES_SENT = 200
"""Where to find the number of sent bytes in a socket's `TCP_INFO` data.

This is the byte offset of `tcpi_bytes_sent` in `struct tcp_info`. Linux has had the field since 4.19.
"""


def write_flags(**flags: object) -> str:
    """Encode the settings of a benchmark worker as a single command-line argument."""
    return json.dumps(flags, default=str)


def exit_with_parent() -> None:
    """End this child of `multiprocessing` when its parent dies, so that a killed benchmark leaves nothing."""

    def wait() -> None:
        if (parent := multiprocessing.parent_process()) is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def chosen(args: Namespace, *names: str) -> Row:
    """Return the named command-line arguments as a dict, to include them in the results."""
    return {name: getattr(args, name) for name in names}


def median(values: Sequence[float]) -> float:
    """Return the median, rounded for display."""
    return round(statistics.median(values), 4)


def spread(values: Sequence[float]) -> list[float]:
    """Return the [median, minimum, maximum] of the values."""
    return [median(values), round(min(values), 4), round(max(values), 4)]


def interval(values: Sequence[float]) -> list[float]:
    """Return the median and its confidence interval of 95%, which narrows with more values, unlike a range.

    With up to eight values, the interval is their range.
    """
    outside = max(0, int((len(values) - 1.96 * math.sqrt(len(values))) / 2))
    return spread(sorted(values)[outside : len(values) - outside])


class Turn(NamedTuple):
    """The usual step of a block of steps, and the CPU time of one rank in it, in milliseconds."""

    step_ms: float
    cpu_ms: float


def compare_turns(plain: str, theirs: Sequence[Turn], ours: Sequence[Turn]) -> Row:
    """Compare the steps and the CPU times of two jobs that have taken turns, like `compare`."""
    pairs = [*zip(theirs, ours, strict=True)]
    ratios = [own.cpu_ms / other.cpu_ms for other, own in pairs]
    return {
        **compare(plain, [(other.step_ms, own.step_ms) for other, own in pairs]),
        f"{plain}_cpu_ms": median([turn.cpu_ms for turn in theirs]),
        "step_cpu_ms": median([turn.cpu_ms for turn in ours]),
        "cpu_ratio_p50": median(ratios),
        "cpu_ratio_interval": interval(ratios),
    }


def compare(plain: str, pairs_ms: Sequence[tuple[float, float]]) -> Row:
    """Compute how much slower a step is with ftkit, both in milliseconds and as a ratio.

    Each pair in `pairs_ms` is (step time without ftkit, step time with ftkit). `plain` names the baseline in
    the result keys, for example "ddp".
    """
    extra = [kit - own for own, kit in pairs_ms]
    ratio = [kit / own for own, kit in pairs_ms]
    return {
        f"{plain}_p50_ms": median([own for own, _ in pairs_ms]),
        "step_p50_ms": median([kit for _, kit in pairs_ms]),
        "overhead_p50_ms": median(extra),
        "overhead_spread_ms": spread(extra),
        "ratio_p50": median(ratio),
        "ratio_spread": spread(ratio),
        "ratio_interval": interval(ratio),
    }


def as_text(result: Row) -> str:
    """Format benchmark results as text, showing each list of dicts as a table.

    The per-trial rows under the key "each" are omitted; they appear only in the JSON output.
    """
    lines: list[str] = []
    for name, value in result.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            heads = [key for key in dict.fromkeys(itertools.chain(*value)) if key != "error"]
            rows = [[str(row.get(key, "-")) for key in heads] for row in value]
            lines += [*table([heads, *rows]), ""] if name != "each" else []
            lines += [f"failed: {row['error']}" for row in value if "error" in row]
        else:
            lines.append(f"{name:26} {value}")
    return "\n".join(lines)


def memory(field: str, pid: int | str = "self") -> int:
    """Return a memory field of a process's status, such as VmRSS, in bytes."""
    found = re.search(rf"^{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
    return int(found[1]) << 10 if found is not None else 0


def family_of(*pids: int) -> list[int]:
    """Return some processes and all their descendants. One scan of the host's processes serves all."""
    parents = {process.pid: process.info["ppid"] for process in psutil.process_iter(["ppid"])}
    family = [*pids]
    for member in family:
        family += [pid for pid, parent in parents.items() if parent == member]
    return family


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time that these processes and their living descendants have used, in all threads."""
    total = 0.0
    for member in family_of(*pids):
        with contextlib.suppress(OSError):
            total += time.clock_gettime(~member << 3 | 2)  # This is Linux's id of the process's CPU clock.
    return total


def reset_peaks(pids: Sequence[int]) -> None:
    """Make the kernel forget the peak memory of these processes."""
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def bytes_sent() -> int:
    """Return the total bytes sent over the open TCP connections of this process, from `TCP_INFO`."""
    return sum(bytes_sent_by_socket().values())


def bytes_sent_by_socket() -> dict[Descriptor, int]:
    """Return the bytes sent over each open TCP connection of this process."""
    sent = {}
    for descriptor in {found.inode: found for found in open_sockets()}.values():
        connection = borrow(descriptor)
        if connection is None:
            continue
        with connection:
            if connection.family != socket.AF_UNIX and connection.type == socket.SOCK_STREAM:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_SENT + 8)
                sent[descriptor] = struct.unpack_from("Q", info, _BYTES_SENT)[0]
    return sent
