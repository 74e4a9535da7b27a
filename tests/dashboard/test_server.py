"""Tests of the dashboard's HTTP responses and access control."""

from __future__ import annotations

import json
import re
import socket

import pytest

from ftkit.dashboard.server import DashboardServer, _Handler
from ftkit.errors import ConfigError
from tests.support.dashboard_server import ask, server

__all__ = ["server"]


def raw(server: DashboardServer, request: bytes) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", server.server_port), timeout=20)
    connection.sendall(request)
    return connection


def test_the_page_is_self_contained(server: DashboardServer) -> None:
    status, headers, body = ask(server, "/")
    assert (status, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    parts = re.findall(r"""(?:src|href)="(?!data:,)([^"]*)""", body.decode())
    assert parts == ["page.css", "page.js"]
    for part in parts:
        status, headers, content = ask(server, f"/{part}")
        assert (status, headers["Content-Type"].partition("/")[0]) == (200, "text")
        body += content
    links = set(re.findall(r"https?://[^\"'`\s]+", body.decode()))
    assert links == {"http://www.w3.org/2000/svg"}, "the name of the SVG elements, not an address"


def test_only_the_pages_own_script_may_run(server: DashboardServer) -> None:
    """Even if a name were interpreted as markup, no script in it could run."""
    _, headers, _ = ask(server, "/")
    policy = headers["Content-Security-Policy"]
    assert "default-src 'none'; script-src 'self';" in policy
    assert "unsafe" not in policy
    assert headers["X-Content-Type-Options"] == "nosniff"


def test_the_script_writes_text_and_never_markup(server: DashboardServer) -> None:
    _, _, script = ask(server, "/page.js")
    for way in (
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
        "DOMParser",
        "srcdoc",
    ):
        assert way not in script.decode()


def test_the_state_can_be_read_by_programs(server: DashboardServer) -> None:
    status, headers, body = ask(server, "/state.json")
    assert (status, headers["Content-Type"], headers["Cache-Control"]) == (
        200,
        "application/json",
        "no-store",
    )
    board = json.loads(body)["board"]
    assert (board["state"], [r["replica_id"] for r in board["rows"]]) == ("training", ["t0", "t1"])
    assert b"s3cret" not in body


def test_a_foreign_name_or_site_gets_nothing(server: DashboardServer) -> None:
    for path in ("/", "/state.json", "/other"):
        assert ask(server, path, Host="evil.example.net")[0] == 403
    assert ask(server, "/state.json", Host="board.example.org:80")[0] == 200
    assert ask(server, "/state.json", Sec_Fetch_Site="cross-site")[0] == 403
    assert "Access-Control-Allow-Origin" not in ask(server, "/state.json", Origin="http://localhost:1")[1]


def test_the_server_is_read_only(server: DashboardServer) -> None:
    for method in ("POST", "PUT", "DELETE", "OPTIONS"):
        assert ask(server, "/", method)[0] == 501
    assert ask(server, "/../../etc/passwd")[0] == 404
    status, headers, body = ask(server, "/", "HEAD")
    assert (status, int(headers["Content-Length"]) > 1000, body) == (200, True, b"")


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"\x16\x03\x01\x02\x00\r\n\r\n", b"400"),
        (b"GET\r\n\r\n", b"400"),
        (b"<script>\r\n\r\n", b"400"),
        (b"GET / HTTP/9.9\r\n\r\n", b"505"),
    ],
)
def test_a_malformed_request_gets_an_error_and_the_server_keeps_running(
    server: DashboardServer, request_: bytes, status: bytes
) -> None:
    with raw(server, request_) as connection:
        answer = connection.makefile("rb").read()
    body = answer.split(b"\r\n\r\n")[-1]  # without a valid HTTP version, the answer has no headers
    assert body.startswith(status + b" ")
    assert b"<" not in body, "what was sent must not come back as markup"
    assert ask(server, "/state.json")[0] == 200


def test_an_idle_client_is_disconnected(server: DashboardServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Handler, "timeout", 0.2)
    with raw(server, b"GET / HTTP/1.1\r\nHost: localhost\r\nX: ") as connection:
        assert connection.recv(100) == b""


def test_a_port_in_use_gives_an_error_that_names_the_flag(server: DashboardServer) -> None:
    with pytest.raises(ConfigError, match="--listen"):
        DashboardServer("127.0.0.1", server.server_port, server.feed)
