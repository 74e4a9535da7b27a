"""Compare the speed of ftkit's state transfer with that of a raw socket.

The benchmark also measures the CPU time and memory of the sender and the receiver. All transfer methods
alternate within one run, and use the same two processes and tensors. Each reported ratio divides two medians.
"""

from __future__ import annotations

import importlib.util
import multiprocessing
import os
from argparse import Namespace
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from ftkit.errors import FtkitError
from scripts.bench.figures import Progress, Row
from scripts.bench.transfer_bytes import measure_bytes
from scripts.bench.transfer_side import Side, Spent
from scripts.bench.transfer_ways import WAYS
from transport.free_memory import available_memory

SNAPSHOTS = ("http_snapshot", "same_host_snapshot")
THEIRS = tuple(name for name in WAYS if name.startswith("torchft"))
OURS = tuple(name for name in WAYS if name not in THEIRS)
SLACK = 2 << 30
"""The bytes of memory needed in addition to the copies of the state.

This covers two processes that have imported torch, and buffers for data that is not received in place.
"""


def measure(args: Namespace, progress: Progress) -> Row:
    """Time each way of transferring a training state, for each size in `args.sizes` (in MiB).

    Every combination runs once to warm up. It is then measured `args.reps` times.
    """
    results: list[Row] = []
    notes: list[str] = []
    methods = list(OURS)
    if importlib.util.find_spec("torchft") is None:
        notes.append("torchft is not installed")
    else:
        methods += THEIRS
    for size in args.sizes:
        need = 3 * (size << 20) + SLACK
        free = available_memory()
        if need > free:
            notes.append(f"{size} MiB skipped: needs {need >> 20} MiB of memory, {free >> 20} available")
            progress(notes[-1])
            continue
        results += _measure_size(size, methods, args.reps, notes, progress)
    progress("counting the bytes that a source sends")
    return {
        "cpus": len(os.sched_getaffinity(0)),
        "reps": args.reps,
        "results": results,
        "sent": measure_bytes(),
        "notes": notes,
    }


class TransferTurn(NamedTuple):
    """The time and memory that one transfer used.

    A transfer has three phases. The sender makes the state available, the receiver downloads the state, and
    the sender stops serving the state.
    """

    opened: Spent
    received: Spent
    closed: Spent
    """The sender's total time and memory, from publishing the state until withdrawing it."""


def _measure_size(
    size: int, methods: Sequence[str], reps: int, notes: list[str], progress: Progress
) -> list[Row]:
    rounds: dict[str, list[TransferTurn]] = {name: [] for name in methods}
    spawn = multiprocessing.get_context("spawn")
    with Side(ctx=spawn) as here, Side(ctx=spawn) as there:
        source = here.hold(size << 20, source=True)
        receiver = there.hold(size << 20, source=False)
        right = source.digest()
        for turn in range(reps + 1):
            for name in [*rounds]:
                try:
                    if name in THEIRS and available_memory() < (size << 20) + SLACK // 2:
                        raise MemoryError("skipped: not enough memory for its copy of the state")
                    address, opened = source.open(name, str(turn))
                    received = receiver.receive(name, str(turn), address)
                    done = TransferTurn(opened, received, source.close())
                except Exception as error:  # torchft's transports may raise any exception.
                    if name not in THEIRS:
                        raise FtkitError(f"the transfer method {name} has failed: {error!r}") from error
                    notes.append(f"{size} MiB: {name}: {error!r}"[:500])
                    del rounds[name]
                    continue
                if name != "memcpy" and receiver.digest() != right:
                    raise FtkitError(f"the transfer method {name} delivered corrupted data")
                if turn:
                    rounds[name].append(done)
                    progress(f"{size} MiB, round {turn} of {reps}, {name}: {received.seconds:.3f} s")
    return [_figures(name, size, each, rounds["raw1"]) for name, each in rounds.items()]


def _figures(name: str, size: int, turns: Sequence[TransferTurn], raw: Sequence[TransferTurn]) -> Row:
    nbytes = size << 20
    times = sorted(turn.received.seconds for turn in turns)
    raw_cpu = median(turn.closed.cpu_s + turn.received.cpu_s for turn in raw)

    def extra_sizes(answers: Sequence[Spent]) -> float | None:
        known = [answer.extra_bytes for answer in answers if answer.extra_bytes is not None]
        return round(median(known) / nbytes, 4) if known else None

    at_source = extra_sizes([turn.closed for turn in turns])
    if at_source is not None and name in SNAPSHOTS:
        at_source += 1  # Add the snapshot's memory, which is reused from one round to the next.
    return {
        "method": name,
        "size_mib": size,
        "gb_s": round(nbytes / median(times) / 1e9, 3),
        "gb_s_min": round(nbytes / times[-1] / 1e9, 3),
        "gb_s_max": round(nbytes / times[0] / 1e9, 3),
        "ratio_to_raw1": round(median(turn.received.seconds for turn in raw) / median(times), 3),
        "publish_s": round(median(turn.opened.seconds for turn in turns), 4),
        "extra_memory_source": at_source,
        "extra_memory_receiver": extra_sizes([turn.received for turn in turns]),
        "source_cpu_ratio": round(median(t.closed.cpu_s for t in turns) / raw_cpu, 3) if raw_cpu else None,
    }
