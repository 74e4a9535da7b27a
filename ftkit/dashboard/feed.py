"""Follow a job in etcd and provide views to any number of viewers.

All viewers share one watch, so the load on etcd does not depend on them. The quorum history can be large, so
it is not watched. It is read once, and only as far back as the dashboard displays.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from ftkit.core.model import Policy
from ftkit.dashboard.board import Board, BoardView
from ftkit.errors import EtcdError, FtkitError
from ftkit.etcd.client import KV, Etcd
from ftkit.etcd.jobs import other_jobs
from ftkit.etcd.space import WATCH_S, Space, read_space
from ftkit.etcd.watch import Watch, WatchEvent
from transport.closing import Closing

logger = logging.getLogger(__name__)

REST_S = 0.2
"""How many seconds the dashboard reuses a view of the job before it builds a new one."""
TROUBLE_S = 1.0
"""The seconds that an etcd outage must last before it is displayed."""
FIRST_S = 5.0
"""The maximum seconds that `JobFeed.view` waits for the job to be read from etcd for the first time."""


class JobFeed(Closing):
    """A thread-safe live view of a job, used as a context manager. It starts watching when created.

    Call `view` about once a second, because step rates are sampled only during that call.
    """

    def __init__(self, etcd: Etcd, job: str, policy: Policy) -> None:
        self._etcd = etcd
        self.job = job
        self._board = Board(job, policy)
        self._lock = threading.Lock()
        """The lock for `_board`, the local copy of the job's state.

        The thread that watches etcd updates the copy while other threads read it.
        """
        self._was_read = threading.Event()
        self._trouble: tuple[float, Exception] | None = None
        """The time at which the etcd watch started failing and its latest error, or None while it works."""
        self._latest: BoardView | None = None
        self._stale_at = 0.0
        self._space: Space | None = None
        self._closed = threading.Event()
        threading.Thread(target=self._measure_etcd, name="dashboard space", daemon=True).start()
        self._watch = Watch(etcd, *self._board.range, self._list, self._change, self._answered, self._failed)

    def close(self) -> None:
        """Stop watching etcd.

        This method does not wait for the watching thread to end. During an etcd outage, that would take
        seconds.
        """
        self._closed.set()
        self._watch.close(wait=False)

    @property
    def why_unread(self) -> str:
        """Why `view` has no data."""
        return str(self._trouble[1]) if self._trouble else "the job has not been read from etcd yet"

    def view(self) -> BoardView | None:
        """Return the data to display, or None if the job has not been read from etcd yet."""
        if not self._was_read.wait(0.0 if self._trouble else FIRST_S):
            return None
        with self._lock:
            now = time.monotonic()
            since, error = self._trouble or (now, None)
            if error is not None and not isinstance(error, EtcdError):
                raise FtkitError("the dashboard failed; this is an error in ftkit") from error
            if now >= self._stale_at:
                began = time.thread_time()
                trouble = str(error) if now >= since + TROUBLE_S else ""
                self._latest = self._board.view(now, time.time(), trouble, self._space)
                # Snapshots of a job with thousands of members are slow. Spend at most a tenth of a core on
                # them. Only CPU time counts, or a suspended process would show an old view for long.
                self._stale_at = now + max(REST_S, 10 * (time.thread_time() - began))
            return self._latest

    def _measure_etcd(self) -> None:
        """Periodically read etcd's size, alarms and other jobs. A read takes long while etcd is down."""
        board = self._board
        with Etcd(self._etcd.settings) as etcd:  # A failed request must not replace the watch's connection.
            while not self._closed.is_set():
                space = read_space(etcd)
                self._space = (
                    replace(self._space, alarms=space.alarms) if self._space and not space.size else space
                )
                if not board.timeline.known:
                    with suppress(EtcdError):  # The watch reports an outage.
                        board.others = other_jobs(etcd, self.job)
                self._closed.wait(WATCH_S)

    # -- the watch's thread ------------------------------------------------------------------------

    def _list(self, kvs: Sequence[KV], _revision: int) -> None:
        history = self._history(kvs)
        with self._lock:
            self._board.listed(kvs, history, time.time())
        self._was_read.set()

    def _history(self, listing: Sequence[KV]) -> Sequence[KV]:
        """Read from etcd the past quorums that the dashboard has not seen yet.

        If the read fails, return nothing; the displayed history then lacks those quorums.
        """
        wanted = self._board.untold(listing)
        try:
            return () if wanted is None else self._etcd.range(*wanted)[0]
        except EtcdError as error:
            logger.debug("could not read the quorum history from etcd: %s", error)
            return ()

    def _change(self, events: Sequence[WatchEvent], _revision: int) -> None:
        with self._lock:
            self._board.changed(events, time.time())

    def _answered(self) -> None:
        self._trouble = None

    def _failed(self, error: Exception) -> None:
        since = time.monotonic() if self._trouble is None else self._trouble[0]
        self._trouble = since, error
        if not isinstance(error, EtcdError):  # Wake up `view`, which raises the error.
            self._was_read.set()
