"""Test the rendezvous store."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time

import msgspec
import pytest

from ftkit.errors import ConfigError, GroupError
from ftkit.groups import sockets
from ftkit.groups.store import RendezvousStore, join_address, split_address, without_token
from tests.support.store import meet, meet_as
from transport import net


def test_the_store_listens_on_its_address_only() -> None:
    """A store that listens on all interfaces would be exposed on a shared network."""
    before = sockets.socket_inodes()
    with RendezvousStore() as store:
        new = [d for d in sockets.open_sockets() if d.inode not in before and sockets.is_listening(d)]
        ends = []
        for descriptor in new:
            sock = sockets.borrow(descriptor)
            assert sock is not None
            with sock:
                ends.append(sock.getsockname()[:2])
        assert ends == [split_address(store.address)]


def test_the_address_contains_the_advertised_host() -> None:
    with RendezvousStore("0.0.0.0", advertise="trainer-0.example") as store:
        assert split_address(store.address)[0] == "trainer-0.example"


def test_a_closed_store_leaves_nothing_behind() -> None:
    RendezvousStore().close()
    descriptors, threads = len(os.listdir("/proc/self/fd")), threading.active_count()
    for _ in range(20):
        RendezvousStore().close()
    deadline = time.monotonic() + 10  # An exited thread stays listed for a moment.
    while len(os.listdir("/proc/self/fd")) > descriptors + 5 or threading.active_count() > threads + 5:
        assert time.monotonic() < deadline, "one of something is left of each store"
        time.sleep(0.01)


def test_binding_to_an_address_of_another_host_is_refused() -> None:
    with pytest.raises(ConfigError, match="cannot listen"):
        RendezvousStore("203.0.113.1")


@pytest.mark.parametrize("address", ["", "host", "host:", ":80", "host:http", "host:0", "host:70000"])
def test_a_malformed_address_is_refused(address: str) -> None:
    with pytest.raises(ConfigError, match="host:port"):
        split_address(address)


@pytest.mark.parametrize("host", ["10.0.0.1", "::1", "trainer-0"])
def test_addresses_survive_being_written_and_read(host: str) -> None:
    assert split_address(join_address(host, 29500)) == (host, 29500)


def test_published_values_are_deleted_when_the_last_member_leaves() -> None:
    """This holds whether or not the rendezvous succeeds, because a store hosts thousands of them."""
    with RendezvousStore() as store:
        links = [meet(store, "epoch/1", rank, 2) for rank in range(2)]
        assert all(link.wait_all(time.monotonic() + 10) for link in links)
        links[0].set("key", b"value")
        assert links[1].get("key") == b"value"
        assert store.num_keys() == 1
        links[0].finish()
        links[1].close()
        until = time.monotonic() + 10
        while store.num_keys() and time.monotonic() < until:
            threading.Event().wait(0.005)
        assert store.num_keys() == 0


def test_a_member_that_left_an_incomplete_rendezvous_may_join_again() -> None:
    with RendezvousStore() as store:
        meet(store, "epoch/1", 0, 2).close()
        other = meet(store, "epoch/1", 1, 2)
        assert other.wait_all(time.monotonic() + 0.05) is False
        assert other.missing(time.monotonic() + 10) == [0]
        again = meet(store, "epoch/1", 0, 2)
        assert again.wait_all(time.monotonic() + 10)
        assert other.wait_all(time.monotonic() + 10)
        again.close()
        with pytest.raises(GroupError, match="rank 0 disconnected"):
            other.get("key")
        other.close()


def test_a_member_with_a_conflicting_rank_or_size_gets_an_error() -> None:
    with RendezvousStore() as store:
        first = meet(store, "epoch/1", 0, 2)
        for rank, size, problem in ((1, 3, "expects 3 ranks"), (0, 2, "rank 0 has already joined")):
            wrong = meet(store, "epoch/1", rank, size)
            with pytest.raises(GroupError, match=problem):
                wrong.wait_all(time.monotonic() + 10)
            wrong.close()
        first.close()


@pytest.mark.parametrize("noise", [b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\1\xc1", b"\0\0\0\2\x91\x01", b"\0"])
def test_random_bytes_do_not_break_the_store(noise: bytes) -> None:
    """Port scanners and misdirected clients must not affect the members."""
    with RendezvousStore() as store:
        with socket.create_connection(split_address(store.address)) as stranger:
            stranger.sendall(noise)
            links = [meet(store, "epoch/1", rank, 2) for rank in range(2)]
            assert all(link.wait_all(time.monotonic() + 10) for link in links)
        for link in links:
            link.finish()


def test_a_client_without_the_token_can_neither_join_nor_read() -> None:
    """Prefixes can be guessed, and a client that joins could publish an address that members connect to."""
    with RendezvousStore() as store:
        for address in (without_token(store.address), without_token(store.address) + "#" + "0" * 32):
            with pytest.raises(GroupError, match="its token differs"):
                meet_as(address, "epoch/1", 0, 2)
        links = [meet(store, "epoch/1", rank, 2) for rank in range(2)]
        assert all(link.wait_all(time.monotonic() + 10) for link in links)
        for link in links:
            assert store.address.partition("#")[2] not in link.address, "messages name it"
            link.finish()


@pytest.mark.parametrize(
    "message",
    [
        ("join", "epoch/1", 0, 10**15, b""),
        ("join", "epoch/1", float("inf"), 2, b""),
        ("set", "key", 10**12),
        ("get", ["key"]),
        ("no such thing",),
        (),
        (None,),
    ],
)
def test_an_invalid_message_closes_only_its_senders_connection(message: tuple) -> None:
    """Trusting an absurd group size would exhaust the memory of the trainer that hosts the store."""
    with RendezvousStore() as store:
        with socket.create_connection(split_address(store.address), 10) as stranger:
            stranger.sendall(net.frame(msgspec.msgpack.encode(message)))
            while stranger.recv(100):
                pass
        member = meet(store, "epoch/1", 0, 2)
        member._send(*message)
        with pytest.raises(GroupError, match="is lost"):
            member.wait_all(time.monotonic() + 10)
        member.close()
        again = [meet(store, "epoch/2", rank, 2) for rank in range(2)]
        assert all(link.wait_all(time.monotonic() + 10) for link in again)
        for link in again:
            link.finish()


def test_deeply_nested_messages_do_not_crash_the_store() -> None:
    with RendezvousStore() as store:
        deep = b"\x91" * 900
        with socket.create_connection(split_address(store.address), 10) as stranger:
            stranger.sendall(net.frame(deep))
            while stranger.recv(100):
                pass
        member = meet(store, "epoch/0", 0, 1)
        assert member._connection is not None
        member._connection.send(deep)
        with pytest.raises(GroupError, match="is lost"):
            member.missing(time.monotonic() + 10)
        member.close()
        meet(store, "epoch/1", 0, 1).finish()


def test_many_unauthenticated_clients_do_not_lock_out_the_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(net, "MOST_STRANGERS", 64)
    with RendezvousStore() as store, contextlib.ExitStack() as crowd:
        for _ in range(200):
            crowd.enter_context(socket.create_connection(split_address(store.address), 10))
        links = [meet(store, "epoch/1", rank, 2) for rank in range(2)]
        assert all(link.wait_all(time.monotonic() + 10) for link in links)
        assert len(store._server._strangers) <= 64
        for link in links:
            link.finish()


def test_closing_the_store_fails_the_waiting_members() -> None:
    store = RendezvousStore()
    link = meet(store, "epoch/1", 0, 2)
    assert link.missing(time.monotonic() + 10) == [1]
    store.close()
    with pytest.raises(GroupError, match="is lost"):
        link.wait_all(time.monotonic() + 10)
    link.close()


def test_a_reused_descriptor_is_not_shut_down() -> None:
    """Descriptor numbers are reused immediately, so only the inode identifies a socket."""
    first, other = socket.socketpair()
    with other:
        stale = sockets.Descriptor(first.fileno(), os.fstat(first.fileno()).st_ino)
        first.close()
        second, peer = socket.socketpair()
        with second, peer:
            assert stale.fd in {second.fileno(), peer.fileno()}
            assert sockets.shut_down(stale) is None
            second.sendall(b"x")
            assert peer.recv(1) == b"x"
