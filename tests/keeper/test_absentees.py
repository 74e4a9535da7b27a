"""A proposer finds the members that refuse connections, without probing the whole job."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from ftkit.core.seen import Seen
from ftkit.keeper import absentees
from ftkit.keeper.absentees import Absentees

SIZE = 100


@pytest.mark.parametrize("dead", [{0}, {57}, {SIZE - 1}, set(range(1, SIZE, 3))], ids=len)
def test_the_dead_are_found_by_the_last_ticket_with_few_probes(dead, monkeypatch):
    """Each probe costs the proposer a thread and a connection, while all members wait for its quorum."""
    random.seed(0)
    probed: set[str] = set()
    real = absentees.refusing
    monkeypatch.setattr(absentees, "refusing", lambda addresses: probed.update(addresses) or real(addresses))
    awaited: dict[str, Any] = {}
    seen = Seen()
    core: Any = SimpleNamespace(
        seen=seen,
        member=SimpleNamespace(awaited=lambda: [*awaited.values()]),
        feed_now=lambda event: setattr(seen, "refusing", event.replica_ids),
    )

    async def regroup() -> None:
        prober = Absentees(asyncio.get_running_loop(), core)

        async def settle() -> None:
            while prober._is_running:
                await asyncio.sleep(0.001)

        prober.look()
        for name in (f"{number}" for number in range(SIZE) if number not in dead):
            await settle()
            del awaited[name]
            prober.heard(name)
        await settle()

    with ExitStack() as sockets:
        for number in range(SIZE):
            sock = sockets.enter_context(socket.socket())
            sock.bind(("127.0.0.1", 0))
            if number not in dead:
                sock.listen()
            address = f"127.0.0.1:{sock.getsockname()[1]}#token"
            awaited[f"{number}"] = SimpleNamespace(replica_id=f"{number}", rendezvous=address)
        asyncio.run(regroup())
    assert seen.refusing == {f"{number}" for number in dead}
    assert len(probed - seen.refusing) < SIZE / 3
