"""Write the records of a replica group's exit that its keeper could not write, from its launcher."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress

from ftkit.config import Settings
from ftkit.config.scrub import scrub
from ftkit.core.failures import missing_proof
from ftkit.core.model import Departed
from ftkit.core.quorum import View
from ftkit.errors import FtkitError
from ftkit.etcd.keys import JobKeys, decode, encode, read
from ftkit.etcd.settings import etcd_settings
from ftkit.launcher.status import LateFailure
from ftkit.telemetry.event_log import ID_LENGTH, Event, write

_POLL_S = 0.5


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


def record_late_failure(settings: Settings, failure: LateFailure, say: Callable[[str], None]) -> None:
    """Correct the records of a group that has failed after `shutdown()`, when its keeper was gone.

    No command then calls the job finished, and a restart raises `FailedAfterTraining`.
    """
    from ftkit.checkpoint.storage import Storage  # These imports are slow, so they are deferred.
    from ftkit.etcd.client import Etcd
    from ftkit.etcd.folder import EtcdFolder

    end, incarnation, code, error = failure
    how, host, keys = f"gave up: exit {code} after shutdown", socket.gethostname(), JobKeys(settings.job)
    event = Event(
        time=time.time(),
        kind="exit",
        replica=end.group,
        incarnation=incarnation[-ID_LENGTH:],
        host=host,
        step=end.step,
        text=how,
        error=scrub(error),
    )

    def in_directory() -> None:
        if end.directory is not None:
            write(Storage(end.directory), [event])

    def in_etcd() -> None:
        with Etcd(etcd_settings(settings, timeout_s=3.0)) as etcd:
            if last := read(etcd, "finished", keys.finished):
                gone = Departed(
                    replica_id=end.group, incarnation=incarnation, how=how, host=host, version=last.version
                )
                etcd.put(keys.departed_of(end.group), encode(gone))
                write(EtcdFolder(etcd, keys), [event])

    for record in (in_directory,) if settings.embedded or settings.alone else (in_etcd, in_directory):
        try:
            record()
        except FtkitError as problem:
            say(f"could not record this failure, so the job may count as finished: {problem}")
