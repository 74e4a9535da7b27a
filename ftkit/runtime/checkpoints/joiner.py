"""Refuse a replica whose `checkpoint_dir` is not the directory of the running job.

The job records in etcd each successful renewal of its lock on the directory (`claim.py`). A joining replica
looks for that lock in its own directory before it asks for a quorum, so the members never wait for the check.
If the renewals stop, the job's own directory has a problem. The replica is then admitted, because it may
become the last holder of the state. So is a replica whose mount hangs, which is checked when the mount
answers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread

from ftkit.errors import ConfigError, GroupError, StorageError
from ftkit.keeper.messages import AskRenewal, Refused, Renewal
from ftkit.runtime.checkpoints import probe
from ftkit.runtime.checkpoints.attempt import Directory
from ftkit.runtime.checkpoints.claim import RENEW_S, SILENT_S, Owner
from ftkit.runtime.quorum.quorums import Quorums

logger = logging.getLogger(__name__)

_ADMITTED, _UNREADABLE, _DIFFERENT = range(3)
"""What a rank has found out about its directory. The highest verdict of a group's ranks counts."""
_SILENT = (
    "checkpoint_dir=%s does not answer or cannot be read. This replica can join a running job without it, "
    "but cannot resume or save. Check its mount or server"
)


class JoinerCheck:
    """Compares a joining replica's directory with the published renewals of the job's lock."""

    def __init__(self, directory: Directory, quorums: Quorums) -> None:
        self._directory = directory
        self._quorums = quorums
        self._closed = Event()
        self._watcher: Thread | None = None

    def close(self) -> None:
        """End the background check, whose thread would keep the model's memory after the shutdown."""
        self._closed.set()
        self._quorums.mailbox.wake()
        if self._watcher is not None:
            self._watcher.join(RENEW_S)

    def run(self, interrupted: Callable[[], bool]) -> None:
        """Leave the job if it is running and uses another directory. All ranks of the group must call this.

        Raises:
            ConfigError: a rank of this group does not see the job's directory.
            StorageError: the directory has another name than the job's, and cannot be read.
        """
        job = self._last_renewal()
        store = self._directory.store
        if not (is_located := store.is_located):
            logger.warning(_SILENT, store.url)
        verdict = self._compare(job, interrupted) if is_located else _ADMITTED
        with suppress(GroupError):  # The first step reports a rank that has exited.
            limit_s = probe.VISIBLE_S + 4 * SILENT_S + self._quorums.settings.timeout
            (verdict,) = self._quorums.connections.agree([verdict], timeout_s=limit_s)
        if verdict:
            error = self._refusal(verdict, job)
            self._quorums.departure.give_up(type(error), str(error))
            raise error
        if not (job.token and is_located):
            self._watcher = Thread(
                target=self._watch, args=[interrupted], name="ftkit-checkpoint-look", daemon=True
            )
            self._watcher.start()

    def _watch(self, interrupted: Callable[[], bool]) -> None:
        """Check a rank that starts with the job but misses the first quorum, or whose mount has hung."""

        def is_over() -> bool:
            return self._directory.claim.is_probed or self._closed.is_set() or interrupted()

        job = Renewal()
        while not (job.token or is_over()):
            job = self._last_renewal() if self._directory.store.is_located else job
            self._closed.wait(RENEW_S)
        if verdict := self._compare(job, is_over):
            error = self._refusal(verdict, job)
            self._quorums.mailbox.deliver(Refused(error=type(error).__name__, message=str(error)))

    def _refusal(self, verdict: int, job: Renewal) -> Exception:
        problem = "cannot be read, so it may not be" if verdict == _UNREADABLE else "is not"
        return (StorageError if verdict == _UNREADABLE else ConfigError)(
            f"checkpoint_dir={self._directory.store.location} {problem} the directory of the running job, "
            f"which writes to {job.directory} on {job.host}. Check the path, and that its file system is "
            f"mounted on every machine of {self._quorums.settings.replica_id}"
        )

    def _compare(self, job: Renewal, interrupted: Callable[[], bool]) -> int:
        """Look for the lock until it appears, or until the job has kept renewing it for `VISIBLE_S`."""
        began = renewed_at = time.monotonic()
        times = set()
        while job.token and job.training == self._directory.training and not interrupted():
            owners = self._read_owner()
            owner = owners[0] if owners else None
            if job.directory == self._directory.store.location:
                if not owners:
                    logger.warning(_SILENT, self._directory.store.url)
                if not owners or (owner is not None and owner.token >= job.token):
                    break
            elif owner is not None and owner.token == job.token:
                times.add(owner.time)
                if len(times) > 1:  # A copied directory has the token too, but its lock does not change.
                    break
            if renewed_at > began + probe.VISIBLE_S:
                return _DIFFERENT if owners else _UNREADABLE
            time.sleep(RENEW_S / 8)
            before = job
            job = self._last_renewal()
            if job != before:
                renewed_at = time.monotonic()
            elif time.monotonic() > renewed_at + SILENT_S:
                logger.warning("the job cannot write to %s, so checkpoint_dir is not checked", job.directory)
                break
        return _ADMITTED

    def _last_renewal(self) -> Renewal:
        """Return the last renewal of the lock. Its token is 0 if there is none, or if etcd is silent."""
        mailbox = self._quorums.mailbox
        mailbox.renewal = None
        self._quorums.tell_keeper(AskRenewal())
        mailbox.wait(lambda: mailbox.renewal or mailbox.fatal or self._closed.is_set(), SILENT_S)
        return mailbox.renewal or Renewal()

    def _read_owner(self) -> list[Owner | None]:
        """Return a list with the lock or with None. The list is empty if the store is down or slow."""
        found: list[Owner | None] = []

        def read() -> None:
            with suppress(StorageError):
                found.append(self._directory.claim.read())

        self._quorums.connections.pool.start(read, "ftkit-checkpoint-look").wait(SILENT_S)
        return found.copy()
