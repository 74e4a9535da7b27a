"""Write the records that only a launcher can write, because the keeper is gone or knows less."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.scrub import scrub
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import missing_proof
from ftkit.core.model import Departed
from ftkit.core.quorum import View
from ftkit.errors import FtkitError
from ftkit.etcd.keys import JobKeys, decode, encode, read
from ftkit.etcd.settings import etcd_settings
from ftkit.launcher.outcome import Outcome, shell_code
from ftkit.telemetry.event_log import ETCD_BYTES, FOLDER, ID_LENGTH, Event, tidy, write
from transport.threads import start_daemon

_POLL_S = 0.5
_WRITE_S = 3.0


def prove_death(settings: Settings, incarnation: str) -> None:
    """Write the proof of death for one start of the group, if its keeper vanishes without writing it.

    Call this on a thread, and only after reaping ranks that belonged to `incarnation` (I3). It returns when
    no proof is missing, or after `takeover_after`, when nobody waits for one any more.
    """
    from ftkit.etcd.client import Etcd, Put, Unchanged  # These imports load grpc, so they are deferred.
    from ftkit.keeper.etcd_writer import PROOF_TTL_S

    name, keys = settings.replica_id, JobKeys(settings.job)
    member_key, key = keys.member_of(name), keys.departed_of(name)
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
    """The launcher's part of the job's event log. Each write has a thread, and only `close` waits."""

    def __init__(self, settings: Settings, say: Callable[[str], None]) -> None:
        self._settings = settings
        self._say = say
        self._threads: list[threading.Thread] = []

    def log(self, event: Event, directory: str | None, *, departed: str = "") -> None:
        """Write an event with a monotonic time to etcd, and to the job's `checkpoint_dir` if it is known.

        `departed` is an incarnation whose record of its exit the event replaces.
        """
        secrets = self._settings.token, (self._settings.etcd_user or "").partition(":")[2]
        at = event.time + time.time() - time.monotonic()
        event = replace(event, time=at, error=scrub(event.error, secrets))
        if not (self._settings.embedded or self._settings.alone):
            self._start(lambda: self._to_etcd(event, departed))
        if directory is not None:
            self._start(lambda: _to_directory(event, directory))

    def late_failure(self, name: str, outcome: Outcome) -> None:
        """Correct the records of a group that has failed after `shutdown()`, when its keeper was gone.

        No command then calls the job finished, and a restart raises `FailedAfterTraining`.
        """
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
        self.log(event, outcome.view.directory, departed=outcome.view.incarnation)
        self.close()  # A restart must find the record.

    def close(self) -> None:
        """Wait for the writes, but give up on a store that does not answer."""
        deadline = time.monotonic() + 5 * _WRITE_S
        for thread in self._threads:
            thread.join(deadline - time.monotonic())

    def _start(self, work: Callable[[], None]) -> None:
        def attempt() -> None:
            try:
                work()
            except FtkitError as error:
                self._say(f"could not record a failure, so the job's status and report may lack it: {error}")

        self._threads = [
            *filter(threading.Thread.is_alive, self._threads),
            start_daemon("ftkit-log", attempt),
        ]

    def _to_etcd(self, event: Event, departed: str) -> None:
        from ftkit.etcd.client import Etcd  # These imports load grpc, so they are deferred.
        from ftkit.etcd.folder import EtcdFolder

        keys = JobKeys(self._settings.job)
        with Etcd(etcd_settings(self._settings, timeout_s=_WRITE_S)) as etcd:
            if departed and (last := read(etcd, "finished", keys.finished)):
                gone = Departed(
                    replica_id=event.replica,
                    incarnation=departed,
                    how=event.text,
                    host=event.host,
                    version=last.version,
                    failure=event.failure,
                )
                etcd.put(keys.departed_of(event.replica), encode(gone))
            write(folder := EtcdFolder(etcd, keys), [event])
            tidy(folder, ETCD_BYTES)  # A group that never joins has no keeper that would do this.


def _to_directory(event: Event, directory: str) -> None:
    from ftkit.checkpoint.storage import Storage  # This import is slow, so it is deferred.

    if (storage := Storage(directory)).list(FOLDER):  # No file may land on an empty mount point.
        write(storage, [event])
