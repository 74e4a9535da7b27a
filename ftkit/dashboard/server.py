"""Serve the dashboard's page and data over HTTP.

`/` is the page, and `/state.json` is the job's current state, which the page polls every second. `/metrics`
is for Prometheus, `/livez` is for probes, and `/healthz` tells whether etcd answers. The server answers only
GET and HEAD, handles one request per connection and keeps no client state.

The page's script inserts data only as text, never as markup. A Content Security Policy enforces this, blocks
all other scripts, and restricts requests to the dashboard itself.
"""

from __future__ import annotations

import http.server
import logging
import socket
import socketserver
import threading
import time
from collections.abc import Iterable
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qs

import msgspec

from ftkit.config.values import is_address
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.guard import Guard
from ftkit.dashboard.report_views import page_file
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

REQUEST_S = 5.0
"""The seconds after which a client that sends nothing, or does not read the response, is disconnected."""
MAX_THREADS = 100
_PAGE = {
    "/": ("page.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("parts.js", "page.js", "text/javascript"),
}
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class DashboardServer(http.server.ThreadingHTTPServer):
    """The dashboard's HTTP server. As a context manager, it serves from a background thread."""

    allow_reuse_port = False  # Two dashboards on one port would each receive some of the requests.
    request_queue_size = 64

    def __init__(self, host: str, port: int, feed: JobFeed, names: Iterable[str] = ()) -> None:
        self.feed = feed
        self.guard = Guard((*names, *(() if is_address(host) else (host,))))
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            self.address_family = found[0][0]
            super().__init__((host, port), _Handler)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {host}:{port} ({error.strerror or error}); choose another address or port "
                "with --listen"
            ) from None

    def server_bind(self) -> None:
        """Bind the socket without looking up the fully qualified host name, which is slow and not needed."""
        socketserver.TCPServer.server_bind(self)
        self.server_name, self.server_port = self.server_address[:2]  # type: ignore[assignment]

    def __enter__(self) -> DashboardServer:
        threading.Thread(target=self.serve_forever, name="dashboard server", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Handle a request in a new thread, or drop it if more than `MAX_THREADS` threads are running."""
        if threading.active_count() > MAX_THREADS:
            self.shutdown_request(request)
        else:
            super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log connection errors only at debug level, because clients may disconnect at any time."""
        logger.debug("the connection from %s failed", client_address, exc_info=True)


class _Handler(http.server.BaseHTTPRequestHandler):
    """The handler for the single request of a connection."""

    server: DashboardServer
    server_version = "ftkit"
    sys_version = ""
    timeout = REQUEST_S
    error_message_format = "%(code)d %(message)s\n"
    error_content_type = "text/plain; charset=utf-8"

    def do_GET(self) -> None:
        """Answer a request."""
        path, _, query = self.path.partition("?")
        job = self.server.feed.job
        refusal = self.server.guard.refusal(
            self.headers.get_all("Host", []), self.headers.get("Sec-Fetch-Site", ""), is_page=path == "/"
        )
        routes = {
            "/state.json": self._send_state,
            "/metrics": self._send_metrics,
            "/healthz": self._send_health,
        }
        if refusal is not None:
            self.send_error(HTTPStatus.FORBIDDEN, refusal)
        elif set(parse_qs(query).get("job", ())) - {job}:
            text = f"This dashboard shows the job {job}. For another, run `ftkit dashboard --job NAME`.\n"
            self._send(text.encode(), "text/plain; charset=utf-8", HTTPStatus.NOT_FOUND)
        elif path in _PAGE:
            *names, kind = _PAGE[path]
            self._send(page_file(*names).encode(), f"{kind}; charset=utf-8")
        elif path in routes:
            routes[path]()
        elif path == "/livez":  # A restart would not bring etcd back, and would silence the alert about it.
            self._send(b"ok\n", "text/plain; charset=utf-8")
        else:
            self.send_error(
                HTTPStatus.NOT_FOUND, "the routes are /, /state.json, /metrics, /healthz and /livez"
            )

    do_HEAD = do_GET  # noqa: N815

    def _send(self, body: bytes, kind: str, status: HTTPStatus = HTTPStatus.OK) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def _send_state(self) -> None:
        view = self.server.feed.view()
        if view is None:
            body = msgspec.json.encode(
                {"job": self.server.feed.job, "etcd_error": self.server.feed.why_unread}
            )
            self._send(body, "application/json", HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self._send(msgspec.json.encode({"at": time.time(), "board": view}), "application/json")

    def _send_metrics(self) -> None:
        try:
            from ftkit.dashboard.metrics import exposition
        except ImportError:
            text = "/metrics needs prometheus-client: pip install ftkit[dashboard]"
            self.send_error(HTTPStatus.NOT_IMPLEMENTED, text)
            return
        feed = self.server.feed
        self._send(*exposition(feed.view() or feed.job, self.headers.get("Accept", "")))

    def _send_health(self) -> None:
        """Answer with 200 if the dashboard can read etcd, even if the job is unhealthy."""
        view = self.server.feed.view()
        body = {"etcd_error": self.server.feed.why_unread if view is None else view.etcd_error}
        if view is not None:
            body |= {"job": view.job, "health": view.health, "problem": view.problem}
        status = HTTPStatus.SERVICE_UNAVAILABLE if body["etcd_error"] else HTTPStatus.OK
        self._send(msgspec.json.encode(body), "application/json", status)

    def end_headers(self) -> None:
        """Add the security and cache headers to every response."""
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        super().end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Log requests only at debug level."""
        logger.debug("%s: " + format, self.client_address[0], *args)
