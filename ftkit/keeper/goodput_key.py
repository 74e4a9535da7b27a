"""Store the job's goodput counters in etcd, so that they survive a restart of all replicas.

Goodput is the fraction of time that the job spends on useful training. The counters hold the productive
seconds and the lost seconds. Their etcd key has no lease, so it never expires.

Of the replica groups that train together, only the first one writes the key. It does so whenever it publishes
its metrics, and when it exits. A group reads the key only while it has not yet committed steps itself. All
etcd calls run on background threads.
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
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

_RETRY_S = 1.0
_LAST_WRITE_S = 1.0
"""How many seconds the process waits at exit for the final write to etcd."""


class GoodputKey:
    """Reads and writes the etcd key that holds the job's productive and lost time."""

    def __init__(self, etcd: Etcd, keys: JobKeys) -> None:
        self._etcd = etcd
        self._key = keys.spent
        self._reader: threading.Thread | None = None
        self._writer: threading.Thread | None = None
        self._submitted: Totals | None = None
        self._is_closed = False

    def read(self, answer: Callable[[Totals], None]) -> None:
        """Read the counters from etcd on a background thread, and pass them to the callback `answer`.

        The thread retries until etcd responds. This method does nothing if an earlier read is still running.
        """

        def run() -> None:
            while not self._is_closed:
                try:
                    answer(self._get()[0])
                    return
                except EtcdError as error:
                    logger.debug("could not read the job's goodput: %s", error)
                time.sleep(_RETRY_S)

        if self._reader is None or not self._reader.is_alive():
            self._reader = start_daemon("keeper goodput", run)

    def write(self, totals: Totals) -> None:
        """Write the counters to etcd on a background thread.

        The write is skipped if the counters have not changed, or if an earlier write is still running.
        """
        if totals != self._submitted and (self._writer is None or not self._writer.is_alive()):
            self._submitted, self._writer = totals, start_daemon("keeper goodput", self._put, totals)

    def close(self, last: Totals | None) -> None:
        """Stop reading from etcd. If `last` is given, write it to etcd as the job's final counters."""
        self._is_closed = True
        if last is not None:
            if self._writer is not None:
                self._writer.join(_LAST_WRITE_S)
            start_daemon("keeper goodput", self._put, last).join(_LAST_WRITE_S)

    def _get(self) -> tuple[Totals, int]:
        found = self._etcd.get(self._key)
        if found is None:
            return Totals(), 0
        return decode("spent", found.key, found.value) or Totals(), found.mod_revision

    def _put(self, totals: Totals) -> None:
        """Write the counters to etcd, unless etcd already holds newer ones.

        Counters are newer if they have a higher quorum id. For example, this replica group may have been
        suspended while the other groups trained on. Its outdated counters must not overwrite theirs.
        """
        try:
            stored, revision = self._get()
            if stored.quorum_id <= totals.quorum_id:
                self._etcd.txn(
                    [Unchanged(self._key, revision)], [Put(self._key, encode(totals.after(stored)))]
                )
        except EtcdError as error:
            self._submitted = None
            logger.debug("the job's goodput was not stored: %s", error)
