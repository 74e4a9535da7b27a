"""Write the records that only a launcher can write, because the keeper is gone or knows less."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.paths import unescape_path
from ftkit.config.scrub import scrub
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import missing_proof
from ftkit.core.quorum import View
from ftkit.errors import FtkitError, StorageError
from ftkit.etcd.keys import JobKeys, decode, encode
from ftkit.etcd.settings import etcd_settings
from ftkit.launcher.outcome import StartOutcome, shell_code
from ftkit.telemetry.clock import own_boot
from ftkit.telemetry.event_log import (
    DIRECTORY_BYTES,
    ETCD_BYTES,
    FOLDER,
    ID_LENGTH,
    Event,
    Folder,
    LogWriter,
)

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd

_POLL_S = 0.5
_WRITE_S = 3.0
_CONFIRM_S = 10.0
"""How long a launcher tries to record that the writer has ended well. This outlasts an election in etcd."""


def prove_death(settings: Settings, incarnation: str) -> None:
    """Write the proof of death for one start of the group, if its keeper vanishes without writing it.

    Call this on a thread, and only after reaping ranks that belonged to `incarnation` (I3). It returns when
    no proof is missing, or after `takeover_after`, when nobody waits for one any more.
    """
    from ftkit.etcd.client import Etcd, Put, Unchanged  # These imports load grpc, so they are deferred.
    from ftkit.keeper.etcd_writer import PROOF_TTL_S

    name = settings.replica_id
    keys = JobKeys(settings.job)
    member_key = keys.member_of(name)
    key = keys.departed_of(name)
    deadline = time.monotonic() + settings.takeover_after
    with Etcd(etcd_settings(settings)) as etcd:
        while time.monotonic() < deadline:
            with suppress(FtkitError):
                before, member, view = etcd.get(key), etcd.get(member_key), View()
                if quorum := keys.whole_quorum(lambda key: (found := etcd.get(key)) and found.value):
                    view.quorum = decode("epoch", keys.quorum, quorum)
                if before and (departed := decode("departed", key, before.value)):
                    view.departed[name] = departed
                if member and (record := decode("members", member_key, member.value)):
                    view.members[name] = record
                if (proof := missing_proof(view, name, incarnation)) is None:
                    return
                if member is None:  # A keeper that still holds its key writes a better record itself.
                    unchanged = [
                        Unchanged(member_key, 0),
                        Unchanged(key, before.mod_revision if before else 0),
                    ]
                    etcd.txn(unchanged, [Put(key, encode(proof), etcd.grant(PROOF_TTL_S))])
            time.sleep(_POLL_S)


class Records:
    """The launcher's part of the job's event log. Threads write it, and retry after a failure."""

    def __init__(self, settings: Settings, say: Callable[[str], None]) -> None:
        self._settings = settings
        self._say = say
        self._directory = ""
        self._has_etcd = not (settings.embedded or settings.alone)
        self._in_etcd = LogWriter(self._open_etcd, ETCD_BYTES)
        self._in_directory = LogWriter(self._open_directory, DIRECTORY_BYTES, warns=True)

    def log(self, event: Event, directory: str | None) -> None:
        """Write an event with a monotonic time to etcd, and to the job's `checkpoint_dir` if it is known."""
        at = event.time + time.time() - time.monotonic()
        boot = own_boot()
        self._directory = unescape_path(directory or "") or self._directory
        for writer, is_known in ((self._in_etcd, self._has_etcd), (self._in_directory, directory)):
            if is_known:
                writer.add(
                    replace(
                        event,
                        time=at,
                        boot=boot,
                        error=scrub(event.error, (self._settings.token, self._settings.etcd_password)),
                    )
                )
                writer.start()

    def late_failure(self, name: str, outcome: StartOutcome) -> None:
        """Log that the writer has failed after `shutdown()`, when its keeper was gone."""
        failure = Failure(Kind.GAVE_UP, socket.gethostname(), step=outcome.view.position[1])
        event = Event(
            time=time.monotonic(),
            kind="exit",
            replica=name,
            incarnation=outcome.view.incarnation[-ID_LENGTH:],
            host=failure.host,
            step=failure.step,
            text=f"gave up: exit {shell_code(outcome.status)} after shutdown",
            error=next((symptom.error for symptom in outcome.symptoms.values()), ""),
            failure=failure,
        )
        self.log(event, outcome.view.directory)

    def confirm_end(self, incarnation: str) -> None:
        """Record that the writer's script has exited with 0, so that the job counts as finished (I24)."""
        deadline = time.monotonic() + _CONFIRM_S
        while self._has_etcd:
            try:
                if self._try_to_confirm(incarnation):
                    return
            except FtkitError as problem:
                if time.monotonic() > deadline:
                    self._say(f"could not record this success, so the job may count as stopped: {problem}")
                    return
                time.sleep(_POLL_S)

    def _try_to_confirm(self, incarnation: str) -> bool:
        from ftkit.etcd.client import Put, Unchanged  # This import loads grpc, so it is deferred.

        key = JobKeys(self._settings.job).finished
        found = self._etcd.get(key)
        end = found and decode("finished", key, found.value)
        if found is None or end is None or end.owed_by is None or end.owed_by.incarnation != incarnation:
            return True
        confirmed = Put(key, encode(replace(end, owed_by=None)))
        return self._etcd.txn([Unchanged(key, found.mod_revision)], [confirmed]).succeeded

    def close(self) -> None:
        """Write the last events, but give up on a store that does not answer."""
        self._in_directory.close(5 * _WRITE_S)
        self._in_etcd.close(2 * _WRITE_S)

    @cached_property
    def _etcd(self) -> Etcd:
        from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

        return Etcd(etcd_settings(self._settings, timeout_s=_WRITE_S))

    def _open_etcd(self) -> Folder:
        from ftkit.etcd.folder import EtcdFolder

        return EtcdFolder(self._etcd, JobKeys(self._settings.job))

    def _open_directory(self) -> Folder:
        from ftkit.checkpoint.storage import Storage  # This import is slow, so it is deferred.

        if not (storage := Storage(self._directory)).list(FOLDER):  # It may be an empty mount point.
            raise StorageError(f"this host sees no event log in {storage.url}")
        return storage
