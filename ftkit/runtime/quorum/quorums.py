"""Move a rank from one quorum to the next: request a quorum, connect to its members, heal, or leave.

The state machine `Rank` makes all decisions, and this module carries them out on the calling thread. This
module does not handle gradients or commit votes.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial

from ftkit.config import Settings
from ftkit.config.scrub import scrub
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import BROKEN, Quorum, newest_quorums
from ftkit.core.packing import unpack
from ftkit.core.protocol import PROTOCOL, name_version
from ftkit.core.rank import FINISHED, ITERATION_S, Fault, Phase
from ftkit.core.role import RoleEvent
from ftkit.core.status import GroupStatus
from ftkit.errors import (
    Aborted,
    AlreadyFinished,
    GroupError,
    HealError,
    JobMismatch,
    Left,
    QuorumTimeout,
    ReplicaSick,
    StateDiffers,
    StepFailed,
    StorageError,
)
from ftkit.groups.reach import unreachable
from ftkit.groups.store import host_of
from ftkit.keeper.client import KeeperClient
from ftkit.keeper.hangs import patience_s
from ftkit.keeper.messages import Note
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.timer import StepTimer, Use
from ftkit.runtime.activity.waits import Waits
from ftkit.runtime.exit_code import kind_of_own_exception
from ftkit.runtime.feature import Feature, Features
from ftkit.runtime.quorum.connections import Connections, first_line
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.quorum.locked_rank import LockedRank
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.telemetry import Timeline
from ftkit.telemetry.audible import AboutResult

logger = logging.getLogger(__name__)

LAST_WORD_S = 2.0
"""The timeout in seconds for two short waits that occur when a process exits.

When another rank closes its connections, this rank waits for the keeper to report why. At shutdown,
the replicas wait for each other, so that all of them receive the last commit vote.
"""

SAVE_S = 2.0
"""How many seconds the remaining replicas get to regroup when a replica dies during a step.

After that, they abandon the step. The limit is long enough to regroup after an etcd lease has expired, and
short enough not to delay training much. It does not apply between steps.
"""

PREPARE_S = 10.0
"""How many more seconds a leaving replica keeps training while the others prepare their next process group.

