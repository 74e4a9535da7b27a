"""A dashboard's server, and requests to it."""

from __future__ import annotations

import http.client
from collections.abc import Iterator
from functools import partialmethod

import pytest

from ftkit.core.model import Policy
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.server import DashboardServer
from ftkit.etcd.client import Etcd


@pytest.fixture
def server(
    training: None, etcd: Etcd, job: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[DashboardServer]:
    # With the default interval, each test would wait half a second for the server to stop.
    monkeypatch.setattr(
        DashboardServer, "serve_forever", partialmethod(DashboardServer.serve_forever, poll_interval=0.01)
    )
    with (
        JobFeed(etcd, job, Policy()) as feed,
        DashboardServer("127.0.0.1", 0, feed, ("board.example.org",)) as running,
    ):
        yield running


def ask(
    server: DashboardServer, path: str, method: str = "GET", **headers: str
) -> tuple[int, dict[str, str], bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=20)
    try:
        connection.request(method, path, headers={k.replace("_", "-"): v for k, v in headers.items()})
        response = connection.getresponse()
        return response.status, dict(response.getheaders()), response.read()
    finally:
        connection.close()
