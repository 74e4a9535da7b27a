"""Tests of choosing rendezvous ports for the ranks of a group."""

from __future__ import annotations

import socket

from ftkit.etcd import ports
from ftkit.etcd.ports import ephemeral_range, free_port, is_free, reserve


def test_a_port_in_use_is_not_free() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert not is_free(server.getsockname()[1])


def test_chosen_ports_avoid_outgoing_connections_and_each_other() -> None:
    """The kernel could assign an ephemeral port to any connection before rank 0 listens on it."""
    low, high = ephemeral_range()
    taken: set[int] = set()
    for _ in range(50):
        port = free_port(taken)
        assert port not in taken
        assert not low <= port <= high or (low <= 10_000 and high >= 65_000)
        taken.add(port)


def test_a_chosen_port_is_not_chosen_again_before_its_server_has_started(monkeypatch) -> None:
    """Among 300 ports, 40 independent choices would collide in nine of ten runs."""
    monkeypatch.setattr(ports, "ephemeral_range", lambda: (10_300, 65_000))
    assert len({free_port() for _ in range(40)}) == 40


def test_a_server_can_listen_on_a_reserved_port() -> None:
    port = free_port()
    assert not reserve(port)
    assert is_free(port)
    socket.create_server(("", port)).close()


def test_a_port_in_use_on_another_address_is_not_reserved() -> None:
    """torch's store listens on all addresses."""
    with socket.create_server(("127.0.0.2", 0)) as server:
        assert not reserve(server.getsockname()[1])
