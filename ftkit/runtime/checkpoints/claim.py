"""Keep two jobs from using one checkpoint directory.

One member of a running job rewrites the file `owner.json` every few seconds. A job that starts refuses the
directory if that file keeps changing. The file holds a token, which each start of a job raises. A replica
that finds a higher token than its own belongs to an earlier start, and must not write.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import CheckpointDirInUse, StorageError
from ftkit.keeper.processes import is_ending, pid_space

logger = logging.getLogger(__name__)

RENEW_S = 2.0
SILENT_S = 5.0
"""How long after its last renewal a job is assumed to have stopped."""


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `owner.json`."""

    job: str
    token: int
    time: float
    """The time of the last renewal in seconds since 1970, or 0 after the job has released the directory."""
    host: str = ""
    pids: str = ""
    pid: int = 0


class Claim:
    """A job's right to write to its checkpoint directory."""

    def __init__(self, store: CheckpointStore, job: str) -> None:
        self._store = store
        self._job = job
        self.token = 0
        """The token of this start of the job, which is equal on all members. It is 0 until they have one."""
        self._renews: Callable[[], bool] | None = None
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._closed = False

    def _read(self) -> Owner | None:
        with suppress(msgspec.ValidationError):
            return msgspec.convert(self._store.read_owner(), Owner | None)
        return None

    def _write(self, at: float) -> None:
        host, pids, pid = socket.gethostname(), pid_space(), os.getpid()
        owner = Owner(job=self._job, token=self.token, time=at, host=host, pids=pids, pid=pid)
        self._store.write_owner(msgspec.structs.asdict(owner))

    def propose(self) -> int:
        """Return a token for this start of the job. The members use the highest proposal."""
        owner = self._read()
        if owner is not None and owner.token == self.token:
            return self.token
        by_time = time.time_ns() // 1_000_000 << 16 | secrets.randbits(16)
        return max(by_time, 0 if owner is None else owner.token + 1)

    def wait_until_free(self) -> None:
        """Wait until it is clear that the previous user of the directory has stopped.

        Raises:
            CheckpointDirInUse: another job is running in the directory.
        """
        owner = self._read()
        if owner is None or owner.token == self.token or (owner.pids == pid_space() and is_ending(owner.pid)):
            return
        until = time.monotonic() + min(SILENT_S, owner.time + SILENT_S - time.time())
        while time.monotonic() < until:
            time.sleep(RENEW_S / 8)
            now = self._read() or owner
            if now.token == self.token or not now.time:
                return
            if now != owner:
                raise self._in_use(now)

    def check(self) -> None:
        """Raise `CheckpointDirInUse` if a job that started later has claimed the directory."""
        owner = self._read()
        if owner is not None and owner.token > self.token:
            raise self._in_use(owner)

    def renew(self) -> None:
        """Record that this job uses the directory now. Raises like `check`."""
        self.check()
        self._write(time.time())

    def _in_use(self, owner: Owner) -> CheckpointDirInUse:
        return CheckpointDirInUse(
            f"another job ({owner.job!r}, on {owner.host} with pid {owner.pid}) is using the checkpoint_dir "
            f"{self._store.url}. Stop that job, or give each job a directory of its own. Replicas of one job "
            "must use the same etcd and the same job name"
        )

    def keep(self, is_member: Callable[[], bool] | None) -> None:
        """Renew the claim in the background whenever `is_member` returns True. None stops the renewals."""
        was_idle, self._renews = self._renews is None, is_member
        if is_member is not None and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="ftkit-checkpoint-claim", daemon=True)
            self._thread.start()
        elif was_idle:
            self._wake.set()

    def _run(self) -> None:
        while not self._closed:
            self._wake.clear()
            self._renew_if(self._renews, time.time())
            self._wake.wait(RENEW_S)

    def _renew_if(self, is_member: Callable[[], bool] | None, at: float) -> None:
        try:
            if is_member is not None:
                self.check()
                if is_member():
                    self._write(at)
        except (StorageError, CheckpointDirInUse) as error:  # The next checkpoint reports the error.
            logger.debug("could not renew the claim on %s: %s", self._store.url, error)

    def close(self, *, release: bool = False) -> None:
        """Stop the renewals. With `release`, the next job need not wait for the claim to expire."""
        self._closed = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join(RENEW_S)
        if release and self._renews is not None:
            self._renew_if(lambda: True, 0.0)
        self._renews = None
