"""Store what each replica trains, and compare a replica that starts with its job.

`core/experiment.py` decides. The keys have no lease, because a replica may return after the job's end.
"""

from __future__ import annotations

import uuid
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftkit.core.declaration import cure
from ftkit.core.exits import Kind
from ftkit.core.experiment import (
    Experiment,
    ExperimentVerdict,
    judge_finished,
    judge_live,
    waits_for_name,
)
from ftkit.core.failures import failure_after_training
from ftkit.core.model import Finished
from ftkit.core.seen import Seen
from ftkit.errors import JobMismatch
from ftkit.etcd.client import KV, Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, encode, read
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.messages import NAME_WILL_BE_FREE

_COMPARED = 3
"""The number of members with which a replica is compared. Each of them has been compared with others."""
_APART = "give it its own job name (FTKIT_JOB), and its own checkpoint_dir if it has one"


class _Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a replica's key."""

    latest: Experiment
    at_end: Experiment | None = None
    """What `latest` was when the job finished, if the key has been written since."""


class _End(NamedTuple):
    """The end that a replica has found, with the arguments of `judge_finished`."""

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
        self._stored = replace(self._own, former=None, first=None)
        self._lease = lease
        self.write: Put | None = None
        """The write of this replica's key, once it is compared. It takes place when the replica registers."""
        self._end: _End | None = None
        self.doubt = ""
        """The notice for a replica that joins with a change that the user has accepted."""
        self.waits_for_name = False

    def compare(self) -> str:
        """Raise JobMismatch if the job trains something else. Return a reason to wait, or ""."""
        if self.write is None and (lease := self._lease.id):
            name = self._own.replica_id
            stored = self._etcd.get(self._keys.trained + name)
            before = known.latest if (known := _entry(stored)) else None
            peers = self._members() or [self._first(lease)]
            verdict = judge_live(self._own, [peer for peer in peers if peer.replica_id != name], before)
            if not verdict.is_same and self._is_ending():
                return f"{NAME_WILL_BE_FREE}, the replicas of another run, which are leaving"
            self._act_on(verdict)
            others = [peer for peer in peers if peer.series != self._own.series]
            self.waits_for_name = waits_for_name(self._own, before, others)
            finished = self._etcd.get(self._keys.finished)
            at_end = _at_end(stored, finished)
            if finished is not None and (end := decode("finished", finished.key, finished.value)):
                self._end = _End(end, _at_end(self._etcd.get(self._keys.trained + end.by), finished), at_end)
            entry = _Entry(replace(self._stored, series=peers[0].series), at_end)
            self.write = Put(self._keys.trained + name, encode(entry))
        return "" if self.write else "waiting for a lease from etcd"

    def refusal_to_exit(self, seen: Seen) -> JobMismatch | None:
        """Return the error for a replica that finds its run finished, unless it is a late one of that run."""
        end = self._end
        name = self._own.replica_id
        if end is None or end.record != seen.finished:  # The job has finished since this replica joined it.
            return None
        if failure_after_training(seen, name):  # That error says more.
            return None
        gone = seen.departed.get(name)
        has_failed = gone is not None and gone.cause.kind is not Kind.LEFT
        has_ended = end.record.by == name or (seen.entry(name) is not None and not has_failed)
        # Releases before 0.7 stored only the run id, which leaves the names to decide.
        last = end.last or Experiment(replica_id=end.record.by, run_id=end.record.run_id)
        verdict = judge_finished(self._own, last, end.before, has_ended=has_ended)
        if verdict.is_same:
            return None
        return JobMismatch(
            f"{name} has trained nothing, because job {self._keys.job!r} has already finished. To train, "
            "set a new run id (FTKIT_RUN_ID). Also set a new checkpoint_dir, or --accept-changes if the "
            f"finished training should go on. This is a new run: {verdict.why}{cure(self._own.config)}"
        )

    def _act_on(self, verdict: ExperimentVerdict) -> None:
        name = self._own.replica_id
        job = self._keys.job
        if not verdict.is_same:
            how = "start all replicas without --standalone, and let them run the same trials"
            if verdict.remedy:
                how = f"start it with the job's command. To update the job with this change, {verdict.remedy}"
            raise JobMismatch(
                f"{name} cannot join job {job!r}, which is another experiment: {verdict.why}. To train it "
                f"apart, {_APART}. If it is a replica of that job, {how}{cure(self._own.config)}"
            )
        if verdict.why:
            self.doubt = f"{name} joins job {job!r} with an accepted change: {verdict.why}"

    def _names(self) -> list[str]:
        return [kv.key.removeprefix(self._keys.members) for kv in self._etcd.list(self._keys.members)[0]]

    def _is_ending(self) -> bool:
        """Return whether all members are leaving, as when a user has cancelled the job to submit an edit."""
        names = self._names()
        stats = (read(self._etcd, "stats", self._keys.stats_of(name)) for name in names)
        return bool(names) and all(one is not None and one.is_leaving for one in stats)

    def _members(self) -> list[Experiment]:
        others = [name for name in self._names() if name != self._own.replica_id][:_COMPARED]
        entries = (_entry(self._etcd.get(self._keys.trained + name)) for name in others)
        return [entry.latest for entry in entries if entry is not None]

    def _first(self, lease: int) -> Experiment:
        """Return the experiment of the first of the replicas that start together, which may be this one."""
        key = self._keys.setup + "first"
        answer = self._etcd.txn([Unchanged(key, 0)], [Put(key, encode(_Entry(self._stored)), lease)])
        return (_entry(answer.found.get(key)) or _Entry(self._stored)).latest
