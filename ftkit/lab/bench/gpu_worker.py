"""One rank of `ftkit bench gpu`, which trains until it is stopped and injects faults into itself on request.

A request is an empty file `<replica id>.<request>` in the job's folder. Rank 0 of that replica deletes the
file and acts. The requests "init" and "first-bucket" are read at startup. The requests "network" and "syncs"
are read between steps.
"""

from __future__ import annotations

import os
import signal
import socket
import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ftkit.groups.rendezvous import Attempt
from ftkit.groups.sockets import borrow
from ftkit.groups.torch_inside import HashStore
from ftkit.lab.bench.figures import bytes_sent_by_socket, read_flags
from ftkit.lab.bench.host_syncs import counting_host_syncs
from ftkit.lab.bench.trainer import ftkit_stepper, place_of_rank
from ftkit.lab.journal import write
from ftkit.runtime.quorum.connections import Connections

_ARRIVE_S = 1.0
"""How many seconds a replica sleeps before it kills itself, so that its peers are already waiting for it."""

_GRADIENT_BYTES = 2**15
"""A TCP connection is assumed to carry gradients if it sends more than this many bytes in one step."""


class Requests:
    """Receives the benchmark's requests to this rank, such as to inject a fault, and reports the results."""

    def __init__(self, journal: Path) -> None:
        self._journal, self._replica = journal, os.environ["FTKIT_REPLICA_ID"]
        self._is_first_rank = os.environ.get("RANK", "0") == "0"

    def take(self, request: str) -> bool:
        """Return True if the benchmark has made this request, and remove the request."""
        path = self._journal.parent / f"{self._replica}.{request}"
        if not (self._is_first_rank and path.exists()):
            return False
        path.unlink()
        return True

    def log(self, kind: str) -> None:
        """Append a line to the job's journal of faults."""
        write(self._journal / "chaos.jsonl", "fault", kind=kind, replica=self._replica, pid=os.getpid())

    def die(self, request: str) -> None:
        """Log the requested fault in the journal, and kill this process once its peers wait for it."""
        time.sleep(_ARRIVE_S)
        self.log(request)
        os.kill(os.getpid(), signal.SIGKILL)

    def answer(self, name: str, number: float) -> None:
        """Write the numeric answer to a request into a file that the benchmark reads."""
        path = self._journal.parent / f"{self._replica}.{name}.new"
        path.write_text(str(number))
        path.replace(path.with_suffix(".answer"))


def die_in_init(requests: Requests) -> None:
    """Make this process die after the rendezvous, while its peers are initializing the process group."""
    meet = Attempt.meet

    def patched(attempt: Attempt) -> None:
        meet(attempt)
        if attempt.prefix.endswith("/data"):
            requests.die("init")

    Attempt.meet = patched  # type: ignore[method-assign,assignment]


def die_before_first_bucket(requests: Requests) -> None:
    """Make this process die just before its first all-reduce of gradients.

    The NCCL communicator exists by then, but has not yet connected the ranks for large collectives.
    """
    reduce = Connections.reduce

    def patched(connections: Connections, *args: Any, **options: Any) -> dist.Work:
        if options.get("is_bucket"):
            connections.formed()
            requests.die("first-bucket")
        return reduce(connections, *args, **options)

    Connections.reduce = patched  # type: ignore[method-assign,assignment]


def break_network(requests: Requests, step: Callable[[], None], device: torch.device) -> None:
    """Shut down this process's own TCP connections that carry gradients, and report how many there were."""
    emulated = os.environ.get("EMULATED_NETWORK")
    if emulated and device.type == "cuda":  # The emulated NCCL has no sockets, and breaks on request.
        requests.log("network")
        Path(emulated, f"break-nonblocking.{os.getpid()}").touch()
        requests.answer("network", 1)
        return
    before = bytes_sent_by_socket()
    step()
    busy = [d for d, sent in bytes_sent_by_socket().items() if sent - before.get(d, sent) > _GRADIENT_BYTES]
    requests.log("network")
    for connection in filter(None, map(borrow, busy)):
        with connection, suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
    requests.answer("network", len(busy))


def count_syncs(step: Callable[[], None]) -> float:
    """Run five steps, and return the median number of times per step that the CPU waited for the GPU."""
    counts = []
    for _ in range(5):
        with counting_host_syncs() as found:
            step()
        counts.append(len(found))
    return statistics.median(counts)


def main(args: Any) -> None:
    """Train forever as one rank of one replica group."""
    requests = Requests(Path(args.journal))
    if args.over_sockets:  # Fake one host per replica, so that NCCL avoids NVLink and shared memory.
        os.environ.update(
            NCCL_NET="Socket", NCCL_HOSTID=os.environ["FTKIT_REPLICA_ID"], NCCL_MNNVL_ENABLE="0"
        )
    if args.checkpoints:
        os.environ.update(FTKIT_CHECKPOINT_DIR=f"{args.journal}-checkpoints", FTKIT_CHECKPOINT_EVERY="5")
    device = place_of_rank(args)
    if args.ranks > 1:
        dist.init_process_group(args.backend)
    elif args.own_collective:
        dist.init_process_group(args.backend, store=HashStore(), rank=0, world_size=1)
    if args.own_collective:  # From now on, torch and NCCL ignore changes of their environment variables.
        dist.all_reduce(torch.ones(1, device=device))
    if requests.take("init"):
        die_in_init(requests)
    if requests.take("first-bucket"):
        die_before_first_bucket(requests)
    step = ftkit_stepper(args, device)
    while True:
        step()
        if requests.take("network"):
            break_network(requests, step, device)
        if requests.take("syncs"):
            requests.answer("syncs", count_syncs(step))


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(read_flags())
