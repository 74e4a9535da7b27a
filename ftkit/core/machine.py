"""Run a replica group's state machine, which turns events into actions (effects) for the keeper process.

The module has no I/O or threads, and the caller passes in the time. The same state machine runs in the keeper
and in the simulation. A group is in one of four states:

    absent    Not all ranks are connected, or the group is suspended or hangs. It has no keys in etcd,
              except that the last holder of the newest state stays registered while it hangs.
    running   The ranks train in a quorum, and may already know its planned successor (`following`).
    wanting   The ranks are at a step boundary, and have requested a quorum (a ticket in etcd).
    gone      The record of the group's exit has been written to etcd, or is being written.
"""

from __future__ import annotations

import math

import msgspec

from ftkit.core import events as ev
from ftkit.core.ending import restarted_writer
from ftkit.core.failures import count_repeats, exit_of_writer, may_spoil_result
from ftkit.core.judge import (
    end_of,
    has_ended_gracefully,
    has_finished,
    has_job_restarted,
    is_held_elsewhere,
    is_left_out,
    is_over,
    missed_commit,
    objection,
    suspects,
)
from ftkit.core.model import (
    BROKEN,
    FRESH,
    Abort,
    Departed,
    Finished,
    Policy,
    Quorum,
    Record,
    Run,
    Ticket,
    Version,
)
from ftkit.core.plan_size import is_beyond_plan
from ftkit.core.proposing import AtWork, Proposing
from ftkit.core.quorum import View, is_live, pending_ticket, proposers, quorum_id
from ftkit.core.seen import ENTER_S, RECORD_GRACE_S, RETRY_S, Repeater, Seen


