"""Renew an etcd lease on a dedicated thread, so that other slow requests cannot delay the renewal.

If the lease expires anyway, etcd deletes the keys that were attached to it. The thread then obtains a new
lease, and the caller must write those keys again.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TypeVar

from ftkit.errors import EtcdError, EtcdUnavailable
from ftkit.etcd.client import Etcd
from ftkit.etcd.retries import retrying

logger = logging.getLogger(__name__)

T = TypeVar("T")

_RETRY_S = 0.2
_RECENT_PERIOD_S = 10.0
"""The seconds between two renewals of the lease `recent_id`."""
_LONGEST_TTL_S = 9e9
"""etcd refuses a longer lease."""


class LeaseKeeper:
    """Obtains an etcd lease and keeps renewing it in a background thread.

    etcd deletes the keys that are attached to a lease when the renewals stop. The thread renews the lease at
    least every `period_s` seconds. `id` is the id of the lease, or 0 while there is none.

    The thread calls `on_new` each time it obtains a new lease. It calls `on_error` when it cannot obtain or
    renew the lease.

    With `recent_s`, the thread also holds the lease `recent_id` for the member's recent key. That lease ends
    at least so many seconds later than the first. It is renewed less often, but always before the first.
    """

    def __init__(
        self,
        etcd: Etcd,
        ttl_s: int,
        period_s: float,
        on_new: Callable[[], None],
        on_error: Callable[[Exception], None],
        recent_s: float = 0.0,
    ) -> None:
        self.id = self.recent_id = 0
        self.heard = 0.0
        """The time at which the last successful request to obtain or renew the lease was sent.

        The value comes from `time.monotonic()`. It is 0 until a request has succeeded.
        """
        self._heard_since_boot = -math.inf
        self._etcd = etcd
        self._ttl_s = ttl_s
        self._recent_s = recent_s
        self._recent_at = -math.inf
        self._longest_period_s = min(period_s, ttl_s / 3)
        self._round_trips: deque[float] = deque(maxlen=8)
        """The durations of the latest lease renewals, in seconds.

        The shortest duration is the best estimate of the network latency, because etcd's load affects it
        least.
        """
        self._on_new = on_new
        self._on_error = on_error
        self._closed = threading.Event()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="keeper lease", daemon=True)

    def start(self) -> None:
        """Request the lease, and renew it from now on."""
        self._thread.start()

    def renew_soon(self) -> None:
        """Renew the lease immediately, for example because etcd has reported that it does not exist."""
        self._recent_at = -math.inf
        self._wake.set()

    def retry(self, what: str, work: Callable[[int], T]) -> T:
        """Call `work` with the lease's id until there is a lease and etcd answers. `what` is for the log."""

        def attempt() -> T:
            if not (lease := self.id):
                raise EtcdUnavailable("there is no lease")
            return work(lease)

        return retrying(what, lambda error: isinstance(error, EtcdError), pause_s=_RETRY_S)(attempt)

    def close(self) -> None:
        """Stop renewing the lease and revoke it, which deletes its keys."""
        self._closed.set()
        self._wake.set()
        if self.id:
            with contextlib.suppress(EtcdError):
                self._etcd.revoke(self.id, timeout_s=2.0)

    @property
    def _period_s(self) -> float:
        """The seconds between two renewals of the lease.

        On a slow network, renewals come earlier. This leaves time to reconnect before the lease expires.
        """
        return self._longest_period_s - 2 * min(self._round_trips, default=0.0)

    def _run(self) -> None:
        while not self._closed.is_set():
            began = time.monotonic()
            try:
                self._renew()
            except EtcdError as error:
                logger.debug("could not renew the etcd lease: %s", error)
                self._on_error(error)
            except Exception as error:
                logger.exception("the etcd lease thread stopped after an unexpected error")
                self._on_error(error)
                return
            # After an attempt that took longer than the period, the next one follows at once.
            self._wake.wait(max(0.2, self._period_s - (time.monotonic() - began)))
            self._wake.clear()

    @property
    def unheard_s(self) -> float:
        """The seconds since `heard`, including a hibernation, during which the monotonic clock stops."""
        return _since_boot() - self._heard_since_boot

    def _renew_recent(self) -> None:
        sent = time.monotonic()
        if not (self.recent_id and self._etcd.keep_alive(self.recent_id, timeout_s=max(1.0, self._period_s))):
            if self.id:  # No registration may outlive its recent key.
                self._etcd.revoke(self.id)
            ttl_s = min(self._recent_s + self._ttl_s + _RECENT_PERIOD_S, _LONGEST_TTL_S)
            self.recent_id = self._etcd.grant(math.ceil(ttl_s))
        self._recent_at = sent

    def _renew(self) -> None:
        if self._recent_s and time.monotonic() >= self._recent_at + _RECENT_PERIOD_S:
            self._renew_recent()
        sent = time.monotonic()
        since_boot = _since_boot()
        if self.id and self._etcd.keep_alive(self.id, timeout_s=max(1.0, self._period_s)):
            self.heard = sent
            self._heard_since_boot = since_boot
            self._round_trips.append(time.monotonic() - sent)
            return
        if self._closed.is_set():
            return
        lost = self.id
        self.id = 0
        if lost:
            logger.warning(
                "the etcd lease was lost, so etcd has deleted this replica's registration; "
                "requesting a new lease"
            )
        sent = time.monotonic()
        since_boot = _since_boot()
        self.id = self._etcd.grant(self._ttl_s)
        self.heard = sent
        self._heard_since_boot = since_boot
        if self._closed.is_set():
            self._etcd.revoke(self.id)
            return
        self._on_new()


def _since_boot() -> float:
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
