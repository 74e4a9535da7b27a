"""One rank of `bench gpu`, which trains with ftkit and injects faults into itself when it is called."""

from __future__ import annotations

import os
import signal
import socket
import statistics
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ftkit.groups.rendezvous import Attempt
from ftkit.groups.sockets import borrow
from ftkit.groups.torch_inside import HashStore
from ftkit.runtime.quorum.connections import Connections
from scripts.bench.figures import bytes_sent_by_socket
from scripts.bench.host_syncs import counting_host_syncs
from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit

_ARRIVE_S = 1.0
"""How many seconds a replica sleeps before it kills itself, so that its peers are already waiting for it."""

_GRADIENT_BYTES = 2**15
"""A TCP connection is assumed to carry gradients if it sends more than this many bytes in one step."""


class WithFaults(WithFtkit):
    """A rank with the options of `gpu.Variant`."""

    def __init__(self, flags: Any) -> None:
        if flags.over_sockets:  # Fake one host per replica, so that NCCL avoids NVLink and shared memory.
            os.environ.update(
                NCCL_NET="Socket", NCCL_HOSTID=os.environ["FTKIT_REPLICA_ID"], NCCL_MNNVL_ENABLE="0"
            )
        if flags.checkpoints:
            os.environ.update(FTKIT_CHECKPOINT_DIR=f"{flags.journal}-checkpoints", FTKIT_CHECKPOINT_EVERY="5")
        super().__init__(flags)

    def wrap(self) -> None:
        """Run a collective first, if asked. torch and NCCL then ignore changes of their variables."""
        if self.flags.own_collective:
            if self.flags.ranks == 1:
                dist.init_process_group(self.flags.backend, store=HashStore(), rank=0, world_size=1)
            dist.all_reduce(torch.ones(1, device=self.flags.device))
        super().wrap()

    def _die(self) -> None:
        """Kill this process once its peers wait for it."""
        time.sleep(_ARRIVE_S)
        self.log("fault", kind="death")
        os.kill(os.getpid(), signal.SIGKILL)

    def die_in_init(self) -> None:
        """Make this process die after the rendezvous, while its peers are initializing the process group."""
        meet = Attempt.meet

        def patched(attempt: Attempt) -> None:
            meet(attempt)
            if attempt.prefix.endswith("/data"):
                self._die()

        Attempt.meet = patched  # type: ignore[method-assign,assignment]

    def die_before_first_bucket(self) -> None:
        """Make this process die just before its first all-reduce of gradients.

        The NCCL communicator exists by then, but has not yet connected the ranks for large collectives.
        """
        reduce = Connections.reduce

        def patched(connections: Connections, *args: Any, **options: Any) -> dist.Work:
            if options.get("is_bucket"):
                connections.formed()
                self._die()
            return reduce(connections, *args, **options)

        Connections.reduce = patched  # type: ignore[method-assign,assignment]

    def break_network(self) -> int:
        """Shut down this process's own TCP connections that carry gradients, and return their number."""
        emulated = os.environ.get("EMULATED_NETWORK")
        if emulated and self.flags.device == "cuda":  # The emulated NCCL has no sockets.
            self.log("fault", kind="network")
            Path(emulated, f"break-nonblocking.{os.getpid()}").touch()
            return 1
        before = bytes_sent_by_socket()
        self.step()
        busy = [
            d for d, sent in bytes_sent_by_socket().items() if sent - before.get(d, sent) > _GRADIENT_BYTES
        ]
        self.log("fault", kind="network")
        for connection in filter(None, map(borrow, busy)):
            with connection, suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        return len(busy)

    def count_syncs(self) -> float:
        """Run five steps, and return the median number of times per step that the CPU waited for the GPU."""
        counts = []
        for _ in range(5):
            with counting_host_syncs() as found:
                self.step()
            counts.append(len(found))
        return statistics.median(counts)


if __name__ == "__main__":
    WithFaults(read_flags()).run()
