"""List a range of keys and then watch it, across outages, compactions and restores of etcd.

After an error, the watch resumes from the last revision that it has seen. It lists the range again if etcd
has compacted that revision, or if etcd was wiped or restored from a backup. The job can thus survive the loss
of etcd's data (invariant I8).

To detect a wipe or a restore, `_is_known` checks that etcd still has the last change that the watch has seen.
Comparing the cluster id would not work, because a wiped etcd with the same settings keeps its id.
"""

from __future__ import annotations

import atexit
import logging
import os
import queue
import random
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from ftkit.errors import EtcdError, EtcdUnavailable
from ftkit.etcd.channel import Compacted, grpc, rpc
from ftkit.etcd.client import KV, Etcd, read_kv
from transport.closing import Closing

logger = logging.getLogger(__name__)

_SHORTEST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 2.0
_SHORT_LIFE_S = 0.5
"""A watch connection that fails within this many seconds counts as a failed attempt to connect.

Each failed attempt doubles the delay before the next attempt. A connection that has delivered a change does
not count as failed.
"""


class WatchEvent(NamedTuple):
    """A change of one key; `value` is None if the key was deleted or its lease expired."""

    key: str
    value: bytes | None
    mod_revision: int
    create_revision: int = 0
    lease: int = 0


def _ignore(*_: object) -> None:
    """Do nothing."""


_open: weakref.WeakSet[Watch] = weakref.WeakSet()


def _close_all() -> None:
    """Close all watches at interpreter exit, because an open stream can block the exit indefinitely."""
    watches = list(_open)
    for watch in watches:
        watch.close(wait=False)
        watch.etcd.close()  # ends requests that are being retried
    for watch in watches:
        watch.close()


atexit.register(_close_all)
os.register_at_fork(after_in_child=_open.clear)  # A child would wait for its parent's threads.


_TELLS_S = 0.2
"""The seconds that `close` waits for a running callback, which may itself be waiting for etcd."""


