"""A simulated keeper, which feeds events to the real state machine and carries out its effects.

It models the requirements on the real keeper: there is one inbox, writes are guarded by revisions, and
contact with etcd counts only while the member's keys are attached to its lease.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import deque
from typing import TYPE_CHECKING

import msgspec

from ftkit.core import events as ev
from ftkit.core.ending import merge_ends
from ftkit.core.failures import failure_after_training
from ftkit.core.hang import HangAction, HangDetector
from ftkit.core.model import Abort, Quorum, Run, number_by_time
from ftkit.core.quorum import quorum_id
from ftkit.keeper.messages import Hello
from ftkit.keeper.replica_group import ReplicaGroup
from tests.simulation.fake_etcd import FOR_ALL, FOR_PROPOSERS, Lease, Stream
from tests.simulation.trainer import BETWEEN_STEPS_S, HANG_GRACE_S, PATIENCE_S
from tests.simulation.world import Pipe, Violation

if TYPE_CHECKING:
    from tests.simulation.replica import Replica
    from tests.simulation.trainer import Trainer

BUSY = 0.2
"""The probability that the loop is busy when a change arrives, so that later changes are batched with it."""

TODAY = 1.8e9
"""The wall-clock time at which the simulation begins, in seconds since 1970."""

RUN = Run(id="simulated")

CHECK_S = 0.25

SILENCE_S = 1.0
"""The number of seconds without contact with etcd after which the keeper's view is stale."""