The limit leaves time to exit within the 30 s that schedulers usually allow after SIGTERM.
"""

LOOK_AROUND_S = 1.0
REPORT_WAIT_S = 10.0

REACH_S = 1.0
"""How many seconds a host gets to answer a connection test. This allows for one retransmitted packet."""

REPROBE_S = 5.0
"""The seconds between two connection tests of unreachable hosts, while this rank waits for a quorum."""


class Quorums:
    """Handles changes in the set of replicas that train together, for one rank.

    Such a set is called a quorum. This class asks for a new quorum and connects to its members. It also runs
    the state transfer to outdated replicas, and leaves the job.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        keeper: KeeperClient,
        mailbox: Mailbox,
        connections: Connections,
        healer: Healer,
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
        self.features = Features()
        """The features that take part in quorums and steps, in the order in which they are called."""
        self.progress = ProgressReporter()
        self.timer = StepTimer()
        self._quorum_timeout_s = settings.quorum_timeout
        self._salvage_wait_s = 0.0
        self._handover_ends_at = math.inf
        self._timeline = timeline
        self.digest = healer.digest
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
        self.revision = PROTOCOL.revision
        """The revision of the protocol in this rank's latest quorum; see `core/protocol.py`."""
        self._holder_seen_at = -math.inf
        self._prepared_id = 0
        """The id of the newest planned quorum for which all features have run `before_entering`."""
        self._reported_quorum = 0
        """The id of the last quorum that `report_entered` has reported to the keeper."""
        self.error: Exception | None = None
        """The error of the last quorum that failed."""
        self.waits = Waits()
        self.waits.sources.append(connections.waiting_since)
        self.finished = False
        """Whether training has reached its end."""
        self.was_asked = False
        """Whether an operator or a signal has told this rank to leave."""
        self.on_left: Callable[[], None] = lambda: None
        """Runs when this rank has left on request. It may raise an exception in place of `Left`."""
        self.around_heal: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns the context of each heal, which may leave a part of the state for a later transfer."""
        self._has_discarded = False
        mailbox.on_offer = self._offered
        healer.show_progress = self.progress.transfer

    def members(self) -> tuple[str, ...]:
        """Return the ids of the replicas that this rank last connected to, in rank order."""
        return () if self.quorum is None else tuple(entry.replica_id for entry in self.quorum.members)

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
        quorum, why = self.rank.quorum, self.rank.error
        if quorum is None or not why:
            return
        # Other ranks of this group may be in a collective that still works. NCCL does not tell the peers of
        # an abort and needs up to half a second for it, so the peers must not start theirs only afterwards.
        if self.connections.group_votes is not None or not self.connections.data.takes_host_tensors:
            self._keeper.send(ev.Failed(quorum.id, why, self.rank.has_waited))
        self.healer.abort(quorum.id)
        self.connections.abort(why)
        self.record("aborted")

    def leave(self, why: str, *, asked: bool = True) -> None:
        """Notify the keeper that this group is leaving the job, and stop waiting for other members.

        `asked` means that an operator or a signal told the group to leave before its training had ended.
        """
        self.was_asked = self.was_asked or asked
        with self.rank.lock:
            if self.rank.leaving:
                return
            self.rank.leave(why, time.monotonic())
        self._keeper.send(ev.Leaving(asked))
        self.mailbox.wake()
        if self.rank.joins and self.fail(Aborted(f"{self.settings.replica_id} leaves")):
            self.abort_collectives()

    def note_holder(self) -> None:
        """Record that a replica with the current state has answered, so that waiting for it makes sense."""
        self._holder_seen_at = time.monotonic()

    def doubt_network(self, addresses: dict[str, str]) -> None:
        """Test these peers' addresses before the next request for a quorum, because a host answers late."""
        self._doubted = addresses

    def _offered(self, offer: ev.Offer) -> bool:
        """Handle the announcement of the next set of replicas while the current set is still training.

        If this replica is in the new set, start connecting in the background. Return whether the announcement
        was accepted.
        """
        if not self._take(offer, follows=True):
            return False
        self.record("closing")
        if offer.quorum.entry(self.settings.replica_id) is not None:
            self.connections.beside(lambda: self._meet_ahead(offer))
        return True

    def _meet_ahead(self, offer: ev.Offer) -> None:
        try:
            self.connections.meet_ahead(offer.quorum, offer.records)
            for feature in self.features:
                feature.before_entering(offer.quorum)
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
                self._stop_if_given_up(in_step=until is not None)
                if until is not None and not rank.resumes:  # the ranks have just agreed that the step is lost
                    return
                began = time.monotonic()
                with self.timer.spend(Use.QUORUM), ExitStack() as contexts:
                    for feature in self.features:
                        contexts.enter_context(feature.during_request(in_step=until is not None))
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
                self._leave_job()
            elif until is not None or not rank.loop.is_ahead:
                break
        if until is None:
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
        seconds, self._salvage_wait_s = self._salvage_wait_s, 0.0
        return seconds

    @property
    def is_owed(self) -> bool:
        """Whether a feature must prepare the quorum before the members run any other collective."""
        return any(feature.is_owed() for feature in self.features.using(Feature.is_owed))

    def agree(self, *, can_salvage: bool = False) -> bool:
        """Exchange status with the other ranks of this replica group, so that all of them act alike.

        Return whether the quorum has ended. If one rank has seen it end, it has ended for all. `can_salvage`
        says whether this rank could redo the step's all-reduces with a new set of replicas.
        """
        now, rank = time.monotonic(), self.rank
        # The status uses the time only to decide whether a leaving replica has waited long enough.
        leaving_clock = now - PREPARE_S if self._peers_prepare else now
        try:
            numbers = self.connections.agree(rank.group_status(leaving_clock, can_salvage=can_salvage))
        except GroupError as error:
            self.end_with_group(error)
        with self.rank.lock:
            before = rank.quorum
            rank.apply_group_status(numbers, now)
        if before is not None and rank.quorum is None:
            self.connections.abort(rank.failed)
            self.connections.drop_ahead(rank.failed)
        return bool(unpack(GroupStatus, numbers).is_over)

    @property
    def _peers_prepare(self) -> bool:
        """Whether this replica is leaving while the others may still be creating their next group."""
        following = self.rank.following
        is_excluded = following is not None and following.entry(self.rank.replica_id) is None
        return is_excluded and self.connections.prepares and time.monotonic() < self._handover_ends_at

    def limit_handover(self, left_s: float) -> None:
        """Wait for the peers' next group for at most `left_s` from now, because a deadline follows."""
        self._handover_ends_at = time.monotonic() + left_s

    def end_with_group(self, error: GroupError) -> None:
        """Stop this rank because another rank of its group has exited.

        Raises:
            FtkitError: the other rank has failed. The message has the cause if the keeper reported one.
            Left: the group was asked to leave.
        """
        mailbox = self.mailbox
        mailbox.wait(lambda: mailbox.fatal or mailbox.leave is not None or mailbox.gone, LAST_WORD_S)
        if mailbox.fatal is None and mailbox.leave is not None:
            self.rank.leave(mailbox.leave, time.monotonic())
            self._leave_job()
        mailbox.check()
        raise StepFailed(f"a rank of this group has stopped: {error}") from error

    # -- the phases --------------------------------------------------------------------------------------

    def _ask(self, until: float | None) -> None:
        """Ask the keeper for a new set of replicas (quorum), and wait for the answer.

        If a failure has interrupted a step, `until` is the monotonic time at which to give up on that step.
        """
        rank, mailbox = self.rank, self.mailbox
        self.connections.allow_meeting()
        if until is None:  # the salvager reports no progress, because the training thread may hang meanwhile
            self.progress.mark(StepPhase.WAITING)
            rank.give_step_up()
        begun = reported = counted_from = time.monotonic()
        asked: float | None = None
        unreached: tuple[str, ...] = ()
        version = rank.version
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
                asked, version, unreached = now, rank.version, self._want(offered)
            if self.settings.catch_up and mailbox.waiting.startswith(ev.SPARE):
                counted_from = now  # This setting promises a spare for as long as the job trains.
            limit = self._quorum_timeout_s
            if version == BROKEN:  # a spare may wait for as long as other replicas hold the state
                served_s = max(0.0, self._holder_seen_at - counted_from)
                limit = min(limit, served_s + self.settings.takeover_after)
            if rank.leaving:
                return
            left = (counted_from + limit if until is None else until) - now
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
            mailbox.check()

    def _want(self, offered: int) -> tuple[str, ...]:
        self._unmet, self._doubted = self._unmet or self._doubted, {}
        self.unreached = unreached = unreachable(self._unmet, REACH_S) if self._unmet else ()
        if unreached:
            named = ", ".join(f"{name} at {host_of(self._unmet[name])}" for name in unreached)
            logger.warning("cannot connect to %s; check the network, and FTKIT_BIND on those hosts", named)
        unsaved = any(feature.is_unsaved for feature in self.features)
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
        rank, quorum = self.rank, self.rank.quorum
        assert quorum is not None, "the rank is in a quorum"
        if can_resume is None:
            self.progress.mark(StepPhase.CONFIGURING)
        with self.waiting():
            self._adopt_protocol(self.offers[quorum.id])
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
            self.quorum, self._unmet, self.unreached = quorum, {}, ()
            for feature, part in parts:
                feature.met(quorum, self.offers[quorum.id].records, greetings[: len(part)])
                greetings = greetings[len(part) :]
            if quorum.after:
                form()
                self._keeper.send(ev.Entered(quorum.id))
            self.record("configured")
            names = ", ".join(self.members()[:8])
            speaks = self.members()[0] == self.settings.replica_id and not self.settings.group_rank
            text, level = "quorum %d with %d members: %s (%s)", logging.INFO if speaks else logging.DEBUG
            logger.log(level, text, quorum.id, len(quorum.members), names, quorum.reason)

    def _adopt_protocol(self, offer: ev.Offer) -> None:
        """Use the quorum's revision of the protocol, or refuse a member with another version.

        `Admission` normally refuses such a member, but it cannot do so just after etcd has lost its data.
        """
        for name, record in offer.records.items():
            if record.protocol.version != PROTOCOL.version:
                why = (
                    f"{name} uses {name_version(record.protocol.version)}, but {self.settings.replica_id} "
                    f"uses {name_version(PROTOCOL.version)}. Install the same release on all hosts"
                )
                if self.rank.trains_since is not None:  # This replica may hold the only copy of the state.
                    raise GroupError(why)
                self.give_up(JobMismatch, why)
                raise JobMismatch(why)
        if offer.revision != self.revision and not self.settings.group_rank:
            text = "quorum %d uses revision %d of the protocol, the newest that all its members have"
            logger.info(text, offer.quorum.id, offer.revision)
        self.revision = offer.revision

    def rehearse_in(self, expected: Quorum | None) -> None:
        """Present the `expected` quorum to the script without connecting to it. None ends the rehearsal."""
        self.quorum = expected
        self.rank.change_role(RoleEvent.REHEARSAL_ENDED if expected is None else RoleEvent.REHEARSAL_BEGAN)

    def _compare(self) -> None:
        """Find the replicas whose state differs from the majority's.

        These replicas then receive the majority's state. They do not send their own state to any peer.
        """
        rank, own = self.rank, self.settings.replica_id
        self.progress.mark(StepPhase.HEALING)
        with self.waiting():
            numbers = self.healer.compare(rank)
            plan = rank.compared(numbers)
            if plan.drifted:
                names, others = ", ".join(plan.drifted), ", ".join(plan.sources)
                tensors = self.healer.differing() or "unknown"
                text = "%s diverged from %s at version %s; tensors that differ: %s"
                logger.warning(AboutResult(text), names, others, plan.version, tensors)
                self.record("drifted", members=list(plan.drifted), kept=list(plan.sources))
                if own == plan.sources[0] and self.settings.group_rank == 0:
                    self.log_event("diverged", text % (names, others, plan.version, tensors))
            digests = dict(zip(self.members(), numbers[::3], strict=True))
            if elsewhere := [name for name in plan.healing if digests[name] and name not in plan.drifted]:
                text = (
                    f"the state of {', '.join(elsewhere)} is replaced with that of {plan.sources[0]} at "
                    f"version {plan.version}. Their scripts are at other places in the loop, so the cause is "
                    f"an edit between two epochs or a divergence, in: {self.healer.differing() or 'unknown'}"
                )
                logger.warning("%s", text)
                if own == plan.sources[0] and self.settings.group_rank == 0:
                    self.log_event("diverged", text)
            if own in plan.drifted:
                self.progress.drifted(plan.version)
        if rank.drift.own_again:
            self.give_up(StateDiffers, "its state differed from the others' twice in a row")
            raise StateDiffers(own, self.healer.differing())

    def _heal(self) -> None:
        """Send the state to the members that are behind, or receive it."""
        rank, quorum, plan = self.rank, self.rank.quorum, self.rank.plan
        assert quorum is not None, "there are members"
        assert plan is not None, "the rendezvous has made a plan"
        self.progress.mark(StepPhase.HEALING)
        if plan.heals:
            self.record("healing", sources=list(plan.sources))
        with self.waiting():
            try:
                with self.around_heal():
                    healed = self.healer.heal(plan, self.offers[quorum.id].records, rank, self.features)
            except JobMismatch as error:
                self.give_up(JobMismatch, first_line(error))
                raise
            rank.healed()
            if quorum.after:  # Further joiners can connect during the first step.
                self._keeper.send(ev.Entered(quorum.id, healed_to=plan.version))
            if healed is not None:
                kept, seconds, names = healed.bytes_kept, healed.elapsed_s, ", ".join(plan.sources)
                num = healed.bytes_done - kept
                self.progress.healed(num, rank.held)
                over_group = healed.bytes_over_group
                own = self.offers[quorum.id].records[self.settings.replica_id].transports
                shared = sum(source.bytes_received for source in healed.sources if source.address in own)
                names = "its own group" if shared else names
                ways = {"bytes_kept": kept, "bytes_over_group": over_group, "bytes_from_group": shared}
                self.record("healed", bytes=num, **ways, seconds=seconds)
                rate = num / max(seconds, 1e-9) / 1e9
                text = "healed to version %s: %.1f MB in %.3f s (%.2f GB/s) from %s%s"
                names += " over the process group" if over_group else ""
                present = f"; {kept / 1e6:.1f} MB were already present" if kept else ""
                level = logging.DEBUG if self.settings.group_rank else logging.INFO
                logger.log(level, text, plan.version, num / 1e6, seconds, rate, names, present)

    def warn_of_discarded_step(self) -> None:
        """Warn, once, that this replica's latest steps are discarded.

        That happens if the script keeps stepping after another replica has finished the job.
        """
        if self.rank.holds_result and not self._has_discarded:
            self._has_discarded = True
            logger.warning(
                "another replica has finished the job, so the steps of this replica after step %d are "
                "discarded. This can happen if a replica joins in the middle of an inner loop, and starts "
                "that loop at 0. Count with ftkit's epochs() or steps() instead of range()",
                self.rank.version.step,
            )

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

    # -- the end -----------------------------------------------------------------------------------------

    def _stop_if_given_up(self, *, in_step: bool) -> None:
        """Exit together with the group's other ranks if one of them has given up, but not within a step."""
        rank, own = self.rank, self.settings.replica_id
        try:
            fault = Fault(*self.connections.agree([rank.fault]))
        except GroupError as error:
            self.end_with_group(error)
        if fault is Fault.NONE:
            return
        rank.give_up(fault, f"another rank of the group has given up: {rank.failed}")
        rank.give_step_up()
        if in_step:
            return
        if fault is Fault.FAILS:  # The peers may give up too, so the last committed state must be saved.
            self._keeper.send(ev.Leaving(False))
            for feature in self.features:
                feature.before_exit(ended=False)
        errors = {Fault.SICK: ReplicaSick, Fault.DISAGREES: StateDiffers, Fault.FAILS: StepFailed}
        self.give_up(errors[fault], rank.gave_up)
        if fault is Fault.SICK:
            raise ReplicaSick(f"{rank.gave_up}. Test the devices of {own} before you restart it there")
        if fault is Fault.DISAGREES:
            raise StateDiffers(own, self.healer.differing(), why=rank.gave_up)
        raise StepFailed(f"{own}: {rank.gave_up} (max_retries={self.settings.max_retries})") from self.error

    def _leave_job(self) -> None:
        """Leave the job gracefully, and stop training in this process."""
        why = self.rank.leaving
        if self.rank.loop.place and why != FINISHED and not self.finished:
            logger.warning(
                "%s leaves after update %d of an iteration that may have more. A leaving replica gets at "
                "most %g s to complete its iteration. A job that resumes from this step repeats the "
                "iteration, but skips its rest if it has no savepoint",
                self.settings.replica_id,
                self.rank.loop.place,
                ITERATION_S,
            )
        for feature in self.features if why != FINISHED else ():
            feature.before_exit(ended=self.finished)
        self.say_goodbye(planned=self.rank.planned, finished=self.finished)
        if why == FINISHED:
            logger.warning(
                "nothing is left to do: the others have finished training job %r. To train again, "
                "give all members a new run_id (FTKIT_RUN_ID) or another job name",
                self.settings.job,
            )
            raise AlreadyFinished(0)
        logger.info("left the job at step %d: %s", self.rank.version.step, why)
        self.on_left()
        raise Left(f"left the job gracefully ({why})")

    def give_up(self, error: type[Exception], why: str) -> None:
        """Tell the keeper that this replica is about to raise `error`. All ranks do so, so none is named."""
        kind = kind_of_own_exception(error.__name__, why)
        is_known = kind in (Kind.SICK, Kind.HARDWARE) or error is StorageError
        failure = Failure(kind if is_known else Kind.GAVE_UP, error=error.__name__)
        self.say_goodbye(how=f"gave up: {why}", failure=failure)

    def say_goodbye(
        self,
        *,
        planned: bool = False,
        how: str = "left",
        failure: Failure | None = None,
        finished: bool = False,
        reached_end: bool = False,
    ) -> None:
        """Tell the keeper that this replica exits on purpose. Wait until etcd has recorded that.

        `finished` means that training is complete. A replica that restarts later then has nothing left to do.
        `reached_end` only keeps such a replica from training again from step 0. Neither is recorded unless
        the final state is stored (invariant C5).
        """
        if any(feature.lacks_result for feature in self.features):
            finished = reached_end = False
        self.progress.mark(StepPhase.LEAVING)
        self.record("left")
        self.features.call(Feature.before_goodbye)
        version, since = self.rank.held, self.rank.trains_since or 0
        self._keeper.send(
            ev.Goodbye(
                how=how,
                failure=failure or Failure(Kind.LEFT),
                version=version,
                planned=planned,
                finished=finished,
                reached_end=reached_end,
                trains_since=since,
            )
        )
        self.mailbox.wait(lambda: self.mailbox.gone or self.mailbox.fatal, self.settings.lease_ttl)

    def record(self, kind: str, **detail: object) -> None:
        """Add an event to the timeline, labeled with the current quorum id and step."""
        quorum = self.rank.quorum
        self._timeline.record(kind, 0 if quorum is None else quorum.id, self.rank.version.step, **detail)

    def log_event(self, kind: str, text: str, replica: str = "") -> None:
        """Add an event to the job's log, for `ftkit report`. One rank of one replica should call this.

        The report lists the kind `skipped` as skipped data, and `sick` as a fault of `replica`.
        """
        self._keeper.send(Note(time.time(), kind, scrub(text), self.rank.version.step, replica))

    def fence(self) -> str | None:
        """Return the reason why this replica must not commit a step, or None if it may commit.

        A replica must not commit if etcd has been silent for longer than `outage_grace`. The job may have
        replaced the replica in that time (invariant I3).
        """
        silence = self.mailbox.silence_s()
        if silence <= self.settings.outage_grace:
            return None
        return f"no response from etcd for {silence:.0f} s (outage_grace)"
