"""Move a rank from one quorum to the next: request a quorum, connect to its members, and heal.

The state machine `Rank` makes all decisions, and this module carries them out on the calling thread. This
module does not handle gradients or commit votes, and `departure.py` leaves the job.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from operator import attrgetter

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.model import BROKEN, Quorum, newest_quorums
from ftkit.core.packing import unpack
from ftkit.core.protocol import HOW_TO_UPGRADE, PROTOCOL
from ftkit.core.rank import Phase
from ftkit.core.role import RoleEvent
from ftkit.core.status import GroupStatus
from ftkit.errors import (
    Aborted,
    ConfigError,
    GroupError,
    HealError,
    JobMismatch,
    QuorumTimeout,
    StateDiffers,
)
from ftkit.groups.reach import unreachable
from ftkit.groups.store import host_of
from ftkit.keeper.client import KeeperClient
from ftkit.keeper.hangs import patience_s
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.timer import StepTimer, Use
from ftkit.runtime.activity.waits import Waits
from ftkit.runtime.feature import Feature, Features, SaveStatus
from ftkit.runtime.quorum.comparison import Comparer
from ftkit.runtime.quorum.connections import Connections, first_line
from ftkit.runtime.quorum.departure import PREPARE_S, Departure
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.quorum.locked_rank import LockedRank
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.quorum.rank_log import RankLog
from ftkit.runtime.telemetry import Timeline

logger = logging.getLogger(__name__)

SAVE_S = 2.0
"""How many seconds the remaining replicas get to regroup when a replica dies during a step.

