"""Keep two jobs from using one checkpoint directory.

A running job holds a lock (a claim) on the directory: one of its replicas rewrites the file `owner.json`
every few seconds. A new job refuses to use the directory if that file keeps changing.

The file holds a number called the token, and each start of a job chooses a higher token. A replica that finds
a higher token than its own is left over from an earlier run, and must not write.

The renewals also show whether the store works, long before the next checkpoint is due.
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

from ftkit.checkpoint.limits import GLANCE_S, limited
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import CheckpointDirInUse, StorageError
from ftkit.keeper.processes import is_ending, pid_space

logger = logging.getLogger(__name__)

RENEW_S = 2.0
SILENT_S = 5.0
"""A job is assumed to have stopped if it has not rewritten `owner.json` for this many seconds."""


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `owner.json`."""

    job: str
    token: int
    time: float
    """When the job last rewrote the file, in seconds since 1970 on the writer's clock.

    A job writes 0 to say that it no longer uses the directory.
    """
    host: str = ""
    pids: str = ""
    pid: int = 0


class Claim:
    """A job's lock on its checkpoint directory, which keeps other jobs from writing there."""

    def __init__(
        self,
        store: CheckpointStore,
        job: str,
        on_renewal: Callable[[Owner], None],
        on_outage: Callable[[str], None],
    ) -> None:
        """`on_outage` gets the reason whenever a renewal fails, and "" when the store works again."""
        self._on_renewal = on_renewal
        self._on_outage = on_outage
        self._store = store
        self._job = job
        self._outage = ""
        self.token = 0
        """The number that identifies this run of the job. A later run has a higher number.

        All replicas of the run use the same number. The value is 0 until they have agreed on one.
        """
        self._renews: Callable[[], bool] | None = None
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._closed = False
        self.is_probed = False
        """Whether this rank has taken part in the check of the directory at the job's start (`probe.py`)."""

    def read(self) -> Owner | None:
        """Return the content of `owner.json`, or None if the file is missing or malformed."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(self._store.read_owner(), Owner | None)
        return None

    def _write(self, at: float) -> None:
        host = socket.gethostname()
        pids = pid_space()
        pid = os.getpid()
        owner = Owner(job=self._job, token=self.token, time=at, host=host, pids=pids, pid=pid)
        self._store.write_owner(msgspec.structs.asdict(owner))
        if at:
            self._on_renewal(owner)

    def propose(self) -> int:
        """Suggest a number (token) that identifies this run of the job in `owner.json`.

        Every rank makes a suggestion, and all ranks then use the highest one.
        """
        owner = self.read()
        if owner is not None and owner.token == self.token:
            return self.token
        by_time = time.time_ns() // 1_000_000 << 16 | secrets.randbits(16)
        return max(by_time, 0 if owner is None else owner.token + 1)

    def wait_until_free(self, is_own: Callable[[int], bool] = lambda token: False) -> None:
        """Wait until the job that last used the checkpoint directory has stopped.

        `is_own` says whether a token belongs to an earlier start of this very job. The quorum has then
        replaced its holder, so a restart on other hosts need not wait.

        Raises:
            CheckpointDirInUse: another job is running in the directory.
        """
        owner = self.read()
        if owner is None or owner.token == self.token or (owner.pids == pid_space() and is_ending(owner.pid)):
            return
        if not owner.time or is_own(owner.token):
            return
        # The age of the file says nothing, because the owner's clock may differ from this one.
        until = time.monotonic() + SILENT_S
        while time.monotonic() < until:
            time.sleep(RENEW_S / 8)
            now = self.read() or owner
            if now.token == self.token or not now.time:
                return
            if now != owner:
                raise self._in_use(now)

    def check(self) -> None:
        """Raise `CheckpointDirInUse` if a newer job has taken over the checkpoint directory."""
        owner = self.read()
        if owner is not None and owner.token > self.token:
            raise self._in_use(owner)

    def renew(self) -> None:
        """Rewrite `owner.json` to show that this job is still using the directory.

        Raises:
            CheckpointDirInUse: a newer job has taken over the directory.
        """
        self.check()
        self._write(time.time())

    def _in_use(self, owner: Owner) -> CheckpointDirInUse:
        return CheckpointDirInUse(
            f"another job ({owner.job!r}, on {owner.host} with pid {owner.pid}) is using the checkpoint_dir "
            f"{self._store.url}. Stop that job, or give each job a directory of its own. Replicas of one job "
            "must use the same etcd and the same job name"
        )

    def keep(self, is_member: Callable[[], bool] | None) -> None:
        """Rewrite `owner.json` regularly on a background thread, to show that the job is still running.

        The thread calls `is_member` before each write, and skips the write if the result is False. Pass None
        to stop the writes.
        """
        was_idle = self._renews is None
        self._renews = is_member
        if is_member is not None and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="ftkit-checkpoint-claim", daemon=True)
            self._thread.start()
        elif was_idle:
            self._wake.set()

    def _run(self) -> None:
        while not self._closed:
            self._wake.clear()
            # A request to a store that is down can block for minutes before it fails.
            why = f"{self._store.url} has not answered for {SILENT_S:g} s"
            alarm = threading.Timer(SILENT_S, self._note, [why])
            with suppress(RuntimeError):  # Python may refuse new threads while it exits.
                alarm.start()
            outage = self._renew_if(self._renews, time.time())
            alarm.cancel()
            self._note(outage)
            self._wake.wait(RENEW_S)

    def _renew_if(self, is_member: Callable[[], bool] | None, at: float) -> str:
        """Rewrite `owner.json` if this replica is still a member. Return the store's error, or ""."""
        try:
            if is_member is not None:
                self.check()
                if is_member():
                    self._write(at)
        except StorageError as error:
            return str(error)
        except CheckpointDirInUse as error:  # The next checkpoint reports the error.
            logger.debug("could not update this job's lock on the checkpoint directory: %s", error)
        return ""

    def _note(self, outage: str) -> None:
        before = self._outage
        self._outage = outage
        if (outage or before) and not self._closed:
            self._on_outage(outage)
            if not before:
                logger.warning("the checkpoint directory does not work, but training continues: %s", outage)
            elif not outage:
                logger.info("the checkpoint directory %s works again", self._store.url)

    def close(self, *, release: bool = False) -> None:
        """Stop rewriting `owner.json`.

        With `release`, also mark the directory as free. The next job can then use the directory without
        waiting.
        """
        self._closed = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join(RENEW_S)
        if release and self._renews is not None:
            with limited(GLANCE_S):
                self._renew_if(lambda: True, 0.0)
        self._renews = None
