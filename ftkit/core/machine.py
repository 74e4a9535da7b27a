"""A replica group's state machine: absorbs what its keeper hears, returns what should be made true.

Pure: no I/O, no threads, time is an argument. The same machine runs in the keeper and in the simulation.

A group is in one of four conditions:

    absent    not all ranks are connected, or the group was frozen: holds no keys
    running   in a quorum; its ranks train, and may know the quorum that they enter next (`following`)
    wanting   its ranks stand at a boundary: it holds a ticket until a quorum names it
    gone      the proof of death is written, or on its way
"""

from __future__ import annotations

import math

import msgspec

from ftkit.core import events as ev
from ftkit.core.judge import end_of, has_begun_anew, has_finished, is_left_out, is_over, objection, suspects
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
from ftkit.core.proposing import AtWork, Proposing
from ftkit.core.quorum import is_live, proposers, quorum_id
from ftkit.core.seen import ENTER_S, RECORD_GRACE_S, RETRY_S, Repeater, Seen


class Member:
    """The machine of one replica group; see the module's docstring."""

    def __init__(self, replica_id: str, incarnation: str, policy: Policy) -> None:
        """Begin absent."""
        self.replica_id = replica_id
        self.incarnation = incarnation
        self.policy = policy
        self.seen = Seen()
        self.record: Record | None = None
        self.running: Quorum | None = None
        self.inside = False
        """Whether the ranks are in the running quorum; if not, they wait until its other members enter it."""
        self.first_version: Version | None = None
        """What the first step that was committed in the running quorum has led to; None before that."""
        self.following: Quorum | None = None
        """The quorum after the running one; the ranks may have entered it already."""
        self._entered: ev.Entered | None = None
        self.want: ev.Want | None = None
        self.leaving = self.was_asked = False
        self.ticket: Ticket | None = None
        self.last_quorum: Quorum | None = None
        self.departed: Departed | None = None
        self.gone = self.frozen = self.silent = False
        self._yields = 0.0
        """Until when this member, which stood still, leaves the lead to others (I9); 0: it does not."""
        self._is_past = False
        """Others have begun anew meanwhile: what this member knows of quorums is of another life."""
        self._heard = 0
        self._held: tuple[bool, Ticket | None] = (False, None)
        self._occasion = 0
        self._abort: Abort | None = None
        self._proposing = Proposing(replica_id, policy)
        self._over: dict[int, bool] = {}
        """The running or the following quorum, once it is over: whether the others have gone on alone."""
        self._failed: ev.Failed | None = None
        """What a rank has said of a quorum."""
        self._run_of = Run()
        self._finished: Finished | None = None
        self._suspects: dict[int, tuple[str, ...]] = {}
        self._repeat = Repeater()
        self._wake: float | None = None
        self._now = 0.0
        self._out: list[ev.Effect] = []

    # -- events ------------------------------------------------------------------------------------

    def handle(self, *events: ev.Event, now: float) -> list[ev.Effect]:
        """Absorb events that have come together, and return what should now be made true outside.

        A reaction looks at all members, a change only at one: so many changes are cheap in a large job.
        """
        for event in events:
            self._absorb(event, now)
        return self._react(now)

    def _absorb(self, event: ev.Event, now: float) -> None:
        if now >= self._yields:
            self._yields = 0.0
        if isinstance(event, ev.Listed | ev.Changed):
            self.seen.absorb(event, now)
            self._notice_own_keys(event)
        elif isinstance(event, ev.Ready):
            self.record, self._run_of = event.record, event.run
            if event.running is not None:
                self._run(event.running)
                self._yields = now + self.policy.takeover_after  # for how long was no keeper here?
        elif isinstance(event, ev.Want):
            self._on_want(event)
        elif isinstance(event, ev.Entered):
            self._on_entered(event)
        elif isinstance(event, ev.Failed):
            self._failed = event
        elif isinstance(event, ev.Leaving):
            self.leaving, self.was_asked = True, event.asked
            self._renew_ticket()
        elif isinstance(event, ev.Died | ev.Goodbye):
            self._on_end(event)
        elif isinstance(event, ev.Frozen):
            self._yields = math.inf if event.on else now + self.policy.takeover_after
            self.frozen = event.on
            if event.on:
                self._end_quorum(f"{self.replica_id} is frozen")
            self._hold_anew()
        elif isinstance(event, ev.Held):
            if event.member:
                self._held = (True, event.ticket)
            else:
                self._hold_anew(lost=True)
        elif isinstance(event, ev.Vanished):
            self.gone = True
        elif isinstance(event, ev.ProposalFailed):
            self._repeat.clear("propose")
        elif isinstance(event, ev.Silence):
            self.silent = event.on
            if event.stood_still:
                self._yields = now + self.policy.takeover_after
            self.seen.restart_clocks(now)

    def wake_at(self) -> float | None:
        """Return the time at which a `Tick` is needed even if nothing else happens."""
        return self._wake

    def _notice_own_keys(self, event: ev.Listed | ev.Changed) -> None:
        """A vanished member key (lease expired, etcd wiped) is put again, with the ticket."""
        if event.section != "members" or not self._held[0]:
            return
        own = self.seen.members.get(self.replica_id)
        deleted = isinstance(event, ev.Listed) or (event.name == self.replica_id and event.value is None)
        if deleted and (own is None or own.incarnation != self.incarnation):
            self._hold_anew(lost=True)

    def _run(self, quorum: Quorum) -> None:
        """The ranks are in this quorum, or are about to be."""
        self.running = self.last_quorum = quorum
        self.inside, self.first_version, self.following = quorum.after == 0, None, None
        self._heard = max(self._heard, quorum.id)
        self._over = {number: alone for number, alone in self._over.items() if number >= quorum.id}

    def _on_entered(self, event: ev.Entered) -> None:
        self._entered = event
        if self.following is not None and self.following.id == event.quorum_id:
            self._run(self.following)
        if self.running is not None and self.running.id == event.quorum_id:
            self.inside, self.first_version = True, event.version

    def _on_want(self, want: ev.Want) -> None:
        if self.running is not None and want.offered is not None and want.offered < self.running.id:
            return
        if want.failed:
            self._end_quorum(want.failed)
        self.running = self.following = self.first_version = None
        quorum = self.seen.quorum if self.ticket is None else None  # else it has left that, too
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
        """Ask for a quorum above all that this member has heard of, and so tell the others of those."""
        want = self.want or ev.Want(version=self.first_version or FRESH)
        self._heard = max(self._heard, quorum_id(self.seen), want.version.epoch)
        self.ticket = Ticket(
            replica_id=self.replica_id,
            incarnation=self.incarnation,
            epoch=self._heard + 1,
            version=want.version,
            leaving=self.leaving,
            shrink_only=want.shrink_only,
            few_will_do=want.few_will_do,
            unreached=want.unreached,
            stood_still=self._yields > 0,
            trains_since=want.trains_since,
        )
        self._hold_anew()

    def _end_quorum(self, why: str) -> None:
        """End the quorum that the ranks are in, for all its members, and the one that follows it.

        One who waits to join ends nothing: the others go on without it.
        """
        if self.running is not None and self.inside:
            self._leave_in_error((self.following or self.running).id, why)

    def _leave_in_error(self, quorum_id: int, why: str) -> None:
        if self._abort is None or self._abort.epoch < quorum_id:
            self._abort = Abort(epoch=quorum_id, by=self.replica_id, why=why)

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
            host="" if self.record is None else self.record.host,
            version=event.version,
        )
        if isinstance(event, ev.Goodbye) and event.finished:
            run, since, before = self._run_of, event.trains_since, self.seen.finished
            if before is not None and before.version == event.version:
                since = min(since, before.trains_since)
            self._finished = Finished(
                version=event.version,
                run_id=run.id,
                by=self.replica_id,
                training=run.training,
                trains_since=since,
            )

    # -- reactions ---------------------------------------------------------------------------------

    def _react(self, now: float) -> list[ev.Effect]:
        """Compare what is with what should be; each part adds its effects."""
        self._wake, self._now = None, now
        out = self._out = []
        if self.gone:
            return out
        if self.departed is not None:  # the proof of death ends the quorum, too, unless the others know
            self._emit("depart", ev.Depart(self.departed, self._missing_abort(), self._finished))
            return out
        if self.seen.is_complete():
            if self._yields or self._is_past:
                self._yield()
            self._take_quorum()
            if self.running is not None:
                self._watch_over(self.running)
            if not self._restore_quorum():
                self._propose()
        self._keep_keys()  # last, for the others may have renewed the ticket
        abort = self._missing_abort()
        if abort is not None:
            self._emit("abort", ev.PutAbort(abort))
        self._obey()
        return out

    def _sleep_until(self, when: float) -> None:
        self._wake = when if self._wake is None else min(self._wake, when)

    def _emit(self, slot: str, effect: ev.Effect, *, once: bool = False) -> None:
        """Emit an effect if it is due, and come back to repeat it; `once`: the ranks, who lose nothing."""
        if self._repeat.due(slot, effect, self._now, once=once):
            self._out.append(effect)
        if not once:
            self._sleep_until(self._now + RETRY_S)

    def _keep_keys(self) -> None:
        if self.record is None:
            return
        if self.frozen:
            if self._held[0]:
                self._emit("hold", ev.Hold(None, None))
            return
        # In a quorum the old ticket may stand, if it does: nothing is written. A key that is put again
        # stands without it, since in a wiped etcd (I8) it would look like one for the next quorum.
        if not self._held[0] or (self.ticket is not None and self._held[1] != self.ticket):
            self._emit("hold", ev.Hold(self.record, self.ticket, self._occasion))

    # -- from one quorum to the next ----------------------------------------------------------------

    def _take_quorum(self) -> None:
        """Hand the ranks a quorum that is new to them; decline one that cannot work here."""
        quorum = self.seen.quorum
        if quorum is None or self.silent:  # entered on old knowledge, it would fail in its first step
            return
        if self.want is not None:
            if self.ticket is not None and quorum.id >= self.ticket.epoch:
                self._answer(self.want, quorum)
            return
        running, entered = self.running, self._entered
        if running is not None and entered is not None and running.id < entered.quorum_id == quorum.id:
            self._run(quorum)  # the keeper before this one had offered it
            self._on_entered(entered)
        elif running is None or quorum.id <= (self.following or running).id or running.id in self._over:
            return
        mine = quorum.names(self.replica_id, self.incarnation)
        if quorum.after == running.id:
            if (mine or self.leaving) and self._knows_all(quorum):
                self.following = quorum
                self._heard = max(self._heard, quorum.id)
                self._offer(quorum)
        elif quorum.after == running.after and not self.inside:  # the others enter this one instead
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
        """The ranks have asked for a quorum, and this is one."""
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
        self.want = self.ticket = None
        if self._is_past:  # what it had to leave bore a number that the others use anew
            self._abort = None
        self._yields, self._is_past = 0.0, False
        self._run(quorum)
        self._offer(quorum)

    def _knows_all(self, quorum: Quorum) -> bool:
        """Say whether all members' records are here; who waits in vain declines the quorum."""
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

    def _hold_anew(self, *, lost: bool = False) -> None:
        """What was written, or is about to be, does not count any more; `lost`: not even the member key."""
        if lost:
            self._held = (False, None)
        self._occasion += 1
        self._repeat.clear("hold")

    def _yield(self) -> None:
        """I9: if etcd has lost this member's quorum meanwhile and others train anew, theirs counts."""
        if 0 < self._yields < math.inf:
            self._sleep_until(self._yields)
        self._is_past = self._is_past or has_begun_anew(self.seen, self.last_quorum)
        if not self._is_past:
            return
        running, want = self.running, self.want
        if running is not None and running.id not in self._over:
            self._over[running.id] = True
            self._out.append(ev.AbortWork(running.id, "the others have begun anew meanwhile", left_out=True))
        elif want is not None and want.version > BROKEN:
            self.want = msgspec.structs.replace(want, version=BROKEN, left=0)  # so that it heals
            self._renew_ticket()

    def _restore_quorum(self) -> bool:
        """I8: when etcd has lost the quorum (it was wiped), put it back, unless it may be an old one (I9)."""
        last, seen = self.last_quorum, self.seen.quorum
        if last is None or self._yields or self._is_past or (seen is not None and seen.id > last.id):
            return False
        last = msgspec.structs.replace(last, after=0)  # who reads it now may know another quorum before it
        if seen is not None and seen.id == last.id:
            if seen.seats == last.seats:
                return False
            # Newcomers were faster, and their quorum happens to have our number: go on above it.
            last = msgspec.structs.replace(last, id=last.id + 1, restored=True)
        self._emit("restore", ev.PutQuorum(last, self.seen.quorum_revision))
        return True

    def _watch_over(self, running: Quorum) -> None:
        """Find out whether the running quorum or the following one is over, or has a member in doubt."""
        for quorum in (running, self.following):
            if quorum is None:
                continue
            left_out = is_left_out(self.seen, self.replica_id, quorum)
            if self._over.get(quorum.id) in (True, left_out):  # the ranks know that
                continue
            why = end_of(self.seen, self.replica_id, quorum, self.following, leaving=self.leaving)
            if self._failed is not None and self._failed.quorum_id == quorum.id:
                why = self._failed.why
                self._end_quorum(why)
            if self.frozen:
                why = f"{self.replica_id} is frozen"
            if why is not None:
                self._over[quorum.id] = left_out
                self._out.append(ev.AbortWork(quorum.id, why, left_out))
            else:
                self._doubt(quorum)

    def _doubt(self, quorum: Quorum) -> None:
        """Tell the ranks whose keys have vanished without proof of death."""
        missing = suspects(self.seen, self.replica_id, quorum)
        if missing != self._suspects.get(quorum.id, ()):
            self._suspects[quorum.id] = missing
            self._out.append(ev.Suspects(quorum.id, missing))

    def _at_work(self) -> AtWork | None:
        """Return the quorum in which the ranks train, once all its members do."""
        if self.running is None or self.first_version is None or self.running.id in self._over:
            return None
        return self.running, self.first_version

    def _propose(self) -> None:
        if self.want is not None and self.ticket is not None and "tickets" in self.seen.listed:
            self.seen.note_own(self.ticket, self._now)
        at_work = self._at_work()
        order = proposers(self.seen, None if at_work is None else at_work[0])
        mine = self.replica_id in order and self.record is not None and not self.frozen
        self._emit("watch_tickets", ev.WatchTickets(mine), once=True)
        if not mine:
            self.seen.forget_tickets()
            self._explain("waiting for the next quorum" + (f", which {order[0]} forms" if order else ""))
            return
        if "tickets" not in self.seen.listed or self.silent:  # I3: on old knowledge nobody is given up
            return
        if self.want is not None and has_finished(self.seen, self.replica_id, self.want, self._run_of):
            self._emit("finished", ev.Leave("finished"), once=True)
            return
        answer = self._proposing.look(
            self.seen, at_work, self._run_of, order.index(self.replica_id), self._now
        )
        if isinstance(answer, ev.PutQuorum):
            self._emit("propose", answer)
            return
        self._explain(answer.reason)
        if answer.until is not None:
            self._sleep_until(answer.until)

    def _explain(self, reason: str) -> None:
        """Tell the ranks why there is no quorum yet, if they wait for one."""
        if self.want is not None and reason and not self.leaving:
            self._emit("waiting", ev.Waiting(reason), once=True)

    def _missing_abort(self) -> Abort | None:
        """Return what is to free those who are at work in the quorum that this member had to leave, or None.

        On old knowledge it is nothing: the quorum may be one of others who have begun anew (I9).
        """
        if self._abort is None or self.silent or self._is_past or is_over(self.seen, self._abort):
            return None
        return self._abort

    def _obey(self) -> None:
        for what in ("drain", "evict"):
            if f"{what}/{self.replica_id}" in self.seen.control:
                self._emit(f"leave {what}", ev.Leave(what), once=True)
                self._emit(f"ack {what}", ev.AckControl(what))
