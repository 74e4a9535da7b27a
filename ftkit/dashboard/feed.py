"""Follow a job in etcd and describe it to any number of viewers.

One watch, whoever looks and however often: the load on etcd does not depend on the viewers. The past quorums,
which can be many, are not watched: they are read once, and no further back than is shown.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence

from ftkit.core.model import Policy
from ftkit.dashboard.board import Board, Snapshot
from ftkit.errors import EtcdError, FtkitError
from ftkit.etcd.client import KV, Etcd
from ftkit.etcd.watch import Watch, WatchEvent

logger = logging.getLogger(__name__)

REST_S = 0.2
"""A description serves all viewers for so long."""
TROUBLE_S = 1.0
"""An interruption is told when it lasts for longer than this."""
FIRST_S = 5.0
"""How long a viewer waits for the job to be read at all."""


class Feed:
    """The job as it is now, for viewers in any threads; it starts at once. A context manager.

    Somebody should look once a second: the rates of the last minutes are those that were seen.
    """

    def __init__(self, etcd: Etcd, job: str, policy: Policy) -> None:
        self._etcd = etcd
        self._board = Board(job, policy)
        self._lock = threading.Lock()
        """Guards the board: the watch's thread changes it."""
        self._was_read = threading.Event()
        self._trouble: tuple[float, Exception] | None = None
        """Since when the watch shows nothing, and why."""
        self._latest: Snapshot | None = None
        self._stale_at = 0.0
        self._watch = Watch(etcd, *self._board.range, self._list, self._change, self._answered, self._failed)

    def __enter__(self) -> Feed:
        return self

    def __exit__(self, *_: object) -> None:
        """End the watch, without waiting for its thread: with etcd away that would take seconds."""
        self._watch.close(wait=False)

    def snapshot(self) -> Snapshot | None:
        """Return what is to be shown; None when etcd has not told of the job yet."""
        if not self._was_read.wait(FIRST_S):
            return None
        with self._lock:
            now = time.monotonic()
            since, error = self._trouble or (now, None)
            if error is not None and not isinstance(error, EtcdError):
                raise FtkitError("the dashboard failed; this is an error in ftkit") from error
            if now >= self._stale_at:
                trouble = str(error) if now >= since + TROUBLE_S else ""
                self._latest = self._board.snapshot(now, time.time(), trouble)
                # A job of thousands takes longer to describe: never more than a tenth of a processor for it.
                self._stale_at = now + max(REST_S, 10 * (time.monotonic() - now))
            return self._latest

    # -- the watch's thread ------------------------------------------------------------------------

    def _list(self, kvs: Sequence[KV], _revision: int) -> None:
        history = self._history(kvs)
        with self._lock:
            self._board.listed(kvs, history, time.time())
        self._was_read.set()

    def _history(self, listing: Sequence[KV]) -> Sequence[KV]:
        """Read the quorums that a listing shows to have gone by; without them the past just begins later."""
        wanted = self._board.untold(listing)
        try:
            return () if wanted is None else self._etcd.range(*wanted)[0]
        except EtcdError as error:
            logger.debug("the history was not read: %s", error)
            return ()

    def _change(self, events: Sequence[WatchEvent], _revision: int) -> None:
        with self._lock:
            self._board.changed(events, time.time())

    def _answered(self) -> None:
        self._trouble = None

    def _failed(self, error: Exception) -> None:
        since = time.monotonic() if self._trouble is None else self._trouble[0]
        self._trouble = since, error
        if not isinstance(error, EtcdError):  # `snapshot` raises it
            self._was_read.set()
