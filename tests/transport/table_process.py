"""One of three processes in the table of faults. It uses only torch and the transport, as the manual shows.

Each line of its input is a JSON list with a method of `Peer` and the arguments. Each answer is a JSON line.
"""

from __future__ import annotations

import ctypes
import json
import os
import sys
import time
from typing import Any

import torch
import torch.distributed as dist

from transport import DistributedTransport, HTTPTransport, Progress, TransportError
from transport.pg import Group

CLONE_NEWNET = 0x40000000


def state(factor: int) -> dict[str, torch.Tensor]:
    return {f"layer{i}": (torch.arange(1 << 20, dtype=torch.int32) + i + 1) * factor for i in range(6)}


class Peer:
    def __init__(self, kind: str, rank: int, address: str, store: str) -> None:
        self.tensors, self.group = state(0), None
        options: dict[str, Any] = {"token": "secret", "bind": address, "chunk_bytes": 1 << 20}
        self.transport = (HTTPTransport if kind == "http" else DistributedTransport)(**options)
        if isinstance(self.transport, DistributedTransport):
            os.environ["GLOO_SOCKET_IFNAME"] = "e0"
            dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=3)
            self.group = Group.of(dist.group.WORLD, "three")
            self.transport.configure(self.group)

    def publish(self) -> None:
        self.tensors = state(1)
        self.transport.publish("v", self.tensors)

    def withdraw(self) -> float:
        """Withdraw the state, overwrite it, and return how many seconds the withdrawal took."""
        begun = time.monotonic()
        self.transport.withdraw()
        took = time.monotonic() - begun
        self.clear()
        return took

    def fetch(self, sources: list[str], deadline_s: float) -> dict[str, Any]:
        """Fetch the state and judge it. The tensors are zero afterwards, so that a late write shows."""
        begun, seen = time.monotonic(), list[Progress]()
        try:
            self.transport.fetch(sources, "v", self.tensors, deadline_s=deadline_s, progress=seen.append)
            error = ""
        except TransportError as raised:
            error = repr(raised)
        took, is_right = time.monotonic() - begun, self.equals(1)
        self.clear()
        return {
            "outcome": "error" if error else "right" if is_right else "wrong",
            "error": error,
            "took": took,
            "over_group": bool(seen and seen[-1].bytes_over_group),
            "aborted": self.group is not None and self.group.ended,
        }

    def clear(self) -> None:
        for tensor in self.tensors.values():
            tensor.zero_()

    def equals(self, factor: int) -> bool:
        return all(map(torch.equal, self.tensors.values(), state(factor).values()))


if __name__ == "__main__":
    kind, rank, namespace, address, store = sys.argv[1:]
    torch.set_num_threads(1)
    with open(f"/run/netns/{namespace}", "rb") as file:  # `ip netns exec` would bypass the fork server.
        assert ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET) == 0
    peer = Peer(kind, int(rank), address, store)
    with peer.transport:
        print(json.dumps(peer.transport.address), flush=True)
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(peer, method)(*arguments)), flush=True)
