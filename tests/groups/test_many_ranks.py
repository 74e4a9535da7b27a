"""The rendezvous store serves a thousand ranks."""

from __future__ import annotations

import os
import resource
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from ftkit.cli.checks import open_files
from ftkit.groups.store import RendezvousStore, split_address
from tests.conftest import wait_until
from tests.support.store import meet
from transport import net


@pytest.fixture
def few_files() -> Iterator[None]:
    """Set the soft limit on open files with which containerd starts a container."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < 4096:
        pytest.skip("the hard limit on open files is too low")
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.usefixtures("few_files")
def test_1024_ranks_may_connect_before_any_has_authenticated(monkeypatch: pytest.MonkeyPatch) -> None:
    """All ranks learn of a quorum together, and a distant or busy one answers the challenge late."""
    monkeypatch.setattr(net, "GREETING_S", 100.0)
    with RendezvousStore() as store, ExitStack() as stack:
        place = split_address(store.address)
        socks = [stack.enter_context(socket.create_connection(place)) for _ in range(1024)]
        for sock in reversed(socks):
            token = store.address.partition("#")[2].encode()
            net.Connection(sock).authenticate(token, deadline=time.monotonic() + 30)


def test_a_rank_receives_all_of_gloos_values_in_one_small_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """One reply per value would make a million replies and 8 GB for a thousand ranks."""
    numbers = struct.pack("1000q", *range(1000))
    values = {f"0/{rank}": f"node-{rank}".encode() + os.urandom(6) + numbers for rank in range(200)}
    with RendezvousStore() as store, closing(meet(store, "p", 0, 1)) as link:
        for key, value in values.items():
            link.set(key, value)
        wait_until(lambda: store.num_keys() == len(values))
        sent: list[int] = []
        send = net.Peer.send
        monkeypatch.setattr(net.Peer, "send", lambda peer, body: (sent.append(len(body)), send(peer, body)))
        assert {key: link.get(key) for key in values} == values
        link.finish()
    assert len(sent) == 2
    assert sum(sent) < sum(map(len, values.values())) / 30


def test_the_values_together_may_exceed_the_largest_message() -> None:
    values = {str(rank): os.urandom(net.MAX_FRAME // 3) for rank in range(4)}
    with RendezvousStore() as store, closing(meet(store, "p", 0, 1)) as link:
        for key, value in values.items():
            link.set(key, value)
        assert {key: link.get(key) for key in values} == values


@pytest.mark.parametrize(
    ("hard", "ranks", "status"), [(1024, 1, "warn"), (4096, 64, "ok"), (4096, 1024, "warn")]
)
def test_the_doctor_compares_the_hard_limit_with_the_size_of_the_job(
    hard: int, ranks: int, status: str
) -> None:
    assert open_files(hard, ranks).status == status
