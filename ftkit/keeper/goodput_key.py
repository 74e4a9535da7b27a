"""Keep the job's goodput totals in etcd, so that they survive a restart of all replicas.

The key has no lease. Only the quorum's first member writes it, together with its metrics and when it exits. A
group reads the key only until it has committed steps. The etcd calls run on background threads.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from ftkit.core.goodput import Totals
from ftkit.errors import EtcdError
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, encode

logger = logging.getLogger(__name__)

_RETRY_S = 1.0
_LAST_WRITE_S = 1.0
"""The seconds that an exiting keeper waits for its last write."""


class GoodputKey:
    """Reads and writes the key that holds the job's `Totals`."""

    def __init__(self, etcd: Etcd, keys: JobKeys) -> None:
        self._etcd, self._key = etcd, keys.spent
        self._reader: threading.Thread | None = None
        self._writer: threading.Thread | None = None
        self._submitted: Totals | None = None
        self._is_closed = False

    def read(self, answer: Callable[[Totals], None]) -> None:
        """Call `answer` with the stored totals as soon as etcd answers, unless a read is in progress."""

        def run() -> None:
            while not self._is_closed:
                try:
                    answer(self._get()[0])
                    return
                except EtcdError as error:
                    logger.debug("could not read the job's goodput: %s", error)
                time.sleep(_RETRY_S)

        if self._reader is None or not self._reader.is_alive():
            self._reader = _start(run)

    def write(self, totals: Totals) -> None:
        """Store the totals if they have changed, unless a write is in progress."""
        if totals != self._submitted and (self._writer is None or not self._writer.is_alive()):
            self._submitted, self._writer = totals, _start(lambda: self._put(totals))

    def close(self, last: Totals | None) -> None:
        """Stop reading, and store `last` if it is given."""
        self._is_closed = True
        if last is not None:
            if self._writer is not None:
                self._writer.join(_LAST_WRITE_S)
            _start(lambda: self._put(last)).join(_LAST_WRITE_S)

    def _get(self) -> tuple[Totals, int]:
        found = self._etcd.get(self._key)
        if found is None:
            return Totals(), 0
        return decode("spent", found.key, found.value) or Totals(), found.mod_revision

    def _put(self, totals: Totals) -> None:
        """Store the totals unless those of a later quorum are stored, as after a suspension of this group."""
        try:
            stored, revision = self._get()
            if stored.quorum_id <= totals.quorum_id:
                self._etcd.txn([Unchanged(self._key, revision)], [Put(self._key, encode(totals))])
        except EtcdError as error:
            self._submitted = None
            logger.debug("the job's goodput was not stored: %s", error)


def _start(run: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=run, name="keeper goodput", daemon=True)
    thread.start()
    return thread