class Keeper:
    """One keeper process. A restart creates a new object."""

    def __init__(self, replica: Replica, trainer: Trainer) -> None:
        """Start the process; it connects to etcd and waits for the ranks."""
        self.replica, self.trainer = replica, trainer
        self.world, self.etcd = replica.world, replica.etcd
        self.name = replica.name
        self.alive = True
        self.machine = replica.job.member_class(replica.name, trainer.incarnation, replica.job.policy)
        self.group = ReplicaGroup(len(trainer.ranks), replica.name, trainer.incarnation)
        self.lease: Lease | None = None
        self._guard = 0
        self._inbox: deque[ev.Event] = deque()
        self._wake: float | None = None
        self._contact = -1e9
        self._lost_at: float | None = None
        self.to_ranks = Pipe(self.world)
        self._silent = self._stood_still = False
        self._listed = False
        self._refresh = 0
        """The sequence number of the last refresh of the watches."""
        self._word_counts = False
        """Whether the ranks have seen etcd's current content, so that contact with etcd counts (I3)."""
        self._streams = [Stream(self.etcd, self, part, self.hear) for part in FOR_ALL]
        self._more: list[Stream] = []
        self.detector = HangDetector(PATIENCE_S, HANG_GRACE_S, BETWEEN_STEPS_S)
        self._complaint = 0
        if replica.job.has_hangs:  # the checks would only slow down the other schedules
            self._check_progress()
        if replica.job.has_probes:
            self._probe()

    def _probe(self) -> None:
        """Report the awaited members that refuse connections. The report may arrive late."""
        if not self.alive:
            return
        self.world.after(CHECK_S, self._probe)
        if awaited := self.machine.awaited():
            names = frozenset(r.replica_id for r in awaited if r.incarnation in self.replica.job.refusing)
            report = ev.Refusing(quorum_id(self.machine.seen), names)
            self.world.after(self.world.between(0.0, CHECK_S), self.hear, report)

    def _check_progress(self) -> None:
        """Exclude the group if it hangs, and kill it if it stays hung."""
        trainer = self.trainer
        if not (self.alive and trainer.alive):
            return
        self.world.after(CHECK_S, self._check_progress)
        if trainer.frozen or self.replica.machine_frozen:
            return
        detector, machine, was_awaited = self.detector, self.machine, self.detector.is_awaited
        complaint = machine.complaint()  # It counts one check later, as in `HangMonitor`.
        confirmed, self._complaint = min(complaint, self._complaint), complaint
        verdict = detector.observe(
            trainer.activity(),
            confirmed,
            CHECK_S,
            is_last_holder=machine.is_last_holder(),
            leave_within_s=HANG_GRACE_S if machine.is_told_to_leave else math.inf,
        )
        awaited_s = detector.section_left_s(CHECK_S, is_missed=machine.is_missed())
        if detector.is_awaited and not was_awaited:
            awaited_s = detector.longest_s
        if awaited_s:
            self.hear(ev.Stalled(trainer.version, awaited_s))
        if machine.is_missed() and detector.busy_left_s:
            self.hear(ev.Busy(trainer.version, detector.busy_left_s))
        if detector.hangs:
            self.replica.job.checks.is_excluded(trainer)
        if verdict is not None:
            self.world.say(self.name, "keeper: %s", verdict.value)
            self.replica.job.checks.judged(trainer, verdict)
        if verdict is HangAction.STAYS_HUNG:
            self.replica.crash()
        elif verdict is not None:
            self.hear(ev.Frozen(verdict is HangAction.HANGS, "hangs"))

    # -- etcd's side ------------------------------------------------------------------------------

    def linked(self) -> bool:
        """Return whether this process can reach etcd."""
        replica = self.replica
        return self.alive and not replica.machine_frozen and not replica.cut and self.etcd.up

    def contact(self) -> float:
        """Return when the lease that holds the keys was last known to be alive."""
        if self.linked() and self._holds_keys():
            self._contact = self.world.now
        return self._contact

    def _holds_keys(self) -> bool:
        """Return whether the member key exists and the ranks have seen etcd's current content."""
        return self._word_counts and self.lease is not None and f"members/{self.name}" in self.lease.keys

    def link_changed(self) -> None:
        """Record when the connection to etcd is lost, and refresh the watches after a long outage."""
        if not self.linked():
            if self._lost_at is None:
                self._lost_at = self.world.now
                if self._holds_keys():
                    self._contact = self.world.now
            return
        if self._lost_at is not None:
            self._notice_silence()
            self._lost_at = None
            if self._silent:
                self._refresh += 1
                waiting = set(self.streams())
                for stream in self.streams():
                    stream.refresh(functools.partial(self._refreshed, self._refresh, stream, waiting))

    def _refreshed(self, number: int, stream: Stream, waiting: set[Stream]) -> None:
        """Record that one watch has caught up. After the last watch, the view is no longer stale."""
        waiting.discard(stream)
        if not waiting and self._silent and number == self._refresh and self._lost_at is None:
            self._silent = False
            self._inbox.append(ev.Silence(False))
            self.work()
            self._count_word()

    def _count_word(self) -> None:
        """Allow the ranks to treat contact with etcd as evidence that they have not been replaced."""
        self.to_ranks.send(self._counts, self._refresh)

    def _counts(self, number: int) -> None:
        self._word_counts = self._word_counts or (number == self._refresh and not self._silent)

    def _notice_silence(self) -> None:
        lost = self._lost_at
        if lost is not None and not self._silent and self.world.now - lost > SILENCE_S:
            self._silent, self._word_counts = True, False
            self._inbox.appendleft(ev.Silence(True, self._stood_still))

    def lease_lost(self) -> None:
        """Handle the response `no such lease` to a keep-alive."""
        if self.lease is not None and not self.lease.alive:
            self.lease, self._guard = None, 0  # An etcd that has lost its data reuses revisions.
            self.hear(ev.Held(None, member=False))

    def streams(self) -> list[Stream]:
        """Return the open watches."""
        return self._streams + self._more

    def stop(self) -> None:
        """Stop the process, after a graceful exit or a crash."""
        self.contact()
        self.alive = False
        for stream in self.streams():
            stream.close()
        self.etcd.link_changed(self)

    # -- the loop ---------------------------------------------------------------------------------

    def hear(self, event: ev.Event) -> None:
        """Add an event to the inbox, and process it now or shortly, unless the process is suspended."""
        self._inbox.append(event)
        if isinstance(event, ev.Changed) and self.world.chance(BUSY):
            self.world.after(self.world.between(0.0, 0.01), self.work)
        else:
            self.work()

    def hear_hello(self, place: int, running: Quorum | None) -> None:
        """Handle the connection of a rank."""
        if self.alive:
            hello = Hello(
                rank=place,
                pid=1,
                host=f"host-{self.name}",
                transport="",
                running=running,
                run=RUN,
            )
            self.group.joined(hello)
            if self.group.complete:
                self.hear(self.group.ready())
                self._hand_on()

    def hear_rank(self, place: int, message: ev.Event) -> None:
        """Receive a message from a rank, and pass the group's resulting events to the state machine."""
        if not self.alive:
            return
        if isinstance(message, ev.Goodbye):
            self.group.goodbyes[place] = message
            goodbye = self.group.goodbye()
            if goodbye is not None:
                self.hear(msgspec.structs.replace(goodbye, owed_by=self.group.goodbyes[0].owed_by))
        else:
            self.group.hear(place, message)  # type: ignore[arg-type]
            self._hand_on()

    def _hand_on(self) -> None:
        for event in self.group.take_events():
            self.hear(event)

    def work(self) -> None:
        """Feed the events in the inbox to the state machine."""
        while self.alive and self._inbox and not self.replica.machine_frozen:
            self._notice_silence()
            changes = list(itertools.takewhile(lambda event: isinstance(event, ev.Changed), self._inbox))
            if len(changes) > 1:
                for _ in changes:
                    self._inbox.popleft()
                self._have_done(self.machine.handle(*changes, now=self.world.now))  # type: ignore[arg-type]
            else:
                self._have_done(self.machine.handle(self._inbox.popleft(), now=self.world.now))

    def thaw(self) -> None:
        """Resume after a suspension of the host. An overdue timer fires first, while the view is stale."""
        if not self.alive:
            return
        self._inbox.appendleft(ev.Tick())
        self._stood_still = True
        self._notice_silence()
        self._stood_still = False
        self.work()
        self.etcd.link_changed(self)
        if self.lease is not None and not self.lease.alive:
            self.etcd.tell_lost(self.lease)

    def _have_done(self, effects: list[ev.Effect]) -> None:
        for effect in effects:
            if self.alive:
                self._carry_out(effect)
        if not self._listed and self.machine.seen.is_complete():
            self._listed = True
            self._count_word()
        wake = self.machine.wake_at()
        if wake is not None and wake != self._wake:
            self._wake = wake
            self.world.after(max(wake - self.world.now, 0.001), self._ring, wake)

    def _ring(self, wake: float) -> None:
        if wake == self._wake:
            self._wake = None
            if not self.replica.machine_frozen:
                self.hear(ev.Tick())

    def _check_debt(self) -> None:
        """Check I24 for a replica that is told that the job has finished."""
        writer = self.replica.job.unsaved_by
        is_writer = writer is not None and writer.replica_id == self.name
        if is_writer and not failure_after_training(self.machine.seen, self.name):
            raise Violation("I24", f"{self.name} exits with 0, although its final save has failed")

    def _carry_out(self, effect: ev.Effect) -> None:
        if effect == ev.Leave("finished"):
            self._check_debt()
        if isinstance(effect, ev.Hold) and effect.record is None:
            self._request(self._withdraw, self._withdrawn)
        elif isinstance(effect, ev.Hold):
            if effect.ticket is not None and self.world.now < self.replica.mute_until:
                return
            self._request(lambda g: self._hold(effect, g), self._held)
        elif isinstance(effect, ev.Depart):
            self._request(lambda g: self._depart(effect), self._gone)
        elif isinstance(effect, ev.PutAbort):
            self._request(lambda g: self._put_abort(effect.abort), lambda result: None)
        elif isinstance(effect, ev.PutQuorum) and effect.unless_recent:
            if not self._has_recent_key(
                effect
            ):  # Attempts that fail anyway would only slow the simulation down.
                self._request(
                    lambda g: self._has_recent_key(effect) or self._put_quorum(effect), lambda _: None
                )
        elif isinstance(effect, ev.PutQuorum):
            self._request(lambda g: self._put_quorum(effect), self._proposed)
        elif isinstance(effect, ev.AckControl):
            key = f"control/{effect.what}/{self.name}"
            self._request(lambda g: self.etcd.delete(key), lambda result: None)
        elif isinstance(effect, ev.WatchTickets):
            for stream in self._more:
                stream.close()
            parts = FOR_PROPOSERS if effect.on else ()
            self._more = [Stream(self.etcd, self, part, self.hear) for part in parts]
        else:
            if isinstance(effect, ev.Offer):
                self.group.offered()
            self.to_ranks.send(self.trainer.hear, effect, self)

    # -- requests: the operations in etcd, and the handlers of their responses --------------------

    def _request(self, operation, done) -> None:  # type: ignore[no-untyped-def]
        guard, lease = self._guard, self.lease
        if lease is not None and not lease.alive and self.linked():
            self.etcd.tell_lost(lease)
        self.etcd.request(self, lambda: operation((guard, lease)), done)

    def _own_revision(self) -> int:
        """Return the newest revision of this member's two keys, which guards against delayed duplicates."""
        etcd = self.etcd
        return max(etcd.revision_of(f"members/{self.name}"), etcd.revision_of(f"tickets/{self.name}"))

    def _hold(self, effect: ev.Hold, mark: tuple[int, Lease | None]) -> object:
        etcd, record = self.etcd, effect.record
        assert record is not None, "`_withdraw` handles effects without a record"
        guard, lease = mark
        holder = etcd.get(f"members/{self.name}")
        if holder is not None and holder.incarnation != record.incarnation:
            return "name in use"
        if self._own_revision() > guard:
            return self._own_revision()
        if lease is None:
            if not self.linked():
                return None
            lease = etcd.grant(self)
            # The response to the grant arrived before the keys were written under the lease.
            self.lease = self.lease or lease
        if not lease.alive:
            return None
        if holder != record or etcd.kv[f"members/{self.name}"].lease is not lease:
            etcd.put(f"members/{self.name}", record, lease)
            etcd.recent[self.name] = lease
        if effect.ticket is not None:
            etcd.put(f"tickets/{self.name}", effect.ticket, lease)
        else:
            etcd.delete(f"tickets/{self.name}")
        return (lease, effect.ticket, self._own_revision())

    def _held(self, result: object) -> None:
        if result == "name in use":
            self.world.say(self.name, "keeper: the name is in use, this process ends")
            self.replica.end(self.trainer)
        elif isinstance(result, int):
            self._guard = max(self._guard, result)
        elif isinstance(result, tuple):
            lease, ticket, self._guard = result
            if lease.alive:
                self.lease = lease
                self.hear(ev.Held(ticket))

    def _withdraw(self, mark: tuple[int, Lease | None]) -> object:
        guard, lease = mark
        if self._own_revision() > guard or lease is None:
            return self._own_revision()
        for key in (f"members/{self.name}", f"tickets/{self.name}"):
            if key in lease.keys:
                self.etcd.delete(key)
        return "withdrawn"

    def _withdrawn(self, result: object) -> None:
        if isinstance(result, int):
            self._guard = max(self._guard, result)
        else:
            self.hear(ev.Held(None, member=False))

    def _depart(self, effect: ev.Depart) -> object:
        etcd, departed = self.etcd, effect.departed
        for key in (f"members/{self.name}", f"tickets/{self.name}"):
            held = etcd.get(key)
            if held is not None and held.incarnation == departed.incarnation:
                etcd.delete(key)
        etcd.put(f"departed/{self.name}", departed)
        if effect.abort is not None:
            self._put_abort(effect.abort)
        if effect.finished is not None:
            own = msgspec.structs.replace(effect.finished, time=TODAY + self.world.now)
            etcd.put("finished", merge_ends(etcd.get("finished"), own))
        if self.lease is not None:
            etcd.revoke(self.lease)
        return "gone"

    def _gone(self, result: object) -> None:
        self.hear(ev.Vanished())
        self.stop()
        self.replica.left(self.trainer)

    def _put_abort(self, abort: Abort) -> None:
        stands = self.etcd.get("abort")
        if stands is None or stands.epoch < abort.epoch:  # type: ignore[attr-defined]
            self.etcd.put("abort", abort)

    def recent_s(self) -> float:
        """Return by how many seconds a recent key outlives the member's lease."""
        return self.replica.job.policy.takeover_after

    def _has_recent_key(self, effect: ev.PutQuorum) -> bool:
        leases = filter(None, map(self.etcd.recent.get, effect.absent))
        return any(self.world.now < lease.ended_at + self.recent_s() for lease in leases)

    def _put_quorum(self, effect: ev.PutQuorum) -> object:
        if self.etcd.revision_of("epoch") != effect.revision:
            return "changed"
        if effect.replaces not in (None, self.etcd.get("epoch")):
            return "changed"
        if any(self.etcd.get(f"members/{r}") is not None for r in effect.absent):
            return "changed"
        if effect.finished_revision not in (None, self.etcd.revision_of("finished")):
            return "changed"
        number = number_by_time(TODAY + self.world.now) if effect.by_time else 0
        self.etcd.put("epoch", msgspec.structs.replace(effect.quorum, id=max(effect.quorum.id, number)))
        if effect.finished_revision is not None and effect.quorum.finished_at is None:
            self.etcd.delete("finished")
        return "put"

    def _proposed(self, result: object) -> None:
        if result == "changed":
            self.hear(ev.ProposalFailed())
