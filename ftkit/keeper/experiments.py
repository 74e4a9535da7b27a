"""Store what each replica trains, and compare a replica that starts with its job.

`core/experiment.py` decides. The keys have no lease, because a replica may return after the job's end.
"""

from __future__ import annotations

import logging
import uuid
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftkit.core.experiment import Experiment, objection_to_exiting, objection_to_joining
from ftkit.core.failures import failure_after_training
from ftkit.core.model import Finished
from ftkit.core.seen import Seen
from ftkit.errors import JobMismatch
from ftkit.etcd.client import KV, Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, encode
from ftkit.etcd.lease import LeaseKeeper

logger = logging.getLogger(__name__)

_COMPARED = 3
"""The number of members with which a replica is compared. Each of them has been compared with others."""


class _Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a replica's key."""

    latest: Experiment
    at_end: Experiment | None = None
    """What `latest` was when the job finished, if the key has been written since."""


class _End(NamedTuple):
    """The end that a replica has found, with the arguments of `objection_to_exiting`."""

    record: Finished
    last: Experiment | None
    before: Experiment | None


def _entry(kv: KV | None) -> _Entry | None:
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return None if kv is None else msgspec.json.decode(kv.value, type=_Entry)
    return None


def _at_end(kv: KV | None, finished: KV | None) -> Experiment | None:
    if kv is None or finished is None or (entry := _entry(kv)) is None:
        return None
    return entry.latest if kv.mod_revision < finished.mod_revision else entry.at_end


class Experiments:
    """The comparison of one start of a replica group with its job."""

    def __init__(self, etcd: Etcd, keys: JobKeys, own: Experiment, lease: LeaseKeeper) -> None:
        self._etcd = etcd
        self._keys = keys
        self._own = replace(own, series=uuid.uuid4().hex)
        self._lease = lease
        self.write: Put | None = None
        """The write of this replica's key, once it is compared. It takes place when the replica registers."""
        self._end: _End | None = None

    def compare(self) -> bool:
        """Warn or raise JobMismatch if the job trains something else. Return False without a lease."""
        if self.write is None and (lease := self._lease.id):
            name = self._own.replica_id
            stored = self._etcd.get(self._keys.trained + name)
            peers = self._members() or [self._first(lease)]
            self._object([peer for peer in peers if peer.replica_id != name], _entry(stored))
            finished = self._etcd.get(self._keys.finished)
            at_end = _at_end(stored, finished)
            if finished is not None and (end := decode("finished", finished.key, finished.value)):
                self._end = _End(end, _at_end(self._etcd.get(self._keys.trained + end.by), finished), at_end)
            entry = _Entry(replace(self._own, series=peers[0].series), at_end)
            self.write = Put(self._keys.trained + name, encode(entry))
        return self.write is not None

    def refusal_to_exit(self, seen: Seen) -> JobMismatch | None:
        """Return the error for a replica that finds its run finished, unless it is a late one of that run."""
        end, name = self._end, self._own.replica_id
        if end is None or end.record != seen.finished:  # The job has finished since this replica joined it.
            return None
        if failure_after_training(seen, name):  # That error says more.
            return None
        was_at_end = end.record.by == name or seen.entry(name) is not None
        if not (why := objection_to_exiting(self._own, end.last, end.before, was_at_end=was_at_end)):
            return None
        return JobMismatch(
            f"{name} has trained nothing, because job {self._keys.job!r} has already finished. This seems "
            f"to be a new run: {why}. To train, set a new job name (FTKIT_JOB) or run id (FTKIT_RUN_ID)"
        )

    def _object(self, peers: list[Experiment], before: _Entry | None) -> None:
        name = self._own.replica_id
        objection = objection_to_joining(self._own, peers, None if before is None else before.latest)
        if objection is not None and objection.is_refusal:
            raise JobMismatch(
                f"{name} cannot join job {self._keys.job!r}, which seems to be another experiment: "
                f"{objection.why}. Give each experiment its own job name (FTKIT_JOB). If this is a replica "
                "of that job, give it a name (FTKIT_REPLICA_ID)"
            )
        if objection is not None:
            logger.warning(
                "%s joins job %r and takes its weights and hyperparameters, although %s. If these are "
                "separate experiments, stop this one, and give each its own job name (FTKIT_JOB)",
                name,
                self._keys.job,
                objection.why,
            )

    def _members(self) -> list[Experiment]:
        names = [kv.key.removeprefix(self._keys.members) for kv in self._etcd.list(self._keys.members)[0]]
        others = [name for name in names if name != self._own.replica_id][:_COMPARED]
        entries = (_entry(self._etcd.get(self._keys.trained + name)) for name in others)
        return [entry.latest for entry in entries if entry is not None]

    def _first(self, lease: int) -> Experiment:
        """Return the experiment of the first of the replicas that start together, which may be this one."""
        key = self._keys.setup + "first"
        answer = self._etcd.txn([Unchanged(key, 0)], [Put(key, encode(_Entry(self._own)), lease)])
        return (_entry(answer.found.get(key)) or _Entry(self._own)).latest
