"""Perform the state machine's writes to etcd: member keys, quorums, aborts and records of exits.

The writes run on a dedicated thread, so that a slow etcd blocks neither the event loop nor lease renewal.
Only the newest write of each kind is queued, because the state machine (the core) repeats any write that has
not been confirmed. Every write is a transaction that compares revisions first, so a delayed write changes
nothing.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from ftkit.core import events as ev
from ftkit.core.delta import delta_between
from ftkit.core.ending import is_of_peer, merge_ends
from ftkit.core.model import Abort, Quorum, Record, number_by_time
from ftkit.errors import EtcdError, EtcdNoSpace, EtcdUnavailable, FtkitError, NameInUse
from ftkit.etcd.channel import LeaseLost
from ftkit.etcd.client import KV, Delete, Etcd, Op, Put, Unchanged
from ftkit.etcd.keys import JobKeys, NewestCheckpoint, Stats, decode, encode, is_delta, read, timeline_kept
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.admission import Admission, Admitted
from ftkit.keeper.messages import NAME_WILL_BE_FREE
from ftkit.keeper.records import decode_record, encode_record

logger = logging.getLogger(__name__)

PROOF_TTL_S = 3600
"""How many seconds the record of an exit stays in etcd at least. It may stay twice as long."""
_RETRIES = 10
_TWICE_BYTES = 100_000
"""The size limit, in bytes, up to which both copies of a quorum are written in one etcd request.

Each quorum is stored once as the current quorum and once in the job's history. An etcd request is limited to
1.5 MB, so the second copy of a large record gets a separate request.
"""
_DELTA_SHARE = 0.25
"""A delta is stored if it has at most this share of the quorum's bytes. That takes about 20 members."""

Write = (
    ev.Hold | ev.Depart | ev.PutAbort | ev.PutQuorum | ev.AckControl | Admission | NewestCheckpoint | Stats
)
"""A task for the thread that writes to etcd.

Most tasks are writes that the state machine asked for. The others check whether the group may join the job,
or publish its metrics.
"""


class _MemberKey(NamedTuple):
    """The last known state of this member's key in etcd. Revision 0 means that the key does not exist."""

    revision: int = 0
    lease: int = 0
    record: Record | None = None