After that, they abandon the step. The limit is long enough to regroup after an etcd lease has expired, and
short enough not to delay training much. It does not apply between steps.
"""

LOOK_AROUND_S = 1.0
REPORT_WAIT_S = 10.0

REACH_S = 1.0
"""How many seconds a host gets to answer a connection test. This allows for one retransmitted packet."""

REPROBE_S = 5.0
"""The seconds between two connection tests of unreachable hosts, while this rank waits for a quorum."""

_BEYOND_PLAN = (
    "the job is planned for {0} replica(s), which are all present, so this one would never train. Start "
    "all replicas with expected_replicas (FTKIT_EXPECTED_REPLICAS) set to their number. To keep spares, set "
    "max_replicas={0} on all of them, and to let the batch follow the replicas that are present, set "
    "planned_batch=False"
)


class Quorums:
    """Handles changes in the set of replicas that train together, for one rank.

    Such a set is called a quorum. This class asks for a new quorum and connects to its members. It also runs
    the state transfer to outdated replicas.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        keeper: KeeperClient,
        mailbox: Mailbox,
        connections: Connections,
        healer: Healer,
        comparer: Comparer,
        progress: ProgressReporter,
        timeline: Timeline,
    ) -> None:
        self.settings = settings
        self.rank = LockedRank(
            settings.replica_id,
            min_replicas=settings.min_replicas,
            max_retries=settings.max_retries,
            init_sync=settings.init_sync,
            digest_every=settings.digest_every,
            patience_s=patience_s(settings),
        )
        self._keeper = keeper
        self.tell_keeper = keeper.send
        self.mailbox = mailbox
        self.connections = connections
        self.healer = healer
        self.comparer = comparer
        self.features = Features()
        """The features that take part in quorums and steps, in the order in which they are called."""
        self.progress = progress
        self.timer = StepTimer()
        self._quorum_timeout_s = settings.quorum_timeout
        self._salvage_wait_s = 0.0
        self.log = log = RankLog(self.rank, timeline, keeper.send, settings.group_rank)
        self.record = log.record
        self.log_event = log.log_event
        self.departure = Departure(
            settings, self.rank, keeper.send, mailbox, connections, self.features, progress, log
        )
        self.driving = threading.RLock()
        """The lock for advancing the `Rank` state machine during a step.

        Both the training thread and the recovery thread (`Salvager`) advance it. Only one may do so at a
        time.
        """
        self.offers: dict[int, ev.Offer] = {}
        """The sets of replicas (quorums) that the keeper has announced most recently, by quorum id.

        Each announcement includes details such as the replicas' addresses.
        """
        self._unmet: dict[str, str] = {}
        """The addresses of the replicas that this rank has not managed to connect to yet, by name.

        If the rendezvous fails, these addresses are probed to find unreachable hosts. A successful rendezvous
        clears them.
        """
        self._doubted: dict[str, str] = {}
        """The addresses that are probed in the same way if the running quorum fails; see `doubt_network`."""
        self.unreached: tuple[str, ...] = ()
        """The replicas that this rank has reported as unreachable, until its next successful rendezvous."""
        self.quorum: Quorum | None = None
        """The quorum that this rank last connected to. These replicas contribute to the current step."""
        self._holder_seen_at = -math.inf
        self._prepared_id = 0
        """The id of the newest planned quorum for which `_meet_ahead` has done its work."""
        self._reported_quorum = 0
        """The id of the last quorum that `report_entered` has reported to the keeper."""
        self.error: Exception | None = None
        """The error of the last quorum that failed."""
        self.waits = Waits()
        self.waits.sources.append(connections.waiting_since)
        self._may_owe = False
        """Whether a feature may have work from the latest rendezvous left, so that `is_owed` must ask."""

    def members(self) -> tuple[str, ...]:
        """Return the ids of the replicas that this rank last connected to, in rank order."""
        return () if self.quorum is None else tuple(map(attrgetter("replica_id"), self.quorum.members))

    def enterable(self) -> Quorum | None:
        """Return the next set of replicas (quorum) if this rank is ready to switch to it, or else None.

        The rank is ready once it has connected to the new members. The switch happens at the next commit
        vote.
        """
        following = self.rank.following
        if following is None or following.entry(self.rank.replica_id) is None:
            return following  # a member that it excludes needs no connections
        is_ready = self._prepared_id >= following.id and self.connections.is_ready(following.id)
        return following if is_ready else None

    # -- calls from other threads ----------------------------------------------------------------------

    def fail(
        self, error: Exception, *, quorum_id: int = 0, own: bool = False, left_out: bool = False
    ) -> bool:
        """Record that a quorum has failed with `error`. Return True if this is the first such report.

        A `quorum_id` of 0 means the current quorum.
        """
        waited = not own and self.waits.was_long
        with self.rank.lock:
            is_first = self.rank.fail(
                first_line(error), quorum_id=quorum_id, own=own, left_out=left_out, waited=waited
            )
            if is_first:
                self.error = error
                self.waits.forget_long()
        if is_first:
            self.record("abort", why=first_line(error))
        elif quorum_id:
            self.connections.abort_ahead(quorum_id, first_line(error))
        return is_first

    def abort_collectives(self) -> None:
        """Abort the running collectives and state transfers after a failure.

        This does nothing unless the current quorum has failed.
        """
        quorum = self.rank.quorum
        why = self.rank.error
        if quorum is None or not why:
            return
        # Other ranks of this group may be in a collective that still works. NCCL does not tell the peers of
        # an abort and needs up to half a second for it, so the peers must not start theirs only afterwards.
        if self.connections.group_votes is not None or not self.connections.data.takes_host_tensors:
            self._keeper.send(ev.Failed(quorum.id, why, self.rank.has_waited))
        self.healer.abort(quorum.id)
        # A rank that has left the quorum meanwhile has aborted it in `agree`, and may be entering the next.
        self.connections.abort(why, is_due=lambda: self.rank.quorum is quorum)
        self.record("aborted")

    def leave(self, why: str, *, asked: bool = True) -> None:
        """Notify the keeper that this group is leaving the job, and stop waiting for other members.

        `asked` means that an operator or a signal told the group to leave before its training had ended.
        """
        is_first = self.departure.announce(why, asked=asked)
        if is_first and self.rank.joins and self.fail(Aborted(f"{self.settings.replica_id} leaves")):
            self.abort_collectives()

    def note_holder(self) -> None:
        """Record that a replica with the current state has answered, so that waiting for it makes sense."""
        self._holder_seen_at = time.monotonic()

    def doubt_network(self, addresses: dict[str, str]) -> None:
        """Test these peers' addresses before the next request for a quorum, because a host answers late."""
        self._doubted = addresses

    def follow(self, offer: ev.Offer) -> None:
        """Handle the announcement of the next set of replicas while the current set is still training.

        If this replica is in the new set, start connecting in the background. An announcement that is not
        accepted stays in the mailbox.
        """
        if not self._take(offer, follows=True):
            return
        self.record("closing")
        if offer.quorum.entry(self.settings.replica_id) is not None:
            self.connections.beside(lambda: self._meet_ahead(offer))
        self.mailbox.drop_offer(offer)

    def _meet_ahead(self, offer: ev.Offer) -> None:
        try:
            self.connections.meet_ahead(offer.quorum, offer.records)
            if len(self.members()) > 1 and not self.rank.must_meet(offer.quorum):
                self.comparer.hash_ahead(offer.quorum.id)
            self._prepared_id = max(self._prepared_id, offer.quorum.id)
            self.mailbox.wake()
        except GroupError as error:
            logger.debug(
                "could not connect in advance to the members of the next quorum (id %d): %s",
                offer.quorum.id,
                first_line(error),
            )
            following = self.rank.following
            if following is offer.quorum and self.rank.must_meet(following) and self.fail(error):
                self.abort_collectives()

    def _take(self, offer: ev.Offer, *, follows: bool) -> bool:
        """Accept an announced set of replicas (quorum) if it is usable. Return True if so.

        With `follows=True`, this rank must still be in a quorum, which the new one will replace. With
        `follows=False`, this rank must not be in a quorum.
        """
        with self.rank.lock:
            if follows == (self.rank.quorum is None) or not self.rank.offer(offer.quorum):
                return False
            self.offers = newest_quorums({**self.offers, offer.quorum.id: offer})
        return True

    # -- the driver --------------------------------------------------------------------------------------

    def advance(self, *, can_resume: Callable[[], bool] | None = None) -> None:
        """Do whatever is needed before a step can begin, such as connecting to new replicas or healing.

        To rescue a step that a failure has interrupted, pass `can_resume`. That callback returns whether the
        step's gradients can be all-reduced again. The method then returns as soon as the step can continue or
        has failed. It waits at most `SAVE_S` seconds for a new set of replicas.

        The method raises the same errors as `Manager.start_step`.
        """
        rank = self.rank
        is_calm = not (rank.error or rank.leaving or self.is_owed)
        if rank.phase is Phase.READY and is_calm and not self.connections.group_votes:
            return  # the usual case: a single rank has nothing to agree on
        until = None if can_resume is None else time.monotonic() + SAVE_S
        while True:
            self.agree()
            if any(
                feature.prepare(may_block=until is None) for feature in self.features.using(Feature.prepare)
            ):
                continue
            if rank.phase is Phase.OUT:
                self.departure.stop_if_given_up(
                    self.error, self.comparer.differing, in_step=until is not None
                )
                if until is not None and not rank.resumes:  # the ranks have just agreed that the step is lost
                    return
                began = time.monotonic()
                with self.timer.spend(Use.QUORUM), self.features.during(Phase.OUT, in_step=until is not None):
                    self._ask(until)
                if until is not None:
                    self._salvage_wait_s += time.monotonic() - began
            elif rank.phase is Phase.MEETING:
                self._meet(can_resume)
            elif rank.phase is Phase.COMPARING and until is None:
                self._compare()
            elif rank.phase is Phase.HEALING and until is None:
                self._heal()
            elif rank.phase is Phase.LEAVING and until is None:
                self.departure.leave_job()
            elif until is not None or not rank.loop.is_ahead:
                break
        if until is None:
            self._may_owe = self.is_owed
            self.progress.return_to_script()

    @contextmanager
    def restricted(self, timeout_s: float | None, *, admits: bool) -> Iterator[None]:
        """Replace `quorum_timeout` in a block that begins a step. Without `admits`, no replica joins."""
        self._quorum_timeout_s = self.settings.quorum_timeout if timeout_s is None else timeout_s
        if not admits:
            self.rank.refuse_joins()
        try:
            yield
        finally:
            self._quorum_timeout_s = self.settings.quorum_timeout
        if not admits:  # A heal may have changed the step.
            self.rank.refuse_joins()

    def take_salvage_wait(self) -> float:
        """Return and reset the seconds spent waiting for a new quorum in the middle of a step."""
        seconds = self._salvage_wait_s
        self._salvage_wait_s = 0.0
        return seconds

    @property
    def is_owed(self) -> bool:
        """Whether a feature must prepare the quorum before the members run any other collective."""
        return self._may_owe and self.features.any_has(SaveStatus.OWED)

    def agree(self, *, can_salvage: bool = False) -> bool:
        """Exchange status with the other ranks of this replica group, so that all of them act alike.

        Return whether the quorum has ended. If one rank has seen it end, it has ended for all. `can_salvage`
        says whether this rank could redo the step's all-reduces with a new set of replicas.
        """
        now = time.monotonic()
        rank = self.rank
        # The status uses the time only to decide whether a leaving replica has waited long enough.
        leaving_clock = now - PREPARE_S if self.departure.peers_prepare else now
        numbers = self.departure.agree_or_end(rank.group_status(leaving_clock, can_salvage=can_salvage))
        with self.rank.lock:
            before = rank.quorum
            rank.apply_group_status(numbers, now)
        if before is not None and rank.quorum is None:
            self.connections.abort(rank.failed)
            self.connections.drop_ahead(rank.failed)
        return bool(unpack(GroupStatus, numbers).is_over)

    # -- the phases --------------------------------------------------------------------------------------

    def _ask(self, until: float | None) -> None:
        """Ask the keeper for a new set of replicas (quorum), and wait for the answer.

        If a failure has interrupted a step, `until` is the monotonic time at which to give up on that step.
        """
        rank = self.rank
        mailbox = self.mailbox
        self.connections.allow_meeting()
        if until is None:  # the salvager reports no progress, because the training thread may hang meanwhile
            self.progress.mark(StepPhase.WAITING)
            rank.give_step_up()
        begun = reported = time.monotonic()
        asked: float | None = None
        unreached: tuple[str, ...] = ()
        version = rank.version
        planned_for_at = begun
        while True:
            offer, offered = mailbox.take_offer()
            if offer is not None and self._take(offer, follows=False):
                others = offer.records.keys() - {self.settings.replica_id}
                self._unmet = {name: offer.records[name].rendezvous for name in others}
                self.record("epoch", members=[entry.replica_id for entry in offer.quorum.members])
                return
            now = time.monotonic()
            if asked is None:
                self.record("want")
            # Ask again if the offer was unusable, if copying ahead has overwritten the state, or if an
            # unreachable host may have become reachable.
            is_outdated = offer is not None or version != rank.version
            if asked is None or is_outdated or (unreached and now - asked >= REPROBE_S):
                asked = now
                version = rank.version
                unreached = self._want(offered)
            limit = self._quorum_timeout_s
            if version == BROKEN:  # a spare may wait for as long as other replicas hold the state
                served_s = max(0.0, self._holder_seen_at - begun)
                limit = min(limit, served_s + self.settings.takeover_after)
            if rank.leaving:
                return
            left = (begun + limit if until is None else until) - now
            if left <= 0:
                if until is None and rank.version == BROKEN:
                    raise HealError(
                        "the state transfer was interrupted, and no replica with a complete state joined "
                        f"within {limit:g} s; restart this replica"
                    )
                if until is None:
                    raise QuorumTimeout(f"no quorum formed within {limit:g} s: {mailbox.waiting}")
                rank.give_step_up()
                return
            if now - reported >= REPORT_WAIT_S:
                reported = now
                logger.warning("still waiting after %.0f s: %s", now - begun, mailbox.waiting)
            mailbox.wait(lambda: mailbox.offer or mailbox.fatal or rank.leaving, min(LOOK_AROUND_S, left))
            if mailbox.waiting != ev.BEYOND_PLAN:
                planned_for_at = time.monotonic()
            # This replica may replace a dead one, whose lease has yet to expire.
            elif mailbox.fatal or now - planned_for_at > self.settings.lease_ttl + LOOK_AROUND_S:
                raise ConfigError(_BEYOND_PLAN.format(rank.planned_replicas))
            mailbox.check()

    def _want(self, offered: int) -> tuple[str, ...]:
        self._unmet = self._unmet or self._doubted
        self._doubted = {}
        self.unreached = unreached = unreachable(self._unmet, REACH_S) if self._unmet else ()
        if unreached:
            named = ", ".join(f"{name} at {host_of(self._unmet[name])}" for name in unreached)
            logger.warning("cannot connect to %s; check the network, and FTKIT_BIND on those hosts", named)
        unsaved = self.features.any_has(SaveStatus.UNSAVED)
        self._keeper.send(self.rank.want(offered=offered, unreached=unreached, unsaved=unsaved))
        return unreached

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Wrap a block that waits for peers, and abort the quorum if that wait fails."""
        quorum = self.rank.quorum
        try:
            with self.waits.regrouping(), self.timer.spend(Use.REGROUP):
                yield
        except (GroupError, HealError) as error:
            # A joining replica has lost nothing: the training members only left their quorum differently than
            # planned.
            level = logging.INFO if self.rank.joins else logging.WARNING
            logger.log(level, "quorum %d failed to start: %s", quorum.id if quorum else 0, first_line(error))
            own, plan = self.healer.is_own_fault(error), self.rank.plan
            if own and plan is not None and not plan.heals:
                self.rank.could_not_serve()
            self.fail(error, own=own)
            self.abort_collectives()

    def _meet(self, can_resume: Callable[[], bool] | None) -> None:
        """Connect to the other replicas of the new quorum.

        A joining replica waits here until the running replicas have finished their current step.
        """
        rank = self.rank
        quorum = self.rank.quorum
        assert quorum is not None, "the rank is in a quorum"
        if can_resume is None:
            self.progress.mark(StepPhase.CONFIGURING)
        with self.waiting():
            self._check_protocol(self.offers[quorum.id])
            form = partial(self.connections.form, quorum, self.offers[quorum.id].records)
            if not quorum.after:  # no member is training, and gradients may already be waiting
                form()
            self.connections.meet(quorum, self.offers[quorum.id].records)
            if rank.resumes and not (can_resume is not None and can_resume()):
                rank.give_step_up()
            timeout = self._quorum_timeout_s if rank.joins else None
            parts = [(feature, feature.greeting()) for feature in self.features]
            more = [number for _, part in parts for number in part]
            greetings = self.connections.votes.highest([*more, *rank.greeting()], timeout_s=timeout)
            self.connections.close_previous()
            rank.met(greetings[len(more) :])
            self.quorum = quorum
            self._unmet = {}
            self.unreached = ()
            self._may_owe = True
            for feature, part in parts:
                feature.met(quorum, self.offers[quorum.id].records, greetings[: len(part)])
                greetings = greetings[len(part) :]
            if quorum.after:
                form()
                self._keeper.send(ev.Entered(quorum.id))
            self.record("configured")
            names = ", ".join(self.members()[:8])
            speaks = self.members()[0] == self.settings.replica_id and not self.settings.group_rank
            text = "quorum %d with %d members: %s (%s)"
            level = logging.INFO if speaks else logging.DEBUG
            logger.log(level, text, quorum.id, len(quorum.members), names, quorum.reason)

    def _check_protocol(self, offer: ev.Offer) -> None:
        """Refuse a member with another version of the protocol.

        `Admission` normally refuses such a member, but it cannot do so just after etcd has lost its data.
        """
        for name, record in offer.records.items():
            if record.protocol != PROTOCOL:
                me = self.settings.replica_id
                why = f"{me} uses protocol version {PROTOCOL}, but {name} does not. {HOW_TO_UPGRADE}"
                if self.rank.trains_since is not None:  # This replica may hold the only copy of the state.
                    raise GroupError(why)
                self.departure.give_up(JobMismatch, why)
                raise JobMismatch(why)

    def rehearse_in(self, expected: Quorum | None) -> None:
        """Present the `expected` quorum to the script without connecting to it. None ends the rehearsal."""
        self.quorum = expected
        self.rank.change_role(RoleEvent.REHEARSAL_ENDED if expected is None else RoleEvent.REHEARSAL_BEGAN)

    def _compare(self) -> None:
        """Find the replicas whose state differs from the majority's.

        These replicas then receive the majority's state. They do not send their own state to any peer.
        """
        rank = self.rank
        own = self.settings.replica_id
        self.progress.mark(StepPhase.HEALING)
        with self.waiting():
            numbers = self.comparer.compare(rank)
            plan = rank.compared(numbers)
            self.log.compared(
                plan, dict(zip(self.members(), numbers[::3], strict=True)), self.comparer.differing
            )
            if own in plan.drifted:
                self.progress.drifted(plan.version)
        if rank.drift.own_again:
            self.departure.give_up(StateDiffers, "its state differed from the others' twice in a row")
            raise StateDiffers(own, self.comparer.differing())

    def _heal(self) -> None:
        """Send the state to the members that are behind, or receive it."""
        rank = self.rank
        quorum = self.rank.quorum
        plan = self.rank.plan
        assert quorum is not None, "there are members"
        assert plan is not None, "the rendezvous has made a plan"
        self.progress.mark(StepPhase.HEALING)
        if plan.heals:
            self.record("healing", sources=list(plan.sources))
        with self.waiting():
            try:
                with self.features.during(Phase.HEALING):
                    healed = self.healer.heal(plan, self.offers[quorum.id].records, rank, self.features)
            except JobMismatch as error:
                self.departure.give_up(JobMismatch, first_line(error))
                raise
            rank.healed()
            if quorum.after:  # Further joiners can connect during the first step.
                self._keeper.send(ev.Entered(quorum.id, healed_to=plan.version))
            if healed is not None:
                self.progress.healed(healed.bytes_done - healed.bytes_kept, rank.held)
                self.log.healed(plan, healed, self.offers[quorum.id].records[self.settings.replica_id])

    def report_entered(self) -> bool:
        """Tell the keeper that all replicas now have the same version of the training state.

        The report is sent only once for each quorum. Return True if this call sent it.
        """
        quorum = self.quorum
        if quorum is None or self._reported_quorum == quorum.id:
            return False
        self._reported_quorum = quorum.id
        self._keeper.send(ev.Entered(quorum.id, self.rank.version))
        return True

    def fence(self) -> str | None:
        """Return the reason why this replica must not commit a step, or None if it may commit.

        A replica must not commit if etcd has been silent for longer than `outage_grace`. The job may have
        replaced the replica in that time (invariant I3).
        """
        silence = self.mailbox.silence_s()
        if silence <= self.settings.outage_grace:
            return None
        return f"no response from etcd for {silence:.0f} s (outage_grace)"
