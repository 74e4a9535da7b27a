"""Connect to whichever of several etcd servers answers first.

Trying one server at a time would need a timeout that is both long and short. A distant server needs seconds
for its handshake, but a dead server should be skipped quickly. The attempts therefore overlap. Each starts
shortly after the previous one, and each gets the full timeout.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

CONNECT_S = 5.0
"""The time limit for connecting to etcd, in seconds.

With DNS, TLS and a login, connecting takes up to six network round trips.
"""
HEAD_START_S = 0.5
_PAUSE_S = 0.2
"""How many seconds to wait before retrying a server that has failed.

Retries stop as soon as every server has failed at least once.
"""


@dataclasses.dataclass
class Dial:
    """An attempt to connect to one etcd server. A first request tests whether the server works."""

    endpoint: str
    client: Any
    began: float
    greeting: Any = None
    """The gRPC future of the test request, pending or done. It is reset to None after a failure."""
    greeted: float = 0.0
    """The value of `time.monotonic()` when the test request was sent."""
    error: Any = None
    """The gRPC error of the last failure."""
    retry_at: float = 0.0


class Dialer:
    """Tries several etcd servers in overlapping attempts, and keeps the first connection that works.

    Args:
        connect: Returns an etcd3 client for an endpoint, without waiting for the network.
        greet: Starts the first request on a client, and returns its gRPC future.
        is_unusable: Returns whether a gRPC error means that another server should be tried.
    """

    def __init__(
        self, connect: Callable[[str], Any], greet: Callable[[Any], Any], is_unusable: Callable[[Any], bool]
    ) -> None:
        self._connect = connect
        self._greet = greet
        self._is_unusable = is_unusable
        self._wake = threading.Event()
        self._closed = False

    def close(self) -> None:
        """Cancel a call of `dial` that is running in another thread."""
        self._closed = True
        self._wake.set()

    def dial(self, endpoints: Sequence[str]) -> tuple[Dial | None, list[Any]]:
        """Try the servers in order, and return `(attempt, errors)`.

        `attempt` is the connection that succeeded, or None. `errors` holds the last gRPC error of each server
        that has failed.
        """
        attempts: list[Dial] = []
        winner = None
        try:
            winner = self._race(endpoints, attempts)
            return winner, [attempt.error for attempt in attempts if attempt.error is not None]
        finally:
            for attempt in attempts:
                if attempt is not winner:
                    attempt.client.close()

    def _race(self, endpoints: Sequence[str], attempts: list[Dial]) -> Dial | None:
        while True:
            self._wake.clear()
            if self._closed:
                return None
            now = time.monotonic()
            for attempt in attempts:
                if self._has_succeeded(attempt, now):
                    return attempt
            if len(attempts) < len(endpoints):
                if not attempts or attempts[-1].error is not None or now >= attempts[-1].began + HEAD_START_S:
                    endpoint = endpoints[len(attempts)]
                    attempts.append(Dial(endpoint, self._connect(endpoint), now))
            elif all(attempt.error is not None for attempt in attempts):
                return None
            # A server that has failed may only have been in the middle of an election.
            for attempt in attempts:
                if attempt.greeting is None and now >= attempt.retry_at:
                    attempt.greeting = self._greet(attempt.client)
                    attempt.greeted = now
                    attempt.greeting.add_done_callback(lambda _: self._wake.set())
            self._wake.wait(_PAUSE_S / 2)

    def _has_succeeded(self, attempt: Dial, now: float) -> bool:
        """Return whether the server has given a usable answer, and record the error if it has failed."""
        if attempt.greeting is None or not attempt.greeting.done():
            return False
        error = attempt.greeting.exception()
        if error is None or not self._is_unusable(error):
            return True
        attempt.greeting, attempt.error, attempt.retry_at = None, error, now + _PAUSE_S
        return False
