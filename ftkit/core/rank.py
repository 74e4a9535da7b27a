"""Decide what one rank of a replica group does next, such as joining a quorum, healing or voting.

The module has no clock, I/O or threads. A `Rank` is in one `Phase`, which names the next action. The caller
performs that action and reports the result. The caller is usually the training thread. After a peer has died,
a background thread may take over to finish the current step. The simulation is a caller too.

All ranks of a group move through the phases together. They exchange their status before each phase
(`group_status`, `apply_group_status`). They also do so after the replicas have voted on whether to commit a
step (`count`, `conclude`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, IntEnum

from ftkit.core.dispute import Dispute
from ftkit.core.drift import NOTHING, Drift, HeldState, without_drifted
from ftkit.core.events import Want
from ftkit.core.heal_plan import Plan, plan
from ftkit.core.iteration import Iteration
from ftkit.core.model import BROKEN, FRESH, Quorum, QuorumMember, Version, newest_quorums
from ftkit.core.packing import pack, unpack
from ftkit.core.role import Role, RoleEvent
from ftkit.core.status import Greeting, GroupStatus
from ftkit.core.vote import OTHER_POSITIONS, RankVerdict, ballot, tally

LEAVE_S = 1.0
"""The seconds for which a leaving member keeps training while a quorum without it is prepared.

The delay lets the other members continue without losing a step.
"""

ITERATION_S = 10.0
"""The seconds for which a leaving member keeps training to complete an iteration with several updates.

After that, its checkpoint holds the start of the iteration. Without a savepoint, a resume skips the rest.
"""

ALL_LEAVE = 1 << 60
"""A special quorum id with which a replica announces that it wants to leave the job.

At the end of each step, the replicas all-reduce the id of the quorum for the next step. If all of them send
this value, they all leave at once.
"""

SERVES_AGAIN = 100
"""The number of steps for which a replica blocks joins after it has failed to send its state to a joiner."""

OTHERS = 3
"""The factor by which the limit on all failures exceeds the limit on a rank's own failures.

