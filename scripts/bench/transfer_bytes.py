"""Measure whether a state transfer sends any data more than once.

Two scenarios are tested. In the first, the state has many views of one tensor. In the second, several joining
replicas download the state at once. Everything runs in one process, because byte counts do not depend on
scheduling. The counts include the state and its manifest (metadata), but not the few hundred bytes of headers
and checksums.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final

import torch

from ftkit.groups.torch_inside import HashStore
from scripts.bench.figures import Row
from scripts.bench.transfer_ways import LIMIT_S, in_threads, join_gloo
from transport import DistributedTransport, HTTPTransport, Progress, Transport, encode
from transport.state.manifest import dump

VIEWS: Final = 1000
JOINERS: Final = 4
JOINERS_MIB: Final = 64
_OPTIONS: dict[str, Any] = {"token": "bench", "chunk_bytes": 1 << 20, "same_host": False}


def measure_bytes() -> list[Row]:
    """Run the scenarios, and return one row of results for each.

    A row gives the bytes that the sender sent. It also gives that number divided by the size of the state,
    which is ideally 1.
    """
    return [_views("http"), _views("gloo"), _joiners()]


def _row(what: str, method: str, sent: int, size: int) -> Row:
    return {"what": what, "method": method, "sent_bytes": sent, "sent_sizes": round(sent / size, 4)}


def _fetch(transport: Transport, source: str, into: object, joiners: Sequence[str] = ()) -> int:
    """Fetch the state, and return the number of bytes that came from the source."""
    seen: list[Progress] = []
    transport.fetch([source], "v", into, deadline_s=LIMIT_S, progress=seen.append, joiners=joiners)
    return next(peer.bytes_received for peer in seen[-1].sources if peer.address == source)


def _views(method: str) -> Row:
    flat = torch.rand(1_000_000)
    views = [flat[i * 100 : i * 100 + 900_000] for i in range(VIEWS)]
    ends = [DistributedTransport(**_OPTIONS) for _ in range(2)]
    if method == "gloo":  # Without a process group, everything is sent over HTTP.
        store = HashStore()
        in_threads(lambda rank: join_gloo(ends[rank], store, rank), 2)()
    with ends[0] as source, ends[1] as receiver:
        source.publish("v", views)
        sent = _fetch(receiver, source.address, None)
    manifest = len(dump(encode(views, version="v").manifest))
    return _row(f"4 MB in {VIEWS} views of one tensor", method, sent + manifest, flat.nbytes)


def _joiners() -> Row:
    size = JOINERS_MIB << 20

    def fetch(number: int) -> int:
        into = {"w": torch.zeros(size, dtype=torch.uint8)}
        return _fetch(joiners[number], source.address, into, [joiner.address for joiner in joiners])

    with ExitStack() as stack:
        source, *joiners = (stack.enter_context(HTTPTransport(**_OPTIONS)) for _ in range(1 + JOINERS))
        source.publish("v", {"w": torch.randint(0, 256, (size,), dtype=torch.uint8)})
        sent = sum(in_threads(fetch, JOINERS)())
    return _row(f"{JOINERS} joiners of {JOINERS_MIB} MiB from 1 source", "http", sent, size)