class EtcdWriter:
    """The thread that writes to etcd for one keeper.

    The thread reports back by calling `post` with one of these:

    * `Held`, `Vanished` or `ProposalFailed`: the result of a write, for the state machine.
    * `Admitted`: the group may join the job.
    * `Waiting`: the reason why the group must wait.
    * An exception. An EtcdError may be temporary. Any other error ends the group.
    """

    def __init__(
        self,
        etcd: Etcd,
        keys: JobKeys,
        replica_id: str,
        incarnation: str,
        lease: LeaseKeeper,
        post: Callable[[ev.Event | ev.Waiting | Admitted | Exception], None],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._replica_id = replica_id
        self._incarnation = incarnation
        self._member = keys.member_of(replica_id)
        self._ticket = keys.ticket_of(replica_id)
        self._lease = lease
        self._post = post
        self._changed = threading.Condition()
        self._pending: dict[str, Write] = {}
        self._closed = False
        self._admission: Admission | None = None
        self._admitted_if: tuple[Unchanged, ...] = ()
        """The keys that this group's admission has read. It registers only if they are unchanged."""
        self._own = _MemberKey()
        self._ticket_revision = 0
        self._held_with = 0
        """The lease that this keeper had when it last tried to write its keys."""
        self._proof_lease = 0
        self._proof_granted = 0.0
        self._abort_seen: ev.Changed | None = None
        self._thread = threading.Thread(target=self._run, name="keeper writer", daemon=True)

    def start(self) -> None:
        """Start the writer thread."""
        self._thread.start()

    def submit(self, write: Write) -> None:
        """Queue a write, replacing any pending write of the same kind."""
        if isinstance(write, ev.Hold | ev.Depart):
            kind = "keys"
        else:
            kind = repr(write) if isinstance(write, ev.AckControl) else type(write).__name__
        with self._changed:
            self._pending[kind] = write
            self._changed.notify()

    def note(self, event: ev.Event) -> None:
        """Remember the latest value of the `abort` key, if `event` carries it. Ignore other events.

        If this replica group dies, its keeper writes the `abort` key to stop the other groups' current step.
        That write needs the key's revision. Remembering the revision saves a read from etcd, so the peers
        recover sooner.
        """
        if isinstance(event, ev.Changed | ev.Listed) and event.section == "abort":
            found = event.found if isinstance(event, ev.Listed) else (event,)
            self._abort_seen = found[0] if found else ev.Changed("abort", "", None)

    def close(self) -> None:
        """Stop the writer thread and discard pending writes."""
        with self._changed:
            self._closed = True
            self._changed.notify()

    # -- the thread --------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending or self._closed)
                if self._closed:
                    return
                kind = "keys" if "keys" in self._pending else next(iter(self._pending))
                write = self._pending.pop(kind)
            try:
                if not any(self._carry_out(write) for _ in range(_RETRIES)):
                    raise EtcdUnavailable(
                        f"a write to etcd failed {_RETRIES} times in a row, because the keys under "
                        f"{self._keys.prefix} kept changing"
                    )
            except LeaseLost:
                self._lease.renew_soon()
            except FtkitError as error:
                self._post(error)
            except Exception as error:
                self._post(error)
                return
            with self._changed:
                # Drop a duplicate that the core submitted while this write was in progress.
                if isinstance(write, ev.Hold) and self._pending.get(kind) == write:
                    del self._pending[kind]

    def _carry_out(self, write: Write) -> bool:
        """Attempt a write once. Return False if etcd held unexpected values and a retry is needed."""
        match write:
            case ev.Hold():
                return self._hold(write)
            case ev.Depart():
                return self._depart(write)
            case ev.PutAbort():
                return self._put_abort(write.abort)
            case ev.PutQuorum():
                self._put_quorum(write)
            case ev.AckControl():
                self._acknowledge(self._keys.control_of(write.what, self._replica_id))
            case Admission():
                self._admit(write)
            case NewestCheckpoint():
                self._etcd.put(self._keys.checkpoint, encode(write))
            case _:
                self._publish(write)
        return True

    # -- our own keys ------------------------------------------------------------------------------

    def _admit(self, admission: Admission) -> bool:
        """Ask for admission, and return False if the group must wait."""
        answer = admission.admit()
        if isinstance(answer, str):
            self._post(ev.Waiting(answer))
            return False
        self._admission, self._admitted_if = admission, answer.conditions
        self._post(answer)
        return True

    def _hold(self, effect: ev.Hold) -> bool:
        """Write or delete this group's two keys in etcd.

        The member key says that the group is alive. The ticket key is the group's request to join the next
        quorum.

        The write succeeds only if neither key has changed since this keeper's last write. A suspended etcd
        server may execute an old request late. The condition stops that request from undoing a newer write.
        """
        ticket = effect.ticket
        record = effect.record
        lease = self._lease.id
        if not lease and record is not None:
            return True  # The core repeats the effect once there is a lease.
        if lease != self._held_with:
            # The keys have vanished with the old lease. An etcd that has lost its data reuses their
            # revisions, so a delayed request must not name them.
            self._own = _MemberKey()
            self._ticket_revision = 0
            self._held_with = lease
        conditions = [
            Unchanged(self._member, self._own.revision),
            Unchanged(self._ticket, self._ticket_revision),
        ]
        admission = self._admission
        is_new = admission is not None and not admission.is_member
        if is_new:
            conditions += self._admitted_if
        then: list[Op] = [Delete(self._ticket)]
        if ticket is not None:
            then = [Put(self._ticket, encode(ticket), lease)]
        if admission is not None and is_new and record is not None:
            then += admission.first_writes
        # All members watch the member key, so write it only if it has changed.
        stays = (self._own.lease, self._own.record) == (lease, record)
        if not stays:
            then.append(
                Delete(self._member)
                if record is None
                else Put(self._member, encode_record(self._member, record, self._keys.token), lease)
            )
            if record is not None and self._lease.recent_id:
                then.append(Put(self._keys.recent + self._replica_id, b"{}", self._lease.recent_id))
        answer = self._etcd.txn(conditions, then)
        if answer.succeeded:
            if admission is not None:
                admission.is_member = True
            self._ticket_revision = 0 if ticket is None else answer.revision
            if record is None:
                self._own = _MemberKey()
            elif not stays:
                self._own = _MemberKey(answer.revision, lease, record)
            self._post(ev.Held(ticket, member=record is not None))
            return True
        self._ticket_revision = _revision(answer.found.get(self._ticket))
        if is_new and any(
            _revision(answer.found.get(key)) != revision for key, revision in self._admitted_if
        ):
            assert admission is not None, "it is new"
            if not self._admit(admission):
                return True  # The core repeats the effect.
        holder = answer.found.get(self._member)
        if self._learn(holder):
            return False
        if record is None:  # The key belongs to another process, so there is nothing to delete.
            self._post(ev.Held(None, member=False))
            return True
        assert holder is not None, "another process holds this replica id"
        self._wait_for_name(holder)
        return self._is_exiting()

    def _is_exiting(self) -> bool:
        return self._closed or isinstance(self._pending.get("keys"), ev.Depart)

    def _learn(self, member: KV | None) -> bool:
        """Remember what etcd holds in the key that registers this group as a member.

        `member` is None if the key does not exist. Return False if the key belongs to another process with
        the same replica id.
        """
        self._own = _MemberKey()
        if member is None:
            return True
        record = decode_record(member.key, member.value, self._keys.token)
        if record is None or record.incarnation != self._incarnation:
            return False
        self._own = _MemberKey(member.mod_revision, member.lease, record)
        return True

    def _wait_for_name(self, holder: KV) -> None:
        """Wait until the member key of an earlier process with the same replica id expires.

        Such a key is left behind, for example, when a machine reboots. A scheduler may also start a
        replacement while its predecessor uses a preemption notice, or runs on a node that the scheduler has
        lost.

        Raises:
            NameInUse: the other process is alive, because its lease is being renewed, and it is not leaving.
        """
        record = decode("members", holder.key, holder.value) or Record(replica_id="", incarnation="")
        name = self._replica_id
        who = f"{record.host or 'an unknown host'}, pid {record.pid}"
        self._post(
            ev.Waiting(f"waiting for the etcd lease of an earlier process of {name} ({who}) to expire")
        )
        last = float("inf")
        deadline = float("inf")
        renewals = 0
        patient_until = time.monotonic() + (0.0 if self._admission is None else self._admission.notice_s)
        if self._admission is not None and self._admission.waits_for_name:
            patient_until = float("inf")  # The ranks give up after `quorum_timeout`, and are requeued.
        while not self._is_exiting():
            now = self._etcd.get(holder.key)
            if now is None or now.create_revision != holder.create_revision:
                return
            left = self._etcd.time_to_live(holder.lease) if holder.lease else float("inf")
            # etcd reports only whole seconds, and expires a lease slightly late.
            if left > last:  # The owner renewed the lease, or a new etcd leader did so once.
                renewals = renewals + 1
                deadline = float("inf")
            deadline = min(deadline, time.monotonic() + left + 2.5)
            stats = read(self._etcd, "stats", self._keys.stats_of(name))
            if (stats and stats.is_leaving) or (renewals and time.monotonic() < patient_until):
                self._post(ev.Waiting(f"{NAME_WILL_BE_FREE} ({who}), which still has the name {name}"))
                renewals = 0
                deadline = float("inf")
            # A key without a lease never expires.
            elif renewals > 1 or left == float("inf") or time.monotonic() > deadline:
                raise NameInUse(
                    f"{name} is already running ({who}); give this replica a different replica_id "
                    "(`ftkit launch`: --first-index, or --prefix), or stop the other process first. If that "
                    "is this process, call shutdown() on its previous Manager, also after an exception"
                )
            last = left
            time.sleep(0.2)

    def _publish(self, stats: Stats) -> None:
        if self._lease.id:
            try:
                self._etcd.put(self._keys.stats_of(self._replica_id), encode(stats), self._lease.id)
                self._prepare_proof()
            except EtcdError as error:
                logger.debug("could not write this replica's metrics to etcd: %s", error)

    # -- the end -----------------------------------------------------------------------------------

    def _prepare_proof(self) -> None:
        """Hold a lease for the record of this member's exit, so that survivors do not wait for its grant."""
        now = time.monotonic()
        if not self._proof_lease or now > self._proof_granted + PROOF_TTL_S:
            self._proof_lease = self._etcd.grant(2 * PROOF_TTL_S)
            self._proof_granted = now

    def _depart(self, effect: ev.Depart) -> bool:
        """Record this member's exit in etcd.

        One transaction deletes the member's keys, writes the exit record, and marks the member's quorum as
        aborted. It also records a checkpoint that is still queued, because no write follows the exit.
        """
        try:
            self._prepare_proof()
            if not self._prove(effect):
                return False
        except LeaseLost:
            self._proof_lease = 0
            return False
        except EtcdNoSpace as error:
            # The peers still see the member disappear, because its lease is about to be revoked.
            logger.warning("could not record this replica's exit in etcd: %s", error)
        # Ignore the repeat that the core submits if the watch delivers the abort before this result.
        self.close()
        self._post(ev.Vanished())
        return True

    def _prove(self, effect: ev.Depart) -> bool:
        proof = self._keys.departed_of(self._replica_id)
        conditions = [Unchanged(self._member, self._own.revision)]
        end = effect.departed.reached_end and msgspec.structs.replace(
            effect.departed.reached_end, time=time.time()
        )
        record = encode(msgspec.structs.replace(effect.departed, reached_end=end))
        then: list[Op] = [
            Put(proof, record, 0 if effect.lasts else self._proof_lease),
            Delete(self._member),
            Delete(self._ticket),
        ]
        if effect.abort is not None and (as_it_is := self._before(effect.abort)) is not None:
            conditions.append(as_it_is)
            then.append(Put(self._keys.abort, encode(effect.abort)))
        if effect.finished is not None:
            finished = msgspec.structs.replace(effect.finished, time=time.time())
            if is_of_peer(finished):  # The writer may be recording its own end at this moment.
                found = self._etcd.get(self._keys.finished)
                conditions.append(Unchanged(self._keys.finished, _revision(found)))
                finished = merge_ends(found and decode("finished", found.key, found.value), finished)
            then.append(Put(self._keys.finished, encode(finished)))
        if isinstance(saved := self._pending.get(NewestCheckpoint.__name__), NewestCheckpoint):
            then.append(Put(self._keys.checkpoint, encode(saved)))
        answer = self._etcd.txn(conditions, then)
        return answer.succeeded or not self._learn(answer.found.get(self._member))

    def _before(self, abort: Abort) -> Unchanged | None:
        """Prepare to write the `abort` key, which tells all groups that a quorum has failed.

        The result is a transaction condition that fails if another keeper writes the key first. The result is
        None if no write is needed, because the key already names this quorum or a later one.
        """
        # Use the cached value only once. If it is stale, the retry reads the key.
        seen = self._abort_seen
        self._abort_seen = None
        if seen is not None and not (isinstance(seen.value, Abort) and seen.value.epoch >= abort.epoch):
            return Unchanged(self._keys.abort, seen.revision)
        found = self._etcd.get(self._keys.abort)
        stored = None if found is None else decode("abort", found.key, found.value)
        if stored is not None and stored.epoch >= abort.epoch:
            return None
        return Unchanged(self._keys.abort, _revision(found))

    def _acknowledge(self, key: str) -> None:
        """Delete an operator's request from etcd, to show that this group has received it.

        If a new request is written to the same key during this call, the new request is kept.
        """
        kv = self._etcd.get(key)
        if kv is not None:
            self._etcd.txn([Unchanged(key, kv.mod_revision)], [Delete(key)])

    # -- the job's keys ----------------------------------------------------------------------------

    def _put_abort(self, abort: Abort) -> bool:
        """Announce a quorum's failure in etcd, unless etcd already announces the same or a later one."""
        as_it_is = self._before(abort)
        put = Put(self._keys.abort, encode(abort))
        return as_it_is is None or self._etcd.txn([as_it_is], [put]).succeeded

    def _put_quorum(self, effect: ev.PutQuorum) -> None:
        """Try to publish a new quorum in etcd, and add a copy to the job's history.

        Several keepers may try this at once, and the first write wins. The others post `ProposalFailed`.
        """
        if effect.replaces is not None:
            # The transaction cannot compare the value, because releases encode a quorum differently.
            stored = self._etcd.get(self._keys.quorum)
            if stored is None or not _holds(stored, effect.replaces):
                self._post(ev.ProposalFailed())
                return
        quorum = effect.quorum
        now = time.time()
        number = max(quorum.id, number_by_time(now)) if effect.by_time else quorum.id
        quorum = msgspec.structs.replace(quorum, id=number, time=quorum.time or now)
        value = encode(quorum)
        end = self._keys.finished
        seen = effect.finished_revision
        trains_on = seen is not None and quorum.finished_at is None
        oldest = self._keys.timeline_of(max(0, quorum.id - timeline_kept(len(value)) + 1))
        timeline: list[Op] = [
            Put(self._keys.timeline_of(quorum.id), value),
            Delete(self._keys.timeline, oldest),
        ]
        fits_twice = len(value) <= _TWICE_BYTES
        section = self._keys.recent if effect.unless_recent else self._keys.members
        answer = self._etcd.txn(
            [
                Unchanged(self._keys.quorum, effect.revision),
                *(Unchanged(section + name, 0) for name in effect.absent),
                *([] if seen is None else [Unchanged(end, seen)]),
            ],
            [
                *self._store_quorum(quorum, value, effect.replaces),
                *([Delete(end)] if trains_on else []),
                *(timeline if fits_twice else ()),
            ],
        )
        if not answer.succeeded:
            if not effect.unless_recent:
                self._post(ev.ProposalFailed())
            return
        logger.info("quorum %d proposed: %s", quorum.id, quorum.reason)
        if not fits_twice:
            self._etcd.txn([], timeline)

    def _store_quorum(self, quorum: Quorum, value: bytes, previous: Quorum | None) -> list[Op]:
        """Return the writes that make `quorum`, whose encoding is `value`, the current quorum."""
        delta = value if previous is None else encode(delta_between(previous, quorum))
        if len(delta) > _DELTA_SHARE * len(value):
            return [Put(self._keys.quorum, value), Delete(self._keys.membership)]
        return [Put(self._keys.membership, value), Put(self._keys.quorum, delta)]


def _holds(stored: KV, quorum: Quorum) -> bool:
    """Return whether the key `epoch` holds `quorum`, whole or as a delta."""
    if not is_delta(stored.value):
        return bool(decode("epoch", stored.key, stored.value) == quorum)
    delta = decode("delta", stored.key, stored.value)
    return delta is not None and delta.describes(quorum)


def _revision(kv: KV | None) -> int:
    return 0 if kv is None else kv.mod_revision
