"""Accept connections up to a limit, and serve each one on its own thread.

When the limit is reached, the oldest connection that has not presented the token is closed first. If
there is none, the new connection is answered with "busy". Beyond twice the limit, clients wait in the
kernel's queue. `connection.py` handles the requests on a connection.
"""

from __future__ import annotations

import logging
import select
import socket
import threading
import time
from functools import partial

from transport import net
from transport.source.connection import ServedConnection, Service
from transport.threadpool import ThreadPool

logger = logging.getLogger(__name__)

_FULL_S = 0.005


class SourceServer:
    """A server that listens on one address from its construction until `close`."""

    def __init__(self, service: Service, pool: ThreadPool, *, bind: str, port: int) -> None:
        self._service = service
        self._limits = service.limits
        self._pool = pool
        self._lock = threading.Lock()
        self._connections: set[ServedConnection] = set()
        self._closed = False
        self._listener = net.listen(bind, port)
        self.port: int = self._listener.getsockname()[1]
        self._thread = threading.Thread(
            target=self._accept, name=f"transport-accept-{self.port}", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop listening, abort all connections, and wait for their threads to exit."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            connections = list(self._connections)
        net.shut_down(self._listener)  # This wakes the accepting thread.
        self._thread.join()
        for connection in connections:
            connection.stop()
        deadline = time.monotonic() + 10
        for connection in connections:
            if connection.task is not None:
                connection.task.wait(max(0.0, deadline - time.monotonic()))
        self._listener.close()

    def _accept(self) -> None:
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        while poll.poll() and not self._closed:
            if len(self._connections) >= 2 * self._limits.connections:
                time.sleep(_FULL_S)
            elif (sock := net.accept(self._listener)) is not None:
                self._admit(sock)

    def _admit(self, sock: socket.socket) -> None:
        connection = ServedConnection(self._service, sock)
        with self._lock:
            if self._closed:
                sock.close()
                return
            active = [c for c in self._connections if not c.evicted]
            if len(active) >= self._limits.connections:
                unauthorized = [c for c in active if not c.authorized]
                if unauthorized:
                    min(unauthorized, key=lambda c: c.since).evict()
                else:
                    connection.evicted = True
            self._connections.add(connection)
        try:
            connection.task = self._pool.start(partial(self._serve, connection), "transport-serve")
        except RuntimeError as err:
            logger.warning(
                "the state server closed a new connection because it cannot start a thread: %s", err
            )
            self._forget(connection)
            sock.close()

    def _serve(self, connection: ServedConnection) -> None:
        try:
            connection.run()
        finally:
            self._forget(connection)

    def _forget(self, connection: ServedConnection) -> None:
        with self._lock:
            self._connections.discard(connection)