class Member:
    """The logic that decides how one replica group takes part in the job.

    The caller reports events, such as a changed etcd key or the death of a rank. The object answers with etcd
    writes and with messages for the ranks. The module's docstring lists the states.
    """

    def __init__(self, replica_id: str, incarnation: str, policy: Policy) -> None:
        """Start in the state `absent`."""
        self.replica_id = replica_id
        self.incarnation = incarnation
        self.policy = policy
        self.seen = Seen()
        self.record: Record | None = None
        self.running: Quorum | None = None
        self.inside = False
        """Whether the ranks have entered the quorum that is stored in `self.running`.

        The value is False while the ranks are joining the job and are waiting for their peers to switch to
        that quorum.
        """
        self.first_version: Version | None = None
        """The version of the training state after the first committed step in the current quorum.

        All members of the quorum are known to have reached this version. The value is None before that step.
        """
        self.following: Quorum | None = None
        """The next quorum, if one has been prepared while the ranks keep training in the current quorum.

        The ranks may already be in the next quorum, because they report a switch only after making it.
        """
        self._offered: dict[int, Quorum] = {}
        """Every quorum that was offered to the ranks as the successor of the current quorum, by id.

        Older offers are kept because the ranks may accept one just before a newer offer reaches them.
        """
        self._entered: ev.Entered | None = None
        self.want: ev.Want | None = None
        self.leaving = self.was_asked = self._has_drain = False
        self.ticket: Ticket | None = None
        self.last_quorum: Quorum | None = None
        self.departed: Departed | None = None
        self._previous_exit: Departed | None = None
        """The record of this replica's previous start, which may expire in etcd before this start ends."""
        self.gone = self.frozen = self.silent = False
        self._frozen_how = ""
        self._stalled_at: Version | None = None
        """The state of a group that has kept its peers waiting and has not accepted a quorum since."""
        self._awaited_until = 0.0
        """The time until which new replicas wait for the stalled group if it is the last holder (I16)."""
        self._busy_at = BROKEN
        self._busy_until = 0.0
        """The time until which peers that have missed the commit of `_busy_at` wait for this group (I21)."""
        self._waited_in = 0
        """The id of the newest quorum in which a rank of this group waited a long time for its peers."""
        self._long_wait: Abort | None = None
        """The newest abort after a long wait. A later abort may replace it in etcd before the next check."""
        self._yields = 0.0
        """The time until which this replica must not continue the job alone, or 0 if it need not wait.

        The wait follows a suspension of the replica, during which its peers may have trained further
        (invariant I9).
        """
        self._is_past = False
        """Whether the other replicas have restarted the job without this replica.

        The quorums that this replica remembers then belong to the old job. They must not be written back to
        etcd.
        """
        self._heard = 0
        self._held: tuple[bool, Ticket | None] = (False, None)
        self._occasion = 0
        self._abort: Abort | None = None
        self._proposing = Proposing(replica_id, policy)
        self._over: dict[int, bool] = {}
        """For each recently ended quorum, by id: whether the peers continued without this replica.

        A quorum is added when the ranks are told of its end.
        """
        self._failed: ev.Failed | None = None
        """The last failure of a quorum that a rank has reported."""
        self._run_of = Run()
        self._can_load_result = False
        self._finished: Finished | None = None
        self._stays_at: Finished | None = None
        self._suspects: dict[int, tuple[str, ...]] = {}
        self._repeat = Repeater()
        self._wake: float | None = None
        self._now = 0.0
        self._out: list[ev.Effect] = []

    # -- events ------------------------------------------------------------------------------------

    def handle(self, *events: ev.Event, now: float) -> list[ev.Effect]:
        """Handle a batch of events, and return the actions (effects) that the caller must now perform.

        Batching saves time in a large job. Choosing the actions is expensive because it examines all members,
        and it is done only once per batch.
        """
        for event in events:
            self._absorb(event, now)
        return self._react(now)

    def _absorb(self, event: ev.Event, now: float) -> None:
        if now >= self._yields:
            self._yields = 0.0
        match event:
            case ev.Listed() | ev.Changed():
                self.seen.absorb(event, now)
                self._notice_own_keys(event)
                if self.seen.abort is None or self.seen.abort.waited:
                    self._long_wait = self.seen.abort
                self._previous_exit = self.seen.departed.get(self.replica_id, self._previous_exit)
            case ev.Ready():
                self.record = event.record
                self._run_of = event.run
                self._can_load_result = event.can_load_result
                self.seen.reached_at = event.reached_at
                if 0 < event.num_started < self.policy.expected_replicas:  # I12: nobody is awaited twice
                    policy = msgspec.structs.replace(self.policy, expected_replicas=event.num_started)
                    self._proposing = Proposing(self.replica_id, policy)
                if event.running is not None:
                    self._run(event.running)
                    # The group may have had no keeper for long.
                    self._yields = now + self.policy.takeover_after
            case ev.Want():
                self._on_want(event)
            case ev.Entered():
                self._on_entered(event)
            case ev.Failed():
                self._failed = event
                if event.waited:
                    self._waited_in = max(self._waited_in, event.quorum_id)
            case ev.Leaving():
                self.leaving = True
                self.was_asked = event.asked
                self._renew_ticket()
            case ev.Died() | ev.Goodbye():
                self._on_end(event)
            case ev.Stays():
                self._stays_at = event.end
            case ev.Frozen():
                self._yields = math.inf if event.on else now + self.policy.takeover_after
                self.frozen, self._frozen_how = event.on, f"{self.replica_id} {event.how}"
                if event.on:
                    self._end_quorum(self._frozen_how)
                self._mark_keys_outdated()
            case ev.Stalled():
                promised = 0.0 if self._stalled_at is None else self._awaited_until
                self._stalled_at, self._awaited_until = event.version, max(promised, now + event.awaited_s)
            case ev.Busy():
                self._busy_at, self._busy_until = event.version, now + event.left_s
            case ev.Held(member=True):
                self._held = (True, event.ticket)
            case ev.Held():
                self._mark_keys_outdated(lost=True)
            case ev.Vanished():
                self.gone = True
            case ev.ProposalFailed():
                self._repeat.clear("propose")
            case ev.Refusing() if event.quorum_id == quorum_id(self.seen):
                self.seen.refusing = event.replica_ids
            case ev.Silence():
                self.silent = event.on
                if event.stood_still:
                    self._yields = now + self.policy.takeover_after
                self.seen.restart_clocks(now)

    def wake_at(self) -> float | None:
        """Return the time of the next deadline. The caller must send a `Tick` event at that time."""
        return self._wake

    def complaint(self, *, has_copies: bool = False) -> int:
        """Return the id of the newest quorum in which this group kept its peers waiting, or 0.

        Hang detection uses this value as evidence. A quorum counts if it failed after a peer had waited a
        long time, or if it was formed without this group. Normally a group that has waited itself is not to
        blame. With `has_copies`, its ranks also wait for each other, so that is no excuse.
        """
        last = self.last_quorum
        abort = self._long_wait
        if last is None or (self.leaving and not self.was_asked):
            return 0
        if is_left_out(self.seen, self.replica_id, last):
            return quorum_id(self.seen)
        if abort is None or abort.by in self._peers_behind():  # Such a peer has waited for a lost message.
            return 0
        if has_copies:
            return abort.epoch if len(last.members) > 1 else 0
        return abort.epoch if abort.by != self.replica_id and abort.epoch > self._waited_in else 0

    def awaited(self) -> list[Record]:
        """Return the live members of the quorum for whose tickets this replica waits as a proposer."""
        seen = self.seen
        if (
            self.want is None
            or not self._sees_tickets
            or seen.quorum is None
            or not seen.entry(self.replica_id)
        ):
            return []
        live = (s.replica_id for s in seen.quorum.members if is_live(seen, s))
        return [seen.members[name] for name in live if pending_ticket(seen, name) is None]

    def repeats(self, end: ev.Died | ev.Goodbye) -> int:
        """Return how many restarts in a row have ended like `end`, each after joining a quorum."""
        return (
            0
            if self.last_quorum is None
            else count_repeats(self._previous_exit, end.failure, end.version.step)
        )

    def is_missed(self) -> bool:
        """Return whether this group's quorum has ended, and its ranks have not requested another one."""
        quorums = [quorum for quorum in (self.running, self.following) if quorum is not None]
        return bool(quorums) and all(quorum.id in self._over for quorum in quorums)

    @property
    def is_told_to_leave(self) -> bool:
        """Whether a signal or an operator has told this group to leave. Hung ranks report no drain."""
        return self.was_asked or self._has_drain

    def is_last_holder(self) -> bool:
        """Return whether this group has stalled, and no other group is known to hold its state (I16)."""
        if self._stalled_at is None:
            return False
        return not (self._sees_tickets and is_held_elsewhere(self.seen, self.replica_id, self._stalled_at))

    def _peers_behind(self) -> list[str]:
        """Return the peers that must wait for this busy group, because they have missed its commit (I21).

        Only a proposer sees the tickets. The claim of one group is enough to make the peers wait for all.
        """
        if self.frozen or self._now >= self._busy_until or not self._sees_tickets:
            return []
        return missed_commit(self.seen, self._busy_at)

    @property
    def _sees_tickets(self) -> bool:
        return "tickets" in self.seen.listed and not self.silent

    def _notice_own_keys(self, event: ev.Listed | ev.Changed) -> None:
        """Check whether this replica's own key has disappeared from etcd, and schedule a rewrite if so.

        The key disappears when its lease expires or when etcd loses its data.
        """
        if event.section != "members" or not self._held[0]:
            return
        own = self.seen.members.get(self.replica_id)
        deleted = isinstance(event, ev.Listed) or (event.name == self.replica_id and event.value is None)
        if deleted and (own is None or own.incarnation != self.incarnation):
            self._mark_keys_outdated(lost=True)

    def _run(self, quorum: Quorum) -> None:
        """Record that the ranks are in this quorum, or are about to enter it."""
        self.running = self.last_quorum = quorum
        self.inside = quorum.after == 0
        self.first_version = None
        self.following = None
        self._offered = {}
        self._heard = max(self._heard, quorum.id)
        self._over = {number: alone for number, alone in self._over.items() if number >= quorum.id}

    def _on_entered(self, event: ev.Entered) -> None:
        self._entered = event
        self._repeat.clear("waiting")  # The next wait is news, whatever its reason.
        if self.following is not None and event.quorum_id in self._offered:
            self._run(self._offered[event.quorum_id])
        if self.running is not None and self.running.id == event.quorum_id:
            self.inside, self.first_version = True, event.version

    def _on_want(self, want: ev.Want) -> None:
        if self.running is not None and want.offered is not None and want.offered < self.running.id:
            return
        if want.failed:
            self._end_quorum(want.failed, waited=want.waited)
        self.running = self.following = self.first_version = None
        # With a ticket it has left that quorum, too.
        quorum = self.seen.quorum if self.ticket is None else None
        self.want = want
        self._renew_ticket()
        if (
            quorum
            and self.ticket
            and want.may_take(quorum)
            and quorum.names(self.replica_id, self.incarnation)
        ):
            self.ticket = msgspec.structs.replace(self.ticket, epoch=quorum.id)

    def _renew_ticket(self) -> None:
        """Create this member's request (ticket) for a new quorum.

        The request asks for a quorum id above all ids that this member has seen. The other members thus learn
        which ids are already used.

        The id in etcd's `abort` key counts as used too, because that key ends all quorums up to its id. A
        dying replica may write the key even after etcd has lost the quorum itself.
        """
        aborted = 0 if self.seen.abort is None else self.seen.abort.epoch
        want = self.want or ev.Want(version=self.first_version or FRESH)
        # A proposer takes the id from the clock if a ticket skips an id.
        self._heard = max(self._heard, quorum_id(self.seen) + want.resumed, want.version.epoch, aborted)
        self.ticket = Ticket(
            replica_id=self.replica_id,
            incarnation=self.incarnation,
            epoch=self._heard + 1,
            version=want.version,
            leaving=self.leaving,
            shrink_only=want.shrink_only,
            salvages=want.salvages,
            few_will_do=want.few_will_do,
            planned_replicas=want.planned_replicas,
            needs_all=want.needs_all,
            defers=want.defers,
            unreached=want.unreached,
            stood_still=self._yields > 0,
            trains_since=want.trains_since,
            end=self._stays_at,
        )
        self._mark_keys_outdated()

    def _end_quorum(self, why: str, *, waited: bool = False) -> None:
        """Abort the current quorum for all of its members, along with any successor prepared for it.

        Do nothing if this replica is still waiting to join. The other members can continue without it.
        """
        if self.running is not None and self.inside:
            self._leave_in_error((self.following or self.running).id, why, waited=waited)

    def _leave_in_error(self, quorum_id: int, why: str, *, waited: bool = False) -> None:
        if self._abort is None or self._abort.epoch < quorum_id:
            self._abort = Abort(epoch=quorum_id, by=self.replica_id, why=why, waited=waited)

    def _on_end(self, event: ev.Died | ev.Goodbye) -> None:
        if self.departed is not None:
            return
        if not (isinstance(event, ev.Goodbye) and event.planned):
            self._end_quorum(f"{self.replica_id}: {event.how}")
        self.departed = Departed(
            replica_id=self.replica_id,
            incarnation=self.incarnation,
            earlier=self.seen.earlier(self.replica_id, self.incarnation),
            how=event.how,
            failure=event.failure,
            host="" if self.record is None else self.record.host,
            version=event.version,
            repeats=self.repeats(event),
        )
        if isinstance(event, ev.Goodbye) and (event.finished or event.reached_end):
            run = self._run_of
            since = event.trains_since
            before = self.seen.finished
            if before is not None and before.version == event.version:
                since = min(since, before.trains_since)
            end = Finished(
                version=event.version,
                run_id=run.id,
                by=self.replica_id,
                training=run.training,
                trains_since=since,
                owed_by=event.owed_by,
            )
            if event.finished:
                self._finished = end
            if not event.finished or end.owed_by is not None:  # A later training deletes the key `finished`.
                self.departed = msgspec.structs.replace(self.departed, reached_end=end)

    # -- reactions ---------------------------------------------------------------------------------

    def _react(self, now: float) -> list[ev.Effect]:
        """Work out what has to be done now, and return those actions.

        The method compares the current situation with the desired one. For example, it requests an etcd write
        if this replica's key is not stored yet.
        """
        self._wake = None
        self._now = now
        out = self._out = []
        if self.gone:
            return out
        if self.departed is not None:  # the proof of death also aborts the quorum, unless that is known
            writer = exit_of_writer(View(quorum=self.seen.quorum, departed={self.replica_id: self.departed}))
            lasts = writer is not None and may_spoil_result(writer.cause)
            self._emit("depart", ev.Depart(self.departed, self._missing_abort(), self._finished, lasts))
            return out
        if self.seen.is_complete():
            if self._yields or self._is_past:
                self._yield()
            self._take_quorum()
            if self.running is not None:
                self._watch_over(self.running)
            if not self._restore_quorum():
                self._propose()
        self._keep_keys()  # this comes last, because the steps above may renew the ticket
        abort = self._missing_abort()
        if abort is not None:
            self._emit("abort", ev.PutAbort(abort))
        self._obey()
        return out

    def _sleep_until(self, when: float) -> None:
        self._wake = when if self._wake is None else min(self._wake, when)

    def _emit(self, slot: str, effect: ev.Effect, *, once: bool = False) -> None:
        """Add an action, such as an etcd write, to the list that the caller will perform.

        If the same action was requested recently, it is skipped until a retry is due. `slot` names the kind
        of action. With `once`, the action is never retried. That suits messages to the ranks, which cannot
        get lost.
        """
        if self._repeat.due(slot, effect, self._now, once=once):
            self._out.append(effect)
        if not once:
            self._sleep_until(self._now + RETRY_S)

    def _keep_keys(self) -> None:
        if self.record is None:
            return
        claim = self._claim()
        stored = self.seen.members.get(self.replica_id)
        if claim != self.record.last_holder_of:
            self.record = msgspec.structs.replace(self.record, last_holder_of=claim)
            self._mark_keys_outdated()
        if self.frozen and claim is None:
            if self._held[0]:
                self._emit("hold", ev.Hold(None, None))
            return
        # While the member is in a quorum, its old ticket may remain, so nothing is written. A member key that
        # is rewritten comes without the ticket, which in a wiped etcd (I8) would look like a request for the
        # next quorum.
        ticket = None if self.frozen else self.ticket
        has_old_claim = stored is not None and stored.last_holder_of != claim
        if not self._held[0] or has_old_claim or (ticket is not None and self._held[1] != ticket):
            self._emit("hold", ev.Hold(self.record, ticket, self._occasion))

    def _claim(self) -> Version | None:
        """Return the state of this group for which replicas with an older one must wait (I16, I21)."""
        if self._peers_behind():
            self._sleep_until(self._busy_until)
            return self._busy_at
        if self._stalled_at is None or self._now >= self._awaited_until:
            return None
        self._sleep_until(self._awaited_until)
        return self._stalled_at if self._sees_tickets and self.is_last_holder() else None

    # -- from one quorum to the next ----------------------------------------------------------------

    def _take_quorum(self) -> None:
        """Handle the newest quorum in etcd: tell the ranks to enter it, or decline it if it is unusable."""
        quorum = self.seen.quorum
        if quorum is None or self.silent:  # with a stale view its first step would fail
            return
        if self.want is not None:
            if self.ticket is not None and quorum.id >= self.ticket.epoch:
                self._answer(self.want, quorum)
            return
        running = self.running
        entered = self._entered
        if running is not None and entered is not None and running.id < entered.quorum_id == quorum.id:
            self._run(quorum)  # the previous keeper had offered it
            self._on_entered(entered)
        elif running is None or quorum.id <= running.id or running.id in self._over:
            return
        elif self.following is not None and quorum.id == self.following.id:
            return  # After etcd has lost its data, a lower id may replace the planned quorum too.
        mine = quorum.names(self.replica_id, self.incarnation)
        if quorum.after == running.id:
            if (mine or self.leaving) and self._knows_all(quorum):
                self.following = self._offered[quorum.id] = quorum
                self._heard = max(self._heard, quorum.id)
                self._offer(quorum)
        elif quorum.after == running.after and not self.inside:  # the others enter this quorum instead
            if self._now < self.seen.quorum_since + ENTER_S:
                self._sleep_until(self.seen.quorum_since + ENTER_S)
                return
            self._out.append(ev.AbortWork(running.id, f"replaced by quorum {quorum.id}"))
            self._over[running.id] = False
            if mine and self._knows_all(quorum):
                self._run(quorum)
                self._offer(quorum)

    def _offer(self, quorum: Quorum) -> None:
        self._out.append(ev.Offer(quorum=quorum, records=self.seen.records(quorum)))

    def _answer(self, want: ev.Want, quorum: Quorum) -> None:
        """Accept or decline a quorum that has formed after the ranks requested one."""
        if not quorum.names(self.replica_id, self.incarnation):
            self._renew_ticket()
            return
        why = objection(self.seen, self.replica_id, want, quorum, frozen=self.frozen)
        if why is not None:
            self._leave_in_error(quorum.id, f"{self.replica_id} declined: {why}")
            self._renew_ticket()
            return
        if not self._knows_all(quorum):
            return
        self.want = self.ticket = self._stalled_at = None
        if self._is_past:  # its abort names a quorum id that the other members now reuse
            self._abort = None
        self._yields = 0.0
        self._is_past = False
        self._run(quorum)
        self._offer(quorum)

    def _knows_all(self, quorum: Quorum) -> bool:
        """Return whether the addresses of all members of `quorum` have arrived from etcd.

        The addresses can arrive later than the quorum itself. If this replica has requested a quorum and an
        address stays missing for too long, this replica declines `quorum`.
        """
        unknown = [s.replica_id for s in self.seen.in_doubt(quorum) if not is_live(self.seen, s)]
        if not unknown:
            return True
        until = min(self.seen.gone_since.get(r, self._now) for r in unknown) + RECORD_GRACE_S
        if self._now < until:
            self._sleep_until(until)
        elif self.want is not None:
            self._leave_in_error(quorum.id, f"{unknown[0]} is gone")
            self._renew_ticket()
        return False

    def _mark_keys_outdated(self, *, lost: bool = False) -> None:
        """Mark this member's etcd keys as outdated, so that they are written again.

        `lost` means that the member key no longer exists in etcd.
        """
        if lost:
            self._held = (False, None)
        self._occasion += 1
        self._repeat.clear("hold")

    def _yield(self) -> None:
        """Discard this replica's quorum and training state if its peers have restarted the job without it.

        Such a restart can happen after etcd has lost its data (invariant I9).
        """
        if 0 < self._yields < math.inf:
            self._sleep_until(self._yields)
        self._is_past = self._is_past or has_job_restarted(self.seen, self.last_quorum)
        if not self._is_past:
            return
        running = self.running
        want = self.want
        if running is not None and running.id not in self._over:
            self._over[running.id] = True
            self._out.append(
                ev.AbortWork(running.id, "the other members have restarted the job", left_out=True)
            )
        elif want is not None and want.version > BROKEN:
            self.want = msgspec.structs.replace(want, version=BROKEN, left=0)  # it must heal
            self._renew_ticket()

    def _restore_quorum(self) -> bool:
        """Write this replica's last quorum to etcd again if etcd has lost its data (invariant I8).

        Write nothing if the peers may have moved on to a newer quorum (invariant I9). Return whether a write
        is needed.
        """
        last = self.last_quorum
        seen = self.seen.quorum
        if last is None or self._yields or self._is_past or (seen is not None and seen.id > last.id):
            return False
        last = msgspec.structs.replace(last, after=0, restored=True)  # readers may know another predecessor
        if seen is not None and seen.id == last.id:
            if seen.members == last.members:
                return False
            # Joining replicas were faster, and their quorum has the same id as ours. Continue with a higher
            # id.
            last = msgspec.structs.replace(last, id=last.id + 1)
        self._emit("restore", ev.PutQuorum(last, self.seen.quorum_revision, replaces=seen))
        return True

    def _watch_over(self, running: Quorum) -> None:
        """Check the current and the next quorum for problems, and tell the ranks about them.

        If a quorum has ended, the ranks must abort their work in it. Otherwise the ranks learn which peers
        have disappeared from etcd.
        """
        for quorum in (running, self.following):
            if quorum is None:
                continue
            left_out = is_left_out(self.seen, self.replica_id, quorum)
            if self._over.get(quorum.id) in (True, left_out):  # the ranks already know
                continue
            why = end_of(self.seen, self.replica_id, quorum, self.following, leaving=self.leaving)
            if self._failed is not None and self._failed.quorum_id == quorum.id:
                why = self._failed.why
                self._end_quorum(why, waited=self._failed.waited)
            if self.frozen:
                why = self._frozen_how
            if why is not None:
                self._over[quorum.id] = left_out
                is_graceful = has_ended_gracefully(self.seen, quorum, self.following)
                self._out.append(ev.AbortWork(quorum.id, why, left_out, is_graceful))
            else:
                self._doubt(quorum)

    def _doubt(self, quorum: Quorum) -> None:
        """Tell the ranks which peers have disappeared from etcd.

        Such a peer is not known to be dead, and may still be training. A message is sent only when the list
        changes.
        """
        missing = suspects(self.seen, self.replica_id, quorum)
        if missing != self._suspects.get(quorum.id, ()):
            self._suspects[quorum.id] = missing
            self._out.append(ev.Suspects(quorum.id, missing))

    def _at_work(self) -> AtWork | None:
        """Return the quorum that is training, and a state version that all of its members have reached.

        Return None before the quorum has committed a step or healed its joiners, and after it has ended.
        """
        running = self.running
        entered = self._entered
        if running is None or running.id in self._over:
            return None
        if self.first_version is not None:
            return AtWork(running, self.first_version)
        if entered is not None and entered.quorum_id == running.id and entered.healed_to is not None:
            return AtWork(running, entered.healed_to, is_first_step=True)
        return None

    def _propose(self) -> None:
        if self.want is not None and self.ticket is not None and "tickets" in self.seen.listed:
            self.seen.note_own(self.ticket, self._now)
        at_work = self._at_work()
        order = proposers(self.seen, None if at_work is None else at_work.quorum)
        mine = self.replica_id in order and self.record is not None and not self.frozen
        watches = mine or self._stalled_at is not None  # the tickets show who else holds the state
        self._emit("watch_tickets", ev.WatchTickets(watches), once=True)
        if not watches:
            self.seen.forget_tickets()
        if not mine:
            self._explain(self._why_waiting(order))
            return
        if not self._sees_tickets:  # I3: a stale view must not evict a member
            return
        if self.want is not None and self._has_nothing_left(self.want):
            self._emit("finished", ev.Leave("finished"), once=True)
            return
        place = len(set(order[: order.index(self.replica_id)]) - self.seen.refusing)
        answer = self._proposing.look(self.seen, at_work, self._run_of, place, self._now)
        if isinstance(answer, ev.PutQuorum):
            self._emit("propose", answer)
            return
        self._explain(answer.reason)
        if answer.until is not None:
            self._sleep_until(answer.until)

    def _has_nothing_left(self, want: ev.Want) -> bool:
        """Return whether the job has finished, and this group cannot repeat the code after its loop."""
        end = self.seen.finished
        if end is not None and restarted_writer(self.seen, end, self.replica_id):
            has_result = want.version.step == end.version.step
            if has_result or self._can_load_result:
                return False
        return has_finished(self.seen, self.replica_id, want, self._run_of)

    def _why_waiting(self, order: tuple[str, ...]) -> str:
        """Explain why this replica is waiting for a quorum. `order` lists the peers that may form one."""
        quorum = self.seen.quorum
        limit = self.policy.max_replicas
        if quorum is not None and any(entry.replica_id == self.replica_id for entry in quorum.deferred):
            return "this replica has missed a commit, and receives the state before its peers' next step"
        planned = 0 if self.want is None else self.want.planned_replicas
        if planned and not 0 < limit <= planned and is_beyond_plan(self.seen, self.replica_id, planned):
            return ev.BEYOND_PLAN
        if quorum is not None and 0 < limit <= len(quorum.members) and not self.seen.entry(self.replica_id):
            return f"{ev.SPARE}, because the quorum already has max_replicas={limit} members"
        return "waiting for the next quorum" + (f" to be formed by {order[0]}" if order else "")

    def _explain(self, reason: str) -> None:
        """Report to the ranks why no quorum has formed yet, if they are waiting for one."""
        if self.want is not None and reason and not self.leaving:
            self._emit("waiting", ev.Waiting(reason), once=True)

    def _missing_abort(self) -> Abort | None:
        """Return the failure notice that this replica must still write to etcd's `abort` key, or None.

        No notice is written while the cached etcd keys may be stale. Other replicas may have restarted the
        job and reused the quorum id, so the notice could abort their quorum (invariant I9).
        """
        if self._abort is None or self.silent or self._is_past or is_over(self.seen, self._abort):
            return None
        return self._abort

    def _obey(self) -> None:
        for what in ("drain", "evict"):
            if f"{what}/{self.replica_id}" in self.seen.control:
                self._has_drain = True
                self._emit(f"leave {what}", ev.Leave(what), once=True)
                self._emit(f"ack {what}", ev.AckControl(what))
