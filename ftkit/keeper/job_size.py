"""Agree with the other replica groups on the replica count to assume for epoch lengths and schedules.

Replica groups may be configured with different counts. `ftkit launch` knows only the groups of its own host,
and a group that is added by hand may have no count at all.

A training framework needs the count before its replica can join the job, so the groups agree on it
separately. Each group stores its count in etcd under `sizes/<replica_id>`, attached to its lease. A group
that starts later adopts the oldest stored count.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.lease import LeaseKeeper
from transport.threads import start_daemon


class JobSize:
    """The number of replicas that the job is planned to have.

    All replica groups must compute epoch lengths and schedules from the same number, so they agree on it
    through etcd. The etcd calls run on a background thread.
    """

    def __init__(self, etcd: Etcd, keys: JobKeys, replica_id: str, lease: LeaseKeeper) -> None:
        self._etcd = etcd
        self._lease = lease
        self._prefix = keys.sizes
        self._key = keys.sizes + replica_id
        self._lock = threading.Lock()
        self._agreed = 0
        self._stored_with = 0
        """The id of the etcd lease under which this group has stored the planned number of replicas.

        etcd deletes the key when that lease expires. If the keeper has a different lease now, the key must be
        written again.
        """

    def agree(self, own: int, answer: Callable[[int], None]) -> None:
        """Call `answer` with the job's planned number of replicas.

        That number is `own` if no other live group has stored a number.
        """
        start_daemon("keeper size", lambda: answer(self._store(own)))

    def keep(self, size: int) -> None:
        """Remember the replica count that a previous keeper process of this group agreed on."""
        self._agreed = self._agreed or size

    def refresh(self) -> None:
        """Write the planned number of replicas to etcd again if the key expired with its lease."""
        if self._agreed and self._stored_with != self._lease.id and not self._lock.locked():
            self.agree(self._agreed, lambda size: None)

    def _store(self, own: int) -> int:
        with self._lock:
            return self._lease.retry("store the planned size of the job", partial(self._try_to_store, own))

    def _try_to_store(self, own: int, lease: int) -> int:
        size = self._agreed or self._oldest()
        if not size:  # Several groups may get here at the same time, and the first write wins.
            self._etcd.put(self._key, str(own).encode(), lease)
            size = self._oldest() or own
            if size == own:  # A second write would make this key newer than the other groups' keys.
                self._stored_with = lease
        if self._stored_with != lease:
            self._etcd.put(self._key, str(size).encode(), lease)
        self._agreed = size
        self._stored_with = lease
        return size

    def _oldest(self) -> int:
        """Return the replica count that was stored in etcd first, or 0 if no group has stored one."""
        found, _ = self._etcd.list(self._prefix)
        sizes = [(kv.mod_revision, int(kv.value)) for kv in found if kv.value.isdigit()]
        return min(sizes)[1] if sizes else 0
