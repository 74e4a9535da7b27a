"""What one rank of a replica group does next: from quorum to quorum, and from step to step.

Pure: no clock, no I/O, no threads. A `Rank` stands in one `Phase`, which names what is to be done. Whoever
drives it does that, and tells it how it went: the training thread between two steps, a thread beside it while
a step is saved whose peer has died, and the simulation. All ranks of a group go through the phases together:
they tell each other how they stand before each of them (`group_status`, `apply_group_status`), and after each
vote (`count`, `conclude`).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from ftkit.core.drift import NOTHING, Drift, Held, without_drifted
from ftkit.core.events import Want
from ftkit.core.heal_plan import Plan, plan
from ftkit.core.loop import Loop
from ftkit.core.model import BROKEN, FRESH, Quorum, Version, newest_quorums
from ftkit.core.vote import ballot, tally

LEAVE_S = 1.0
"""How long one who is to leave waits for a quorum without it, so that the others lose nothing."""

ALL_LEAVE = 1 << 60
"""What one who is to leave votes to enter next: when all do, nobody is left to wait for."""

SERVES_AGAIN = 100
"""So many steps after its state could not be sent, a member lets newcomers try again."""

OTHERS = 3
"""A rank that itself fails gives up after `max_retries`; it bears with others this many times longer."""

FINISHED = "finished"
"""The reason to leave when the job has finished."""

_NEW = -1
"""Stands for a `trains_since` of None in the numbers that ranks exchange."""


class Phase(Enum):
    """What is to be done next."""

    OUT = "ask for a quorum, and wait until one is offered"
    MEETING = "connect to the members of the quorum, and tell each other who holds which version"
    COMPARING = "tell each other which bits they hold, so that nobody receives wrong ones"
    HEALING = "send the state to who is behind, or receive it"
    READY = "begin a step"
    COMPUTING = "compute gradients and average them"
    VOTING = "vote on whether the step counts"
    APPLYING = "apply the update"
    LEAVING = "say goodbye"


class Rank:
    """The condition of one rank; see the module's docstring."""

    def __init__(
        self,
        replica_id: str,
        *,
        min_replicas: int = 1,
        max_retries: int = 10,
        init_sync: bool = True,
        digest_every: int = 0,
    ) -> None:
        """Begin outside of any quorum, with a state that has just been built.

        `digest_every`: in every so many steps the members compare their states; 0: never.
        """
        self.replica_id = replica_id
        self._min_replicas = min_replicas
        self._max_retries = max_retries
        self._init_sync = init_sync
        self.phase = Phase.OUT
        self.version = FRESH
        self.trains_since: int | None = None
        """The step since which this rank has made every step itself; None until it has joined a quorum."""
        self._last_step = 0
        """The last step that this rank reached; unlike `version`, it survives a failed update or heal."""
        self.outlasts_writer = False
        """Whether this member has trained longer than the first member, which writes the checkpoints."""
        self.holds_result = False
        """Whether the job has finished, and this rank was present at its last step."""
        self.quorum: Quorum | None = None
        self.following: Quorum | None = None
        """The quorum after this one: formed while this one goes on, entered when a vote finds all ready."""
        self.plan: Plan | None = None
        """This member's part in the quorum whose members were met last."""
        self.error = ""
        """Why the quorum is over; empty while it holds."""
        self.error_is_own = False
        self.left_out = False
        """The others have gone on without this group."""
        self.resumes = False
        """This rank changes the quorum in the middle of a step, whose gradients are to be averaged anew."""
        self.leaving = ""
        """Why this group is to leave; empty while it is not."""
        self.loop = Loop()
        self.joins = False
        """The quorum is that of others, who are still in the one before: it waits until they come."""
        self.planned = False
        """The others have gone on to a quorum without this group."""
        self.rests = False
        """No step has begun in this quorum, nor will one soon: when it ends, nothing has failed."""
        self.question = 0
        """Which one since the last step this member has to ask again, as others were lost; 0: none."""
        self.all_ask = False
        """Whether all members that were met last have to ask the same one."""
        self._serves_from = 0
        """The step before which nobody may join, since this member cannot send its state."""
        self.gave_up = ""
        """Why there is no use in trying again."""
        self.drift = Drift(digest_every)
        self._leaving_since = 0.0
        self._over: dict[int, str] = {}
        """Of the newest quorums that are over, why: the news may come before the quorum is entered."""
        self.failed = ""
        self._left = 0
        """The newest quorum that this rank has been in: it goes on from none before."""
        self._void = 0
        """Offers of quorums up to this one are of no use: another rank of the group has left it."""
        self._next: Quorum | None = None
        """The quorum that this rank has voted to enter."""
        self._all_leave = False
        self._own_failures = self._failures = 0

    # -- at any time, from anywhere ------------------------------------------------------------------

    def fail(self, why: str, *, quorum_id: int = 0, own: bool = False, left_out: bool = False) -> bool:
        """The quorum (`quorum_id`, or 0 for any) does not work any more; say whether that is news.

        `own`: it is this rank that cannot go on.
        """
        self._over = newest_quorums({**self._over, quorum_id: why or "it failed"})
        if self.following is not None and quorum_id == self.following.id:
            self.following = None
        if self.quorum is None or (quorum_id and quorum_id != self.quorum.id):
            return False
        self.left_out = self.left_out or left_out
        if self.error:
            return False
        self.error, self.error_is_own = why or "it failed", own
        return True

    def leave(self, why: str, now: float) -> None:
        """This group is to leave the job, at the next vote if all goes well."""
        if not self.leaving:
            self.leaving, self._leaving_since = why, now

    def offer(self, quorum: Quorum) -> bool:
        """Take a quorum that is offered; say whether it is of use."""
        if self.quorum is None:
            if 0 < quorum.after <= self._left and not self._must_begin_anew(quorum):
                return False  # it was to be entered from one that has failed since
            if quorum.id <= self._void:
                return False  # another rank has left it
            self._enter(quorum)
            self.joins = quorum.after > 0
            return True
        if quorum.after != self.quorum.id or self.error:
            return False
        self.following = quorum
        return True

    def must_meet(self, following: Quorum) -> bool:
        """Say whether this quorum is over, too, if the members of the next one cannot meet.

        It is not when there are newcomers: they ask again.
        """
        inside = set() if self.quorum is None else {seat[:2] for seat in self.quorum.seats}
        return all(seat[:2] in inside for seat in following.seats)

    def _enter(self, quorum: Quorum) -> None:
        self.quorum, self.phase = quorum, Phase.MEETING
        if self._must_begin_anew(quorum):
            self.version, self._left = BROKEN, 0
        self.error, self.error_is_own = self._over.get(quorum.id, ""), False
        self.left_out = self.joins = False

    def _must_begin_anew(self, quorum: Quorum) -> bool:
        """Say whether the keeper has given this member's state up: others have begun anew meanwhile (I9)."""
        seat = quorum.seat(self.replica_id)
        return seat is not None and seat.version == BROKEN < self.version

    # -- between two steps ---------------------------------------------------------------------------

    def group_status(self, now: float, *, can_salvage: bool = False) -> list[int]:
        """Return how this rank stands, as numbers.

        The greatest of each over the ranks of the group goes to `apply_group_status`.

        `can_salvage`: the gradients of the step that is under way can be averaged again, in another quorum.
        """
        number = 0 if self.quorum is None else self.quorum.id
        in_step = self.phase is Phase.COMPUTING and not self.resumes
        # A vote that was broken off, by an exception in a signal handler say, leaves nothing to go on with.
        broken_off = self.phase is Phase.VOTING
        over = bool(self.error) or broken_off or (not in_step and self.leaves_now(now))
        if in_step:
            lost = not can_salvage or self.error_is_own or self.left_out or bool(self.leaving)
        else:
            lost = not self.resumes or (self.quorum is None and bool(self.leaving))
        left = self._left if self.phase is Phase.MEETING else max(self._left, number)
        version = self.version
        words = [over, bool(self.leaving), lost, left, number, -number, -version.epoch, -version.step]
        since = [self.trains_since is None, self.trains_since or 0]
        return [*words, *since, int(self.drift.found), *self.loop.group_status()]

    def apply_group_status(self, words: Sequence[int], now: float) -> None:
        """Act on how the ranks of the group stand: what is over, or lost, for one is so for all."""
        over, leaving, lost, left, newest, oldest, quorum_id, step, is_new, since, differ, *loop = words
        self.drift.found = bool(differ)
        if leaving:
            self.leave("another rank of the group leaves", now)
        if self.phase is Phase.COMPUTING and not self.resumes:
            if over and lost:
                self.fail("another rank of the group cannot go on")
            elif over:
                self.leave_quorum("another rank of the group cannot go on")
                self.resumes = True
            return
        self.version = Version(-quorum_id, -step)  # a group is as far as the last of its ranks
        self.trains_since = None if is_new else since
        self.loop.apply_group_status(loop)
        if newest != -oldest:
            self._void = newest  # one has taken an offer that another has yet to find
        if over or newest != -oldest:
            self.leave_quorum("another rank of the group cannot go on")
            self._left = left  # one may have met the others, and another not: they take the same offers
        elif self.phase is Phase.COMPUTING:  # all have met, and know whether the step can go on
            self.resumes = False
            if lost:
                self._settle()
        self.resumes = self.resumes and not lost
        if self.quorum is None and leaving and not self.resumes:
            self.phase = Phase.LEAVING

    def leaves_now(self, now: float) -> bool:
        """Say whether this group leaves without a quorum that goes on without it."""
        if not self.leaving or self.quorum is None:
            return False
        return len(self.quorum.seats) == 1 or now >= self._leaving_since + LEAVE_S

    def leave_quorum(self, why: str) -> None:
        """Leave the quorum, which is over."""
        if self.quorum is None:
            return
        if self.phase is not Phase.MEETING:
            self._left = self.quorum.id
        self.failed = self.error or self.leaving or why
        if self.quorum.finished_at is not None:
            self._count_discarded_step()
        elif not self.rests:
            self._count_failure()
        self.rests = False
        self.quorum = self.following = None
        self.error, self.phase = "", Phase.OUT

    def _count_discarded_step(self) -> None:
        """Let a script finish an inner loop after the end of the job, but do not let it loop forever."""
        self._failures += 1
        if self._failures > OTHERS * self._max_retries:
            self.leaving = self.leaving or FINISHED

    def _count_failure(self) -> None:
        self._own_failures += int(self.error_is_own)
        self._failures += 1
        if self._own_failures > self._max_retries:
            self.gave_up = f"this member itself failed {self._own_failures} times in a row: {self.failed}"
        elif self._failures > OTHERS * self._max_retries:
            self.gave_up = f"a step failed {self._failures} times in a row: {self.failed}"

    def want(self, *, offered: int, unreached: tuple[str, ...] = ()) -> Want:
        """Return what to ask the keeper for; `offered` is the newest quorum that it has offered."""
        return Want(
            version=self.version,
            failed=self.failed,
            left=self._left,
            shrink_only=self.resumes or self._is_in_the_middle or self._cannot_serve,
            few_will_do=self._is_in_the_middle and not self.resumes,
            unreached=unreached,
            trains_since=self.trains_since,
            offered=offered,
        )

    def greeting(self) -> list[int]:
        """Return what to tell the members; the greatest of each number over all of them goes to `met`."""
        assert self.quorum is not None, "there is somebody to meet"
        numbers = [int(not self.resumes), int(self.drift.found), self.question, -self.question]
        numbers += self.loop.greeting()
        own = (*self.version, _NEW if self.trains_since is None else self.trains_since)
        for seat in self.quorum.seats:
            numbers += own if seat.replica_id == self.replica_id else (*BROKEN, _NEW)
        return numbers

    def met(self, greetings: Sequence[int]) -> Plan:
        """All members have met: go on with the step that is under way, or heal, or begin a step."""
        assert self.quorum is not None, "somebody was met"
        self.joins = False
        lost, differ, last, first, *numbers = greetings
        self.drift.found = bool(differ)
        self.all_ask = last == -first > 0
        self.loop.met(numbers[:2])
        versions = [Version(*pair) for pair in zip(numbers[2::3], numbers[3::3], strict=True)]
        since = numbers[4::3]
        new = {seat.replica_id for seat, step in zip(self.quorum.seats, since, strict=True) if step == _NEW}
        made = plan(self.quorum, self.replica_id, versions=versions, new=new, init_sync=self._init_sync)
        self.plan = made
        if made.version < FRESH:
            self.fail("no member of it has a whole state")
        elif not made.heals:
            self._reach(made.version.step)
        self._compare_with_writer(made, since[0])
        self._check_finished(made)
        self.resumes = self.resumes and not lost and not made.healing
        if self.resumes:
            self.phase = Phase.COMPUTING
        else:
            self._settle()
        return made

    def _reach(self, step: int) -> None:
        """Record that this rank holds the state of `step`. A rank that missed one vote has made that step."""
        if self.trains_since is None or step > self._last_step + 1:
            self.trains_since = step
        self._last_step = step

    def _compare_with_writer(self, made: Plan, writer_since: int) -> None:
        """Decide whether this member must report the end of the job, too: the writer may overshoot it."""
        assert self.quorum is not None, "its members have met"
        if self.quorum.seats[0].replica_id in made.healing:
            writer_since = made.version.step
        since = self.trains_since
        self.outlasts_writer = made.replica_rank > 0 and since is not None and since < writer_since

    def _check_finished(self, made: Plan) -> None:
        """Leave a finished job at once if no member has its result: the script might save an old state."""
        assert self.quorum is not None, "its members have met"
        final = self.quorum.finished_at
        self.holds_result = final is not None and made.version.step >= final - 1
        if final is not None and not self.holds_result:
            self.leaving = self.leaving or FINISHED
            self.fail(f"the job has finished at step {final}")

    def _settle(self) -> None:
        """All have met, and no step is under way: see to it that all hold one state."""
        assert self.plan is not None, "all have met"
        if self.drift.must_compare(self.plan):
            self.phase = Phase.COMPARING
        else:
            self.phase = Phase.HEALING if self.plan.healing else Phase.READY

    @property
    def _is_in_the_middle(self) -> bool:
        """Whether a newcomer would begin elsewhere in the script than this one goes on."""
        return self.loop.place > 0 or self.question > 0

    def could_not_serve(self) -> None:
        """The state cannot be sent: go on without newcomers for a while, not to fail with each."""
        self._serves_from = self.version.step + SERVES_AGAIN

    @property
    def _cannot_serve(self) -> bool:
        return self.version.step < self._serves_from

    @property
    def lacks_members(self) -> bool:
        """Whether the quorum has too few members for a step, and more could join now."""
        too_few = self.quorum is not None and len(self.quorum.seats) < self._min_replicas
        return too_few and not self._is_in_the_middle

    @property
    def is_up_to_date(self) -> bool:
        """Whether this member is at the newest version of its quorum."""
        if self.plan is None or self.version != self.plan.version:
            return False
        return self.trains_since is not None or not self.plan.heals  # a checkpoint is not the live state

    def holding(self, digest: int) -> list[int]:
        """Return what to tell the members of this one's state; the greatest of each goes to `compared`.

        `digest` stands for the state of the whole group, if that is up to date.
        """
        assert self.quorum is not None, "there are members"
        own = self.drift.held(digest) if self.is_up_to_date else NOTHING
        return [n for s in self.quorum.seats for n in (own if s.replica_id == self.replica_id else NOTHING)]

    def compared(self, numbers: Sequence[int]) -> Plan:
        """All have said what they hold: who differs heals, like anyone who is behind."""
        assert self.quorum is not None, "there are members"
        assert self.plan is not None, "all have met"
        held = [Held(*pair) for pair in zip(numbers[::2], numbers[1::2], strict=True)]
        self.plan = made = without_drifted(self.plan, self.quorum, self.replica_id, held)
        self.drift.compared(made, self.replica_id)
        self.phase = Phase.HEALING if made.healing else Phase.READY
        return made

    def begin_heal(self) -> None:
        """From here until all have healed the state is half written (I5)."""
        self.version = BROKEN

    def end_heal(self) -> None:
        """The state has been received whole and verified."""
        assert self.plan is not None, "a heal follows a plan"
        self.version = self.plan.version
        self._reach(self.version.step)
        self.drift.healed(self.plan, self.replica_id)

    def healed(self) -> None:
        """All members hold one state."""
        self.phase, self.drift.found = Phase.READY, False

    # -- a step --------------------------------------------------------------------------------------

    def rest(self) -> None:
        """All members hold one state, and train each for itself before the next step.

        So that state needs a name: who has learnt something must not begin anew with others.
        """
        assert self.quorum is not None, "it has been joined"
        self.rests = True
        self.trains_since = 0  # in local training each member makes its own number of rounds, and may go on
        if self.version == FRESH:
            self.version = Version(self.quorum.id, 0)

    def begin(self) -> None:
        """A step begins; one that will not count leaves the phase as it is."""
        assert self.phase is Phase.READY, self.phase
        self.rests = False
        self.loop.begin()
        self.phase = Phase.READY if self.loop.astray else Phase.COMPUTING

    def give_step_up(self) -> None:
        """The step that is under way is lost."""
        self.resumes = False

    def compares(self, *, finite: bool = True) -> bool:
        """Say whether this step's vote compares the members' states; `finite`: its averages are."""
        return self.plan is not None and self.drift.votes(self.version.step, self.plan, finite=finite)

    def ballot(self, *, ok: bool, ready: Quorum | None, digest: int = 0, taken: int = 0) -> list[int]:
        """Return this rank's ballot; `ready` is the quorum that it could enter now, if any.

        `digest` stands for its state, in a vote that compares them, and `taken` for the step's samples.
        """
        assert self.quorum is not None, "a vote needs a quorum"
        self.phase = Phase.VOTING
        self._next = None if self.loop.place or self._cannot_serve else ready
        whole = ok and not self.error and self.version >= FRESH  # I5
        whole = whole and self.quorum.finished_at is None  # I11
        following = self._next.id if self._next is not None else ALL_LEAVE if self.leaving else self.quorum.id
        step = self.version.step
        return ballot(
            ok=whole, next=following, quorum_id=self.quorum.id, step=step, digest=digest, taken=taken
        )

    def count(self, reduced: Sequence[int] | None) -> list[int]:
        """Read the vote; None: it has failed, and others may or may not have committed.

        Return what it has brought; the greatest of each number over the group's ranks goes to `conclude`.
        """
        assert self.quorum is not None, "there was a vote"
        if reduced is None:
            self.fail("a vote failed")
            return [1, 0, 0, 0]
        verdict = tally(reduced, participants=len(self.quorum.seats), min_replicas=self._min_replicas)
        if not verdict.commit:
            final = self.quorum.finished_at
            self.fail(verdict.why if final is None else f"the job has finished at step {final}")
        return [int(not verdict.commit), verdict.next, -verdict.next, int(verdict.differ)]

    def conclude(self, outcome: Sequence[int]) -> bool:
        """End the vote; say whether the step is committed, on all ranks. The update is then due."""
        no, newest, oldest, differ = outcome
        if no:
            self.drift.found = self.drift.found or bool(differ)
            self.fail("the vote of another rank of the group failed")
            self.phase = Phase.READY
            return False
        self.drift.committed(self.version.step)
        self._all_leave = newest == -oldest == ALL_LEAVE
        if self._next is not None and not newest == -oldest == self._next.id:
            self._next = None  # somebody is not ready
        self.phase = Phase.APPLYING
        return True

    def applied(self) -> None:
        """The update has been applied."""
        assert self.quorum is not None, "a step was voted on"
        self.version = Version(self.quorum.id, self.version.step + 1)
        self._last_step = self.version.step
        self._own_failures = self._failures = 0
        self._go_on()

    def broke(self, why: str) -> None:
        """The update was applied in part: this rank must heal (I5)."""
        self.version = BROKEN
        if self._next is None:
            self.fail(f"the update failed half way: {why}", own=True)
        self._go_on()

    def _go_on(self) -> None:
        """Enter the next quorum, if all have voted to."""
        following, self._next = self._next, None
        self.phase = Phase.READY
        if following is None and not self._all_leave:
            return
        assert self.quorum is not None, "it ends now"
        self._left, self.failed = self.quorum.id, ""
        self.following = None
        if following is None or following.seat(self.replica_id) is None:
            self.quorum, self.phase, self.planned = None, Phase.LEAVING, True
        else:
            self._enter(following)
