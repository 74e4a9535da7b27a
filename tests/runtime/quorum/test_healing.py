"""Replicas that recover together forward chunks to each other, and a failed transfer keeps its progress."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from ftkit.config import Settings
from ftkit.core.heal_plan import plan
from ftkit.core.model import FRESH, Quorum, QuorumMember, Record, Version
from ftkit.core.rank import Rank
from ftkit.runtime.quorum.connections import Connections
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.state.registry import StateRegistry
from tests.transport.proxy import Proxy
from transport import HTTPTransport, SourceError

MB = 1 << 20
SIZE = 24 * MB


class Member:
    """A replica's state and transport, with a connection that counts the bytes that it sends."""

    def __init__(self, name: str, version: Version, limit: int = 1 << 40) -> None:
        self.name, self.rank = name, Rank(name)
        self.rank.version = version
        self.failure: Exception | None = None
        self.weights = torch.zeros(SIZE // 4)
        if version != FRESH:
            self.weights = torch.arange(SIZE // 4, dtype=torch.float32)
        self.transport = HTTPTransport(token="secret", chunk_bytes=MB, same_host=False)
        self.proxy = Proxy(
            self.transport.address, lambda proxy, before, data: data if proxy.bytes_sent < limit else None
        )
        state = StateRegistry()
        state.register("weights", lambda loaded: None, lambda: self.weights)
        # There is no other rank to agree with, and this test does not need the final barrier.
        alone = cast(
            Connections, SimpleNamespace(agree=lambda numbers, **_: numbers, script_waits=nullcontext)
        )
        self.healer = Healer(self.transport, state, alone, Settings.resolve({}))

    def exchange(self, quorum: Quorum, members: list[Member]) -> None:
        records = {m.name: record(m, own=m is self) for m in members}
        self.rank.plan = plan(quorum, self.name)
        _, self.failure = self.healer.exchange(self.rank.plan, records, self.rank)

    def close(self) -> None:
        self.healer.end()
        self.proxy.close()
        self.transport.close()


def record(member: Member, *, own: bool) -> Record:
    address = member.transport.address if own else member.proxy.address
    return Record(replica_id=member.name, incarnation="i", transports=(address,))


def heal(members: list[Member], number: int) -> None:
    quorum = Quorum(id=number, members=tuple(QuorumMember(m.name, "i", m.rank.version) for m in members))
    threads = [threading.Thread(target=m.exchange, args=(quorum, members)) for m in members]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)


@pytest.fixture
def make() -> Iterator[Callable[..., Member]]:
    members: list[Member] = []

    def new(*args: Any) -> Member:
        members.append(Member(*args))
        return members[-1]

    yield new
    for member in members:
        member.close()


def test_four_joiners_cost_the_source_little_more_than_one(make: Callable[..., Member]) -> None:
    source = make("a", Version(3, 7))
    healing = [make(name, FRESH) for name in "bcde"]
    heal([source, *healing], 4)
    assert all(torch.equal(member.weights, source.weights) for member in healing)
    assert all(member.rank.version == Version(3, 7) for member in healing)
    assert source.proxy.bytes_sent <= 1.3 * SIZE
    assert sum(member.proxy.bytes_sent for member in healing) > 2 * SIZE


def test_a_failed_heal_resumes_where_it_stopped(make: Callable[..., Member]) -> None:
    dying, other = make("a", Version(3, 7), SIZE // 2), make("b", Version(3, 7))
    joiner = make("c", FRESH)
    heal([dying, joiner], 4)
    assert isinstance(joiner.failure, SourceError)
    heal([other, joiner], 5)
    assert torch.equal(joiner.weights, other.weights)
    assert dying.proxy.bytes_sent + other.proxy.bytes_sent < 1.2 * SIZE