class Watch(Closing):
    """Reports the changes to a range of etcd keys, by calling callbacks from a background thread.

    The watch runs until `close` is called. It can be used as a context manager.

    - `on_listing(kvs, revision)` receives all keys in the range. It is called at the start, and again
      whenever changes may have been missed.
    - `on_events(events, revision)` receives the changes that follow.
    - `on_response()` is called for every message from etcd.
    - `on_error(error)` is called for every failure. The watch then retries.

    If a callback raises an exception, the watch passes the exception to `on_error` and stops. `on_events`
    may raise `Compacted` to get a new listing instead. With `listing_end`, a listing also has the keys from
    `end` up to that key, whose changes are not reported.
    """

    def __init__(
        self,
        etcd: Etcd,
        start: str,
        end: str,
        on_listing: Callable[[list[KV], int], None],
        on_events: Callable[[list[WatchEvent], int], None],
        on_response: Callable[[], None] = _ignore,
        on_error: Callable[[Exception], None] = _ignore,
        *,
        listing_end: str = "",
    ) -> None:
        self.etcd = etcd
        self.start = start
        self.end = end
        self._listing_end = listing_end or end
        self.revision = 0
        """The revision up to which all changes have been delivered."""
        self.broken_since: float | None = time.monotonic()
        """The monotonic time at which the watch was interrupted, or None while it works."""
        self._on_listing = on_listing
        self._on_events = on_events
        self._on_response = on_response
        self._on_error = on_error
        self._num_asked = self._num_refreshed = 0
        """Counters of the `refresh` calls that were made and of those that were completed.

        `is_fresh` is true when the two counters are equal.
        """
        self._known: dict[str, tuple[int, bytes]] = {}
        """A local copy of the watched keys, each with the revision of its last write and its value.

        After reconnecting, the watch compares this copy with etcd. A mismatch reveals that etcd was wiped or
        restored from a backup.
        """
        self._listed = False
        self._closed = threading.Event()
        self._telling = threading.RLock()
        """A lock that is held while a callback delivers changes."""
        self._lock = threading.Lock()
        self._call: Any = None
        self._thread = threading.Thread(target=self._run, name=f"watch {start}", daemon=True)
        self._thread.start()
        _open.add(self)

    def close(self, *, wait: bool = True) -> None:
        """Stop delivering changes; with `wait`, also wait for the watch thread to exit."""
        quiet = self._telling.acquire(timeout=_TELLS_S)
        self._closed.set()
        if quiet:
            self._telling.release()
        with self._lock:
            if self._call is not None:
                self._call.cancel()
        if wait and threading.current_thread() is not self._thread:
            self._thread.join(self.etcd.settings.timeout_s + 5.0)

    def refresh(self) -> None:
        """Read etcd's current data and deliver the changes; `is_fresh` becomes true when that is done.

        Use this after this process or a server was suspended, because the stream may then be stale.
        """
        with self._lock:
            self._num_asked += 1
            if self._call is not None:
                self._call.cancel()

    @property
    def is_fresh(self) -> bool:
        """Whether all changes up to the last call of `refresh` have been delivered."""
        return self._num_refreshed == self._num_asked

    # -- the thread --------------------------------------------------------------------------------

    def _run(self) -> None:
        pause_s = _SHORTEST_PAUSE_S
        while not self._closed.is_set():
            began = time.monotonic()
            before = self.revision
            try:
                self._session()
            except Compacted as error:
                logger.info(
                    "reading all etcd keys under %s again, because changes may have been missed: %s",
                    self.start,
                    error,
                )
                self._listed = False
            except EtcdError as error:
                if self._closed.is_set():
                    return
                logger.debug("the etcd watch on %s was interrupted: %s", self.start, error)
                self.broken_since = self.broken_since or time.monotonic()
                self._on_error(error)
                if self.revision > before or time.monotonic() > began + _SHORT_LIFE_S:
                    pause_s = _SHORTEST_PAUSE_S
                # jitter, because thousands of watches may fail together
                self._closed.wait(random.uniform(0, pause_s))
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            except Exception as error:
                logger.exception("the etcd watch on %s stopped after an unexpected error", self.start)
                self._on_error(error)
                return

    def _session(self) -> None:
        """Run one connection of the watch, until the connection fails.

        First, all keys are read again if the local copy is missing or does not match etcd. After that,
        changes are passed to the callbacks as they arrive.
        """
        asked = self._num_asked
        if not (self._listed and self._is_known(now=not self.is_fresh)):
            self._list()
        self._num_refreshed = asked
        self._follow()

    def _answered(self) -> None:
        self.broken_since = None
        self._on_response()

    def _tell(self, callback: Callable[[Any, int], None], changed: Any) -> None:
        with self._telling:
            if not self._closed.is_set():
                callback(changed, self.revision)

    def _list(self) -> None:
        kvs, revision = self.etcd.range(self.start, self._listing_end)
        self._known = {kv.key: (kv.mod_revision, kv.value) for kv in kvs if kv.key < self.end}
        self.revision = revision
        self._listed = True
        self._answered()
        self._tell(self._on_listing, kvs)

    def _is_known(self, *, now: bool) -> bool:
        """Return whether etcd's data agrees with the keys that this watch has cached.

        The check compares the number of keys and the most recent change. With `now`, it reads etcd's current
        data. Otherwise it reads the data at the last revision that the watch has seen.
        """
        newest, count, revision = self.etcd.last_change(self.start, self.end, 0 if now else self.revision)
        self._answered()
        ours = max(self._known.items(), key=lambda item: item[1][0], default=None)
        theirs = None if newest is None else (newest.key, (newest.mod_revision, newest.value))
        if ours != theirs or count != len(self._known) or revision < self.revision:
            logger.info(
                "the etcd keys under %s differ from this process's cached copy; reading them again",
                self.start,
            )
            return False
        if now:
            self.revision = revision
        return True

    def _follow(self) -> None:
        """Ask etcd for all changes after `self.revision`, and pass them to the callback as they arrive.

        This blocks until the gRPC stream fails or is cancelled.
        """
        client, metadata = self.etcd.channel.client()
        create = rpc.WatchCreateRequest(
            key=self.start.encode(),
            range_end=self.end.encode(),
            start_revision=self.revision + 1,
            progress_notify=True,  # advances the revision of an idle range, ahead of compactions
        )
        requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        requests.put(rpc.WatchRequest(create_request=create))
        try:
            call = rpc.WatchStub(client.channel).Watch(iter(requests.get, None), metadata=metadata)
            with self._lock:
                self._call = call
            if self._closed.is_set() or not self.is_fresh:
                call.cancel()
            for response in call:
                self.etcd.channel.answered()
                self._take(response)
                if self._closed.is_set():
                    return
        except grpc.RpcError as raw:
            if not self.is_fresh:
                return  # `refresh` has cancelled the call
            raise self.etcd.channel.failed(client, raw) from None
        except ValueError:
            raise EtcdUnavailable("the connection to etcd was replaced") from None
        finally:
            requests.put(None)
            with self._lock:
                call = self._call
                self._call = None
            if call is not None:
                call.cancel()
        raise EtcdUnavailable("etcd closed the watch stream")

    def _take(self, response: Any) -> None:
        """Process one message from etcd's watch stream."""
        if response.canceled:
            if response.compact_revision:
                raise Compacted(f"the history before revision {response.compact_revision} has been compacted")
            raise EtcdUnavailable(f"etcd cancelled the watch: {response.cancel_reason or 'no reason given'}")
        self._answered()
        if response.created:
            return
        events = [_event(e) for e in response.events]
        if events:
            for event in events:
                if event.value is None:
                    self._known.pop(event.key, None)
                else:
                    self._known[event.key] = (event.mod_revision, event.value)
            self.revision = max(self.revision, events[-1].mod_revision)
            self._tell(self._on_events, events)
        else:
            # A progress notice: everything up to here has been sent.
            self.revision = max(self.revision, int(response.header.revision))


def _event(event: Any) -> WatchEvent:
    kv = read_kv(event.kv)
    return WatchEvent(kv.key, None if event.type == 1 else kv.value, *kv[2:])