A rank gives up after more than `max_retries` failures of its own in a row. It also gives up after more than
`OTHERS * max_retries` failures of any origin in a row. Failures that one peer has clearly caused do not count
(invariant I13).
"""

FINISHED = "finished"
"""The reason for leaving that a rank reports when training is complete."""

_NEW = -1
"""The integer that stands for `trains_since=None` in all-reduces. None means "has not trained yet"."""


class Phase(Enum):
    """The next action of a rank."""

    OUT = "ask for a quorum, and wait until one is offered"
    MEETING = "connect to the members of the quorum, and exchange versions"
    COMPARING = "exchange state hashes, so that no member heals from a diverged source"
    HEALING = "send the state to the members that are behind, or receive it"
    READY = "begin a step"
    COMPUTING = "compute gradients and average them"
    VOTING = "vote on whether the step counts"
    APPLYING = "apply the update"
    LEAVING = "leave the job"


class GiveUpReason(IntEnum):
    """Why a replica gives up. The ranks of a group adopt the highest of their values."""

    NONE = 0
    FAILS = 1
    DISAGREES = 2
    SICK = 3


class Rank:
    """The progress of one training process through the fault tolerance protocol.

    `phase` tells the caller what to do next, such as connecting to peers or computing gradients. The caller
    does that and reports the result by calling a method. See the module's docstring.
    """

    def __init__(
        self,
        replica_id: str,
        *,
        min_replicas: int = 1,
        max_retries: int = 10,
        init_sync: bool = True,
        digest_every: int = 0,
        patience_s: float = math.inf,
    ) -> None:
        """Start without a quorum, and with an untrained model.

        The replicas compare their state hashes every `digest_every` steps; 0 means never. If a quorum fails
        after a step has run for `patience_s` seconds, the failure is blamed on slowness and not on an error.
        """
        self.replica_id = replica_id
        self.min_replicas = self._set_minimum = min_replicas
        """The fewest members with which this rank commits a step."""
        self.planned_replicas = 0
        """The size of the default plan, or 0 if the job has none."""
        self._asks_for_all = False
        self._max_retries = max_retries
        self._init_sync = init_sync
        self._patience_s = patience_s
        self._salvaged_at = math.inf
        self.phase = Phase.OUT
        self.version = FRESH
        self.lacks_moments = False
        """Whether this rank has the state of `version`, except for optimizer tensors that are still arriving.

        It may compute a gradient, but it must not vote for a step, serve its state or store it (I5).
        """
        self.trains_since: int | None = None
        """The step at which this rank began its current unbroken run of steps.

        For example, the value is 500 for a rank that joined the job at step 500. The value is None before the
        rank's first quorum.
        """
        self._last_step = 0
        """The last step that this rank reached.

        A failed update or heal invalidates `version`, but leaves this value unchanged.
        """
        self.outlasts_writer = False
        """Whether this replica has been training for longer than the replica that writes the checkpoints.

        The checkpoints are written by the first member of the quorum. That member may have joined the job
        late.
        """
        self.holds_result = False
        """Whether training is complete and this rank has the final training state."""
        self.repeater = ""
        """The restarted writer that runs the code after its loop again, and is thus the one to save (I24)."""
        self.quorum: Quorum | None = None
        self.following: Quorum | None = None
        """The planned next quorum. The members switch to it after the first step at which all are ready."""
        self.plan: Plan | None = None
        """The outcome of the last rendezvous with the other replicas.

        The plan gives this replica's rank. It also says which replicas must copy the training state, and from
        whom.
        """
        self.role = Role.MEMBER
        """What this replica may do."""
        self.error = ""
        """The reason why the current quorum has ended; empty while the quorum is healthy."""
        self.error_is_own = False
        self.has_waited = False
        """Whether this rank had waited long for its peers when the last quorum failed."""
        self.left_out = False
        """Whether the other members have continued without this group."""
        self.resumes = False
        """Whether this rank is trying to finish a step that a peer's failure has interrupted.

        The rank keeps its gradients, and repeats their all-reduce in a new quorum.
        """
        self.leaving = ""
        """The reason why this group is leaving; empty if it is not."""
        self.loop = Iteration()
        self.joins = False
        """Whether this rank is joining the job, and is waiting for its peers to finish their current step.

        The peers are still training in their previous quorum, and switch to the new quorum between two steps.
        """
        self.planned = False
        """Whether this replica group is leaving the job in an orderly way.

        All replicas agreed on the departure at the end of a step, so no step is lost.
        """
        self.rests = False
        """Whether the replicas are training on their own, between two synchronizations.

        This happens in LocalSGD and DiLoCo. No shared step is running or about to start. Losing the quorum at
        such a time does not count as a failure.
        """
        self.question = 0
        """The sequence number of a failed collective that this rank must repeat, or 0 if there is none.

        Only collectives that run between two training steps are repeated. Such a collective fails if a peer
        dies.
        """
        self._defers = False
        """Whether a replica could not continue from the state that this rank holds during `question`."""
        self.all_ask = False
        """Whether all replicas were interrupted in the same collective, so that they can repeat it together.

        A collective between two steps fails if a peer dies. When the survivors reconnect, they compare which
        collective each of them was in.
        """
        self._serves_from = 0
        """The step until which this replica blocks joins, because it failed to send its state to a joiner."""
        self.gave_up = ""
        """The reason why this rank has stopped retrying."""
        self.fault = GiveUpReason.NONE
        self.dispute = Dispute(max_retries)
        self._since: list[int] = []
        """The step from which each member of the quorum has trained without a break."""
        self.has_joiner = False
        """Whether the members have run different parts of their scripts, because one has joined later."""
        self.drift = Drift(digest_every)
        self._leaving_since = 0.0
        self._over: dict[int, str] = {}
        """The reason why each recent quorum has ended.

        A rank may learn of a quorum's end before the rank has entered that quorum.
        """
        self.failed = ""
        self._left = 0
        """The id of the last quorum that this rank has left.

        The id is used to reject outdated offers. For example, quorum 8 may have been prepared as the
        successor of quorum 7. If the rank has already left quorum 7, it does not accept quorum 8.
        """
        self._void = 0
        """The highest quorum id that this rank must skip.

        The ranks of a replica group learn of a new quorum at slightly different times. A fast rank may enter
        and leave a quorum before a slow rank learns of it. The slow rank must then skip that quorum.
        """
        self._next: Quorum | None = None
        """The quorum that this rank has offered to switch to at the end of the current step."""
        self.all_leave = False
        """Whether all members announced at the end of the last step that they are leaving the job."""
        self._resumed = False
        self._own_failures = self._failures = 0
        self._failed_with: Sequence[QuorumMember] = ()
        """The members of the last failed quorum, kept to detect membership changes."""

    # -- calls from any thread, at any time ------------------------------------------------------------

    def fail(
        self, why: str, *, quorum_id: int = 0, own: bool = False, left_out: bool = False, waited: bool = False
    ) -> bool:
        """Record that a quorum has failed. Return True if this is the first failure of the current quorum.

        A `quorum_id` of 0 means the current quorum. Pass `own=True` if this rank caused the failure. Pass
        `waited=True` if this rank had been waiting a long time for its peers.
        """
        self._over = newest_quorums({**self._over, quorum_id: why or "it failed"})
        if self.following is not None and quorum_id == self.following.id:
            self.following = None
        if self.quorum is None or (quorum_id and quorum_id != self.quorum.id):
            return False
        self.left_out = self.left_out or left_out
        if self.error:
            return False
        self.error = why or "it failed"
        self.error_is_own = own
        self.has_waited = waited
        return True

    def leave(self, why: str, now: float) -> None:
        """Record that this replica group wants to leave the job, preferably at the end of the next step."""
        if not self.leaving:
            self.leaving = why
            self._leaving_since = now

    def renounce_result(self) -> None:
        """Leave at once, because the job has finished and this rank's state is not the final one."""
        self.holds_result = False
        self.leave(FINISHED, -math.inf)

    def give_up(self, fault: GiveUpReason, why: str) -> None:
        """End the quorum, and record that this replica must exit instead of asking for another one."""
        if fault > self.fault:
            self.fault = fault
            self.gave_up = why
            self.fail(why)

    def offer(self, quorum: Quorum) -> bool:
        """Accept a newly formed quorum if it is not outdated, and return whether it was accepted."""
        if self.quorum is None:
            if 0 < quorum.after <= self._left and not self._is_state_obsolete(quorum):
                return False  # it was planned to follow a quorum that has since failed
            if quorum.id <= self._void:
                return False  # another rank has left it
            self._enter(quorum)
            self.joins = quorum.after > 0
            return True
        if quorum.after != self.quorum.id or self.error:
            return False
        self.following = quorum
        return True

    def change_role(self, event: RoleEvent) -> None:
        """Take the role that follows `event`."""
        self.role = self.role.after(event)

    def must_meet(self, following: Quorum) -> bool:
        """Return whether the next quorum, `following`, consists only of current members.

        The result decides what happens if connecting to `following` fails. If the result is True, the current
        quorum ends too. Otherwise training continues, and the new replicas ask to join again.
        """
        inside = set() if self.quorum is None else {entry[:2] for entry in self.quorum.members}
        return all(entry[:2] in inside for entry in following.members)

    def _enter(self, quorum: Quorum) -> None:
        self.quorum = quorum
        self.phase = Phase.MEETING
        if self._is_state_obsolete(quorum):
            self.version = BROKEN
            self._left = 0
        self.error = self._over.get(quorum.id, "")
        self.error_is_own = False
        self.left_out = self.joins = self.has_waited = False

    def _is_state_obsolete(self, quorum: Quorum) -> bool:
        """Return whether the peers have restarted the job, which makes this rank's state obsolete.

        See invariant I9.
        """
        entry = quorum.entry(self.replica_id)
        return entry is not None and entry.version == BROKEN < self.version

    # -- between two steps ---------------------------------------------------------------------------

    def group_status(self, now: float, *, can_salvage: bool = False) -> list[int]:
        """Encode this rank's `GroupStatus` as integers for a MAX all-reduce within the replica group.

        Pass the reduced values to `apply_group_status`. `can_salvage` says whether the gradients of the
        current step can be all-reduced again in another quorum.
        """
        number = 0 if self.quorum is None else self.quorum.id
        in_step = self.phase is Phase.COMPUTING and not self.resumes
        # A vote that was interrupted, for example by an exception in a signal handler, cannot be continued.
        broken_off = self.phase is Phase.VOTING
        over = bool(self.error) or broken_off or (not in_step and self.leaves_now(now))
        if in_step:
            lost = not can_salvage or self.error_is_own or self.left_out or bool(self.leaving)
            lost = lost or self.lacks_moments  # The next quorum must heal this rank first.
        else:
            lost = not self.resumes or (self.quorum is None and bool(self.leaving))
        opinion, clashed_on, num_clashes = self.dispute.group_status()
        is_out_of_step, has_begun = self.loop.group_status()
        status = GroupStatus(
            is_over=over,
            is_leaving=bool(self.leaving),
            is_step_lost=lost,
            left_quorum=self._left if self.phase is Phase.MEETING else max(self._left, number),
            max_quorum=number,
            min_quorum=number,
            min_version_epoch=self.version.epoch,
            min_version_step=self.version.step,
            is_new=self.trains_since is None,
            trains_since=self.trains_since or 0,
            states_differ=self.drift.found,
            has_waited=self.has_waited,
            opinion=opinion,
            clashed_on=clashed_on,
            num_clashes=num_clashes,
            is_out_of_step=is_out_of_step,
            has_begun=has_begun,
        )
        return pack(status)

    def apply_group_status(self, numbers: Sequence[int], now: float) -> None:
        """Update this rank with the combined status of all ranks in its replica group.

        `numbers` is the all-reduced result of `group_status`. The ranks of a group must act together. If a
        step or a quorum has failed for one rank, it therefore fails for all of them.
        """
        status = unpack(GroupStatus, numbers)
        self.dispute.apply_group_status(status)
        self.drift.found = bool(status.states_differ)
        self.has_waited = self.has_waited or bool(status.has_waited)
        if status.is_leaving:
            self.leave("another rank of the replica leaves", now)
        if self.phase is Phase.COMPUTING and not self.resumes:
            if status.is_over and status.is_step_lost:
                self.fail("another rank of the replica cannot continue")
            elif status.is_over:
                if now - self._salvaged_at >= self._patience_s:  # the peers may be waiting for this member
                    self._failures = 0
                self._salvaged_at = now
                self.leave_quorum("another rank of the replica cannot continue")
                self.resumes = True
            return
        # A group has the version of its slowest rank.
        self.version = Version(status.min_version_epoch, status.min_version_step)
        self.trains_since = None if status.is_new else status.trains_since
        self.loop.apply_group_status(status)
        if is_split := status.max_quorum != status.min_quorum:
            self._void = status.max_quorum  # one rank has accepted an offer that another has not received yet
        if status.is_over or is_split:
            self.leave_quorum("another rank of the replica cannot continue")
            self._left = status.left_quorum  # all must accept the same offers, even if only some connected
        elif self.phase is Phase.COMPUTING:  # the rendezvous is over, and all know whether the step continues
            self.resumes = False
            if status.is_step_lost:
                self._choose_phase()
        self.resumes = self.resumes and not status.is_step_lost
        if self.quorum is None and status.is_leaving and not self.resumes:
            self.phase = Phase.LEAVING

    def leaves_now(self, now: float) -> bool:
        """Return whether a replica group that wants to leave should stop waiting and go.

        The group normally keeps training until the other replicas have a quorum without it. It waits for at
        most `LEAVE_S` seconds. The only member of a quorum waits only for the end of its iteration.
        """
        if not self.leaving or self.quorum is None:
            return False
        if not self.loop.is_at_top:
            return now >= self._leaving_since + ITERATION_S
        return len(self.quorum.members) == 1 or now >= self._leaving_since + LEAVE_S

    def leave_quorum(self, why: str) -> None:
        """Leave the current quorum after it has ended, so that this rank can request a new one."""
        if self.quorum is None:
            return
        if self.phase is not Phase.MEETING:
            self._left = self.quorum.id
        self.failed = self.error or self.leaving or why
        if self.lacks_moments:  # The late transfer ends with its quorum (I5).
            self.version = BROKEN
            self.lacks_moments = False
        if self.quorum.finished_at is not None:
            self._count_discarded_step()
        elif not self.rests:
            self._count_failure()
        self.rests = False
        self.quorum = self.following = None
        self.error = ""
        self.phase = Phase.OUT

    def _count_discarded_step(self) -> None:
        """Count a step that the script attempted after training had finished.

        Such steps are discarded. A few are tolerated, so that the script can complete an inner loop. After
        too many, the rank leaves the job, so that the script cannot loop forever.
        """
        self._failures += 1
        if self._failures > OTHERS * self._max_retries:
            self.leaving = self.leaving or FINISHED

    def _count_failure(self) -> None:
        self.loop.interrupt()
        self._own_failures += int(self.error_is_own)
        self._failures = 0 if self._is_fault_of_peer() else self._failures + 1
        if self._own_failures > self._max_retries:
            self.give_up(
                GiveUpReason.FAILS,
                f"this replica caused {self._own_failures} failures in a row: {self.failed}",
            )
        elif self._failures > OTHERS * self._max_retries:
            self.give_up(GiveUpReason.FAILS, f"a step failed {self._failures} times in a row: {self.failed}")

    def _is_fault_of_peer(self) -> bool:
        """Return whether a peer is to blame for the last failure, so that it is not counted as a retry.

        A peer is to blame if it was slow, hung, died, restarted or could not receive the state (invariant
        I13). A peer is blamed only if this rank has the newest state.

        No peer is blamed if a failure repeats among the same healthy replicas, as with a bug in the script.
        """
        assert self.quorum is not None, "a quorum has failed"
        entries = self.quorum.members
        newest = self.quorum.newest()
        before = self._failed_with
        self._failed_with = entries
        if self.error_is_own or self.trains_since is None or self.version < newest:
            return False
        has_changed = self._failures > 0 and [s[:2] for s in before] != [s[:2] for s in entries]
        return self.has_waited or has_changed or len(self.quorum.versions) > 1

    def plan_for(self, replicas: int, *, needs_all: bool, may_resume: bool = False) -> None:
        """Set the size of the default plan, and whether a step needs all of its replicas (I25).

        A rank that `may_resume` accepts a smaller quorum, in which it loads a state that may need fewer.
        """
        self._asks_for_all = needs_all and replicas > 0 and not may_resume
        self.planned_replicas = replicas
        self.min_replicas = max(self._set_minimum, replicas * needs_all)

    def want(self, *, offered: int, unreached: tuple[str, ...] = (), unsaved: bool = False) -> Want:
        """Build the message with which this rank asks for a new quorum.

        The message goes to the keeper, the helper process that talks to etcd for this replica group.
        `offered` is the id of the last quorum that the keeper has offered to this rank. With `unsaved`, a
        quorum of fewer than `min_replicas` members is accepted, so that its members can write a checkpoint.
        """
        return Want(
            version=self.version,
            failed=self.failed,
            waited=self.has_waited,
            salvages=self.resumes,
            left=self._left,
            shrink_only=self.resumes or self._is_in_the_middle or self._cannot_serve,
            few_will_do=(self._is_in_the_middle or unsaved) and not self.resumes,
            planned_replicas=self.planned_replicas,
            needs_all=self._asks_for_all,
            defers=self._defers and self.loop.is_at_top,
            unreached=unreached,
            trains_since=self.trains_since,
            resumed=self._resumed,
            offered=offered,
        )

    def greeting(self) -> list[int]:
        """Return the integers that this rank shares with the other replicas when a new quorum starts.

        They describe how far the rank has trained and where it is in the training loop. The caller combines
        them with a MAX all-reduce, and passes the result to `met`.
        """
        assert self.quorum is not None, "the rank is in a quorum"
        question = self.question
        position = self.loop.position
        numbers = pack(Greeting(not self.resumes, self.drift.found, question, question, position, position))
        own = (*self.version, _NEW if self.trains_since is None else self.trains_since)
        for entry in self.quorum.members:
            numbers += own if entry.replica_id == self.replica_id else (*BROKEN, _NEW)
        return numbers

    def met(self, greetings: Sequence[int]) -> Plan:
        """Decide what to do after connecting to the other replicas of a new quorum.

        `greetings` is the all-reduced result of `greeting`. The rank may continue an interrupted step or
        begin a new one. If a replica is behind, the training state is copied to it first. The returned plan
        says who sends and who receives.
        """
        assert self.quorum is not None, "the rank is in a quorum"
        self.joins = self._resumed = False
        heard = unpack(Greeting, greetings)
        members = greetings[len(Greeting._fields) :]
        self.drift.found = bool(heard.states_differ)
        self.all_ask = heard.max_question == heard.min_question > 0
        self.loop.met(heard)
        epochs = members[::3]
        steps = members[1::3]
        since = members[2::3]
        versions = [Version(epochs[0], steps[0])] * len(since)
        if epochs[:-1] != epochs[1:] or steps[:-1] != steps[1:]:  # usually all are equal
            versions = list(map(Version, epochs, steps))
        new = {self.quorum.members[at].replica_id for at, step in enumerate(since) if step == _NEW}
        made = plan(self.quorum, self.replica_id, versions=versions, new=new, init_sync=self._init_sync)
        self.plan = made
        if made.version < FRESH:
            self.fail("no member of the quorum has a complete state")
        elif not made.heals:
            self._reach(made.version.step)
        self._since = [made.version.step if step == _NEW else step for step in since]
        self.has_joiner = len(set(since)) > 1 or (bool(made.healing) and made.version.step > 0)
        self._compare_with_writer(made, since[0])
        self._check_finished(made)
        self.resumes = self.resumes and not heard.is_step_lost and not made.healing
        if self.resumes:
            self.phase = Phase.COMPUTING
        else:
            self._choose_phase()
        return made

    def plead(self) -> list[int]:
        """Return the integers that accompany `greeting`. After `met`, `settle_dispute` reads them."""
        assert self.quorum is not None, "the rank is in a quorum"
        return [self.has_joiner, *self.dispute.greeting(self.quorum, self.replica_id, self._failures)]

    def settle_dispute(self, reduced: Sequence[int]) -> str:
        """Dismiss the members that keep the others from committing (I18). Return the reason, or ""."""
        assert self.plan is not None, "the rendezvous has succeeded"
        self.has_joiner |= bool(reduced[0])
        leavers, differ = self.dispute.met(
            reduced[1:], self._since, self.plan.version.step, self.plan.sources
        )
        if not leavers:
            return ""
        what = (
            "it keeps disagreeing with its peers" if differ else "it joined last, and the steps keep failing"
        )
        why = (
            f"{', '.join(leavers)} must leave at step {self.plan.version.step}, because {what}: {self.failed}"
        )
        self.dismiss(leavers, GiveUpReason.DISAGREES if differ else GiveUpReason.FAILS, why)
        return why

    def dismiss(self, leavers: Sequence[str], fault: GiveUpReason, why: str) -> None:
        """End the quorum, so that the next one forms without `leavers`."""
        if self.replica_id in leavers:
            self.give_up(fault, why)
        self.fail(why)
        self._failures = 0

    def _reach(self, step: int) -> None:
        """Record that this rank now holds the state of `step`.

        If the rank has skipped steps, `trains_since` restarts at `step`. Advancing by a single step does not
        count as skipping: the rank computed that step, and only failed to learn that it was committed.
        """
        if self.trains_since is None or step > self._last_step + 1:
            self.trains_since = step
        self._last_step = step

    def _compare_with_writer(self, made: Plan, writer_since: int) -> None:
        """Record whether this replica has trained for longer than the replica that writes the checkpoints.

        The replica that writes the checkpoints normally reports the end of the job. If that replica joined
        late, it may train past the end. A replica that has trained for longer must therefore report the end
        too.
        """
        assert self.quorum is not None, "the rendezvous has succeeded"
        if self.quorum.members[0].replica_id in made.healing:
            writer_since = made.version.step
        since = self.trains_since
        self.outlasts_writer = made.replica_rank > 0 and since is not None and since < writer_since

    def _check_finished(self, made: Plan) -> None:
        """Leave at once if training has finished and no replica in this quorum has the final state.

        If the script continued, it might save an outdated model as its result.
        """
        assert self.quorum is not None, "the rendezvous has succeeded"
        final = self.quorum.finished_at
        self.repeater = self.quorum.repeater or self.repeater
        missed = 0 if self.repeats_end else 1  # A member of the last quorum may have missed its last vote.
        self.holds_result = final is not None and made.version.step >= final - missed
        if final is not None and not (self.holds_result or self.repeats_end):
            self.leaving = self.leaving or FINISHED
            self.fail(f"the job has finished at step {final}")

    @property
    def repeats_end(self) -> bool:
        """Whether this replica is a restarted writer that has yet to run the code after its loop."""
        return self.repeater == self.replica_id

    def repeat_end(self) -> None:
        """Take the writer's duty without a quorum, because the peers have begun their next training."""
        self.repeater = self.replica_id

    @property
    def needs_result(self) -> bool:
        """Whether this rank repeats the end, and has just learned that no member has the final state."""
        has_met = self.quorum is not None and self.phase is not Phase.MEETING
        is_over = self.quorum is not None and self.quorum.finished_at is not None
        return self.repeats_end and has_met and is_over and not self.holds_result

    def _choose_phase(self) -> None:
        """Choose what this rank does next after connecting to a new quorum.

        If the replicas have to compare state hashes, that comes first. Otherwise the training state is copied
        to any replica that is behind. If no replica is behind, a step can begin.
        """
        assert self.plan is not None, "the rendezvous has succeeded"
        if self.drift.must_compare(self.plan):
            self.phase = Phase.COMPARING
        else:
            self.phase = Phase.HEALING if self.plan.healing else Phase.READY

    @property
    def _is_in_the_middle(self) -> bool:
        """Whether this rank is in the middle of a loop iteration, where new replicas cannot join."""
        return not self.loop.is_at_top or self.question > 0

    @property
    def keeps_peers_waiting(self) -> bool:
        """Whether this quorum must end before the next step, so that its deferred replicas can heal (I21)."""
        return self.quorum is not None and bool(self.quorum.deferred)

    def could_not_serve(self) -> None:
        """Block joins for `SERVES_AGAIN` steps, because sending the state to a joiner has failed.

        Otherwise each new attempt to join would interrupt training again.
        """
        self._serves_from = self.version.step + SERVES_AGAIN

    def refuse_joins(self) -> None:
        """Block joins until the next step has been committed, because the script has asked for that."""
        self._serves_from = max(self._serves_from, self.version.step + 1 + (self.phase is Phase.APPLYING))

    @property
    def _cannot_serve(self) -> bool:
        return self.version.step < self._serves_from

    @property
    def _has_too_few(self) -> bool:
        return self.quorum is not None and len(self.quorum.members) < self.min_replicas

    @property
    def lacks_members(self) -> bool:
        """Whether this rank should wait for more replicas, because the quorum is below `min_replicas`.

        The value is False in the middle of a loop iteration, because no replica can join there.
        """
        return self._has_too_few and not self._is_in_the_middle

    @property
    def is_up_to_date(self) -> bool:
        """Whether this member holds the newest state of its quorum."""
        if self.plan is None or self.version != self.plan.version:
            return False
        return self.trains_since is not None or not self.plan.heals  # a checkpoint is not the live state

    def holding(self, digest: int, *, finite: bool = True, place: int = 0) -> list[int]:
        """Encode this replica's state hash as integers, so that the replicas can compare their states.

        `digest` is the hash of the whole replica group's state. A replica that is behind sends zeros instead.
        `place` identifies the part of the script's loop. The caller combines the integers with a MAX
        all-reduce, and passes the result to `compared`.
        """
        assert self.quorum is not None, "there are members"
        place = place << 24 | self.question % (1 << 24)
        own = self.drift.held(digest, finite=finite, place=place) if self.is_up_to_date else NOTHING
        return [n for s in self.quorum.members for n in (own if s.replica_id == self.replica_id else NOTHING)]

    def compared(self, numbers: Sequence[int]) -> Plan:
        """Find the replicas whose training state is wrong, and return an updated plan.

        `numbers` is the all-reduced result of `holding`. A replica with a wrong hash gets a correct copy of
        the state from its peers, just like a replica that is behind.
        """
        assert self.quorum is not None, "there are members"
        assert self.plan is not None, "the rendezvous has succeeded"
        held = list(map(HeldState, numbers[::3], numbers[1::3], numbers[2::3]))
        self.plan = made = without_drifted(self.plan, self.quorum, self.replica_id, held)
        self.drift.compared(made, self.replica_id)
        self.phase = Phase.HEALING if made.healing else Phase.READY
        return made

    def begin_heal(self) -> None:
        """Record that this rank starts to overwrite its training state with a copy from its peers.

        The transfer may fail halfway. The state therefore counts as unusable until `end_heal` is called (I5).
        """
        self.version = BROKEN

    def end_heal(self, *, lacks_moments: bool = False) -> None:
        """Record that the state has been received and verified, perhaps except for the late moments."""
        assert self.plan is not None, "a heal follows a plan"
        self.lacks_moments = lacks_moments
        self.version = self.plan.version
        self._reach(self.version.step)
        self.drift.healed(self.plan, self.replica_id)

    def end_stream(self, quorum_id: int) -> None:
        """Record that the moments from the heal in this quorum have been received and verified."""
        if self.quorum is not None and self.quorum.id == quorum_id:
            self.lacks_moments = False

    def adopt(self, version: Version) -> None:
        """Record a state that was loaded outside any quorum: an early copy, or the script's checkpoint."""
        self.version = version

    def resume(self, version: Version) -> None:
        """Record that this rank has loaded a checkpoint. The caller must then end the current quorum."""
        self.version = version
        self.trains_since = None
        self._resumed = True

    def give_way(self) -> None:
        """Rank a state that the script has loaded below any checkpoint of the same step (C6).

        The state stays usable in case the peers die. The caller must then end the current quorum.
        """
        if self.version > FRESH:
            self.resume(Version(0, self.version.step))

    def healed(self) -> None:
        """Record that all members hold the same state."""
        self.phase = Phase.READY
        self.drift.found = False

    @property
    def held(self) -> Version:
        """The version that this rank may claim to hold. A rehearsal may have changed its state."""
        return self.version if self.role.may_serve and not self.lacks_moments else BROKEN

    # -- a step --------------------------------------------------------------------------------------

    def rest(self) -> None:
        """Record that the replicas now train independently until their next synchronization.

        This happens with LocalSGD and DiLoCo. A state that is still marked as untrained gets a new version
        here. Otherwise ftkit could later mistake it for initial weights, and overwrite it with a peer's.
        """
        assert self.quorum is not None, "the rank has joined a quorum"
        self.rests = True
        self.trains_since = 0  # in local training each member makes its own number of rounds, and may go on
        if self.version == FRESH:
            self.version = Version(self.quorum.id, 0)

    def begin(self) -> None:
        """Begin a training step.

        If the peers are at a different optimizer step of the training loop, no step begins, and the phase
        stays `READY`.
        """
        assert self.phase is Phase.READY, self.phase
        self.rests = False
        self.loop.begin(can_commit=not self._has_too_few)
        self.phase = Phase.READY if self.loop.is_out_of_step else Phase.COMPUTING

    def give_step_up(self) -> None:
        """Record that the current step is discarded, and will not be finished in a new quorum."""
        self.resumes = False

    def note_question(self, number: int, *, defers: bool = False) -> None:
        """Record which collective between two steps this rank must repeat; 0 means none."""
        self.question = number
        self._defers = defers

    def stop_comparing(self) -> None:
        """Turn off the comparison of states, which differ between the rounds of local training."""
        self.drift.every = 0

    def compares(self, *, finite: bool = True) -> bool:
        """Return whether the replicas compare their state hashes at the end of this step.

        See `Drift.votes`.
        """
        return (plan := self.plan) is not None and self.drift.votes(self.version.step, plan, finite=finite)

    def ballot(self, *, ok: bool, ready: Quorum | None, digest: int = 0, taken: int = 0) -> list[int]:
        """Encode this rank's vote on whether to commit the step, as integers for a MAX all-reduce.

        `ready` is the next quorum, if this rank is ready to enter it. `digest` is the hash of the rank's
        state, if the replicas compare their states in this step. `taken` identifies the samples of the step.
        """
        assert self.quorum is not None, "a vote needs a quorum"
        self.phase = Phase.VOTING
        self._next = ready if self.loop.is_at_top and not self._cannot_serve else None
        whole = ok and not self.error and self.version >= FRESH and not self.lacks_moments  # I5
        whole = whole and self.quorum.finished_at is None  # I11
        whole = whole and not self._has_too_few  # I25: the peers may need fewer.
        leaves = self.leaving and self.loop.is_at_top
        following = self._next.id if self._next is not None else ALL_LEAVE if leaves else self.quorum.id
        step = self.version.step
        return ballot(
            ok=whole, next=following, quorum_id=self.quorum.id, step=step, digest=digest, taken=taken
        )

    def count(self, reduced: Sequence[int] | None) -> list[int]:
        """Evaluate the replicas' vote on whether to commit the step, and return the result as integers.

        `reduced` holds the all-reduced votes. It is None if that all-reduce failed on this rank, although it
        may have succeeded on other replicas.

        The ranks of the group must agree on the result. Combine their return values with a MAX all-reduce,
        and pass the outcome to `conclude`.
        """
        assert self.quorum is not None, "there was a vote"
        if reduced is None:
            self.fail("a vote failed")
            return pack(RankVerdict(has_failed=True))
        verdict = tally(reduced, participants=len(self.quorum.members), min_replicas=self.min_replicas)
        if not verdict.commit:
            final = self.quorum.finished_at
            self.fail(verdict.why if final is None else f"the job has finished at step {final}")
        # A joiner's position may differ because its whole state does, and only a heal would repair that.
        may_differ = verdict.why == OTHER_POSITIONS and self.has_joiner and self.drift.every > 0
        return pack(RankVerdict(not verdict.commit, verdict.next, verdict.next, verdict.differ or may_differ))

    def conclude(self, numbers: Sequence[int], *, is_approved: bool = True) -> bool:
        """Return whether the step is committed, so that the caller must apply the optimizer update.

        `numbers` is the result of `count`, all-reduced over the ranks of the replica group. All ranks of all
        replicas must pass the same `is_approved`.
        """
        outcome = unpack(RankVerdict, numbers)
        if outcome.has_failed or not is_approved:
            self.drift.found = self.drift.found or bool(outcome.states_differ)
            self.fail("the vote of another rank of the replica failed")
            self.phase = Phase.READY
            return False
        self.drift.committed(self.version.step)
        self.all_leave = outcome.max_next == outcome.min_next == ALL_LEAVE
        if self._next is not None and not outcome.max_next == outcome.min_next == self._next.id:
            self._next = None  # a member is not ready
        self.phase = Phase.APPLYING
        return True

    def applied(self) -> None:
        """Record that the optimizer update of a committed step has been applied."""
        assert self.quorum is not None, "a step was voted on"
        self.version = Version(self.quorum.id, self.version.step + 1)
        self._last_step = self.version.step
        self.repeater = ""
        if self.loop.commit():  # Otherwise this step may be undone.
            self._own_failures = self._failures = 0
        self._go_on()

    def broke(self, why: str) -> None:
        """Record that the optimizer update has failed halfway.

        Only a part of the training state may have been updated. The rank must now copy the state from a peer
        (I5).
        """
        self.version = BROKEN
        if self._next is None:
            self.fail(f"the update failed halfway: {why}", own=True)
        self._go_on()

    def _go_on(self) -> None:
        """After a step, switch to the next quorum if all replicas have agreed to do so.

        If this replica is not part of the next quorum, it leaves the job.
        """
        following = self._next
        self._next = None
        self.phase = Phase.READY
        if following is None and not self.all_leave:
            return
        assert self.quorum is not None, "the rank is in a quorum"
        self._left = self.quorum.id
        self.failed = ""
        self.following = None
        if following is None or following.entry(self.replica_id) is None:
            self.quorum = None
            self.phase = Phase.LEAVING
            self.planned = True
        else:
            self._enter(following)
