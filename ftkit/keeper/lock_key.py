"""Store in etcd the last renewal of the job's lock on its checkpoint directory.

A joining replica compares the key with the lock in its own directory. No keeper watches the key, and it
disappears with the lease of the group that wrote it. All etcd calls run on background threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress

import msgspec

from ftkit.errors import EtcdError
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys, encode
from ftkit.keeper.messages import Renewal
from transport.threads import start_daemon


class LockKey:
    """Reads and writes the etcd key `storage`. A failed call is not repeated, because the ranks repeat it."""

    def __init__(self, etcd: Etcd, keys: JobKeys) -> None:
        self._etcd = etcd
        self._key = keys.storage
        self._writer: threading.Thread | None = None

    def write(self, renewal: Renewal, lease: int) -> None:
        """Store a renewal, unless the group has no lease or an earlier write is still running."""
        if lease and (self._writer is None or not self._writer.is_alive()):
            self._writer = start_daemon("keeper lock", self._put, renewal, lease)

    def read(self, answer: Callable[[Renewal], None]) -> None:
        """Pass the last renewal to `answer`. It has the token 0 if no job holds a lock."""
        start_daemon("keeper lock", self._get, answer)

    def _put(self, renewal: Renewal, lease: int) -> None:
        with suppress(EtcdError):
            self._etcd.put(self._key, encode(renewal), lease=lease)

    def _get(self, answer: Callable[[Renewal], None]) -> None:
        with suppress(EtcdError, msgspec.MsgspecError):
            found = self._etcd.get(self._key)
            answer(Renewal() if found is None else msgspec.json.decode(found.value, type=Renewal))
