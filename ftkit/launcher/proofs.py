"""Write the records of a replica group's exit that its keeper could not write, from `ftkit run`."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.core.failures import missing_proof
from ftkit.core.quorum import View
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, FtkitError
from ftkit.etcd.keys import JobKeys, decode, encode
from ftkit.etcd.settings import etcd_settings
from ftkit.launcher.outcome import Outcome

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


def record_late_failure(settings: Settings, outcome: Outcome, say: Callable[[str], None]) -> None:
    """Correct the record of a group that has failed after `shutdown()`, when its keeper was gone.

    The restart then raises `FailedAfterTraining`, instead of exiting with 0. Other outcomes change nothing.
    """
    code, _ = outcome.verdict()
    if not outcome.finished or code in (0, LEFT_EXIT, FINAL_EXIT) or settings.alone:
        return
    from ftkit.etcd.client import Etcd, Put, Unchanged  # This import loads grpc, so it is deferred.

    key = JobKeys(settings.job).departed_of(settings.replica_id)
    try:
        with Etcd(etcd_settings(settings, timeout_s=3.0)) as etcd:
            if (entry := etcd.get(key)) and (departed := decode("departed", key, entry.value)):
                failed = replace(departed, how=f"gave up: exit {code} after shutdown")
                etcd.txn([Unchanged(key, entry.mod_revision)], [Put(key, encode(failed), entry.lease)])
    except FtkitError as error:
        say(f"could not record this failure, so a restart may report success: {error}")
