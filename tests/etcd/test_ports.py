"""Tests of choosing rendezvous ports for the ranks of a group."""

from __future__ import annotations

import socket

from ftkit.etcd.ports import ephemeral_range, free_port, is_free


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
