"""Simulated trainers: the ranks of replica groups, which train step by step.

Each rank performs the action that the real `Rank` state machine requests, and reports the outcome to it. Only
the work itself is simulated. The model is a hash into which each commit mixes the members and the step, so
two states are equal only if their whole histories are equal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ftkit.core import events as ev
from ftkit.core.drift import digest_of
from ftkit.core.hang import PATIENCE, Activity
from ftkit.core.model import BROKEN, Quorum, Record, Version
from ftkit.core.rank import Phase, Rank
from tests.simulation.group import Group
from tests.simulation.world import Pipe, Violation

if TYPE_CHECKING:
    from tests.simulation.keeper import Keeper
    from tests.simulation.replica import Replica

COLLECTIVE_S, RENDEZVOUS_S, HEAL_S, SUSPECT_S, SALVAGE_S = 2.5, 1.5, 3.0, 0.3, 1.0
PATIENCE_S = PATIENCE * COLLECTIVE_S
HANG_GRACE_S, BETWEEN_STEPS_S = 2 * COLLECTIVE_S, 10 * COLLECTIVE_S
BLOCKED_S = 0.4
HANG_POINTS = ("loader", "compute", "vote", "update")
"""Where a training thread can hang: between steps, before or after the averages, and in the optimizer."""
DIGEST_EVERY = 8
COMPUTE_S = (0.08, 0.2)
"""The minimum and maximum number of seconds that a member takes to compute its gradients."""
HEAL_MOST_S = 0.6
"""The maximum duration of a state transfer, in seconds."""
REPROBE_S = 1.0
"""The number of seconds between a waiting member's probes of the peers that it could not reach."""
HOPELESS_S = 15.0
"""The number of seconds after which a trainer with a half-written state exits if no peer can heal it."""


class Hang(NamedTuple):
    """A stop of the training thread when it next reaches a point."""

    point: str = ""
    seconds: float = 0.0
    holds_gil: bool = False
    allowed_s: float = 0.0
    """The limit of the section around it; 0: there is no section."""


class Trainer:
    """The processes of one replica group, which start and exit together. A restart creates a new object."""

    def __init__(self, replica: Replica, incarnation: str, version: Version, state: int) -> None:
        """Load a fresh model or a checkpoint, and stop at the first step boundary."""
        self.replica, self.world, self.name = replica, replica.world, replica.name
        self.incarnation = incarnation
        self.record = Record(replica_id=self.name, incarnation=incarnation, host=f"host-{self.name}")
        self.alive, self.frozen = True, False
        self.holds_gil = False
        """Whether a hung thread keeps all other threads from running."""
        self.overshoots = 0
        """How many steps the script tries after the last one, because it joined within an inner loop."""
        self.is_restored = version.step > 0
        """Whether the group holds only the content of a checkpoint, and not the live state."""
        self.keeper: Keeper | None = None
        self.ranks = [
            replica.job.process_class(self, i, version, state) for i in range(replica.job.num_ranks)
        ]
        self._contact = -1e9
        self._words: list[tuple[str, Process, Sequence[int], Callable[[list[int]], None]]] = []
        self.backlog: deque[Callable[[], None]] = deque()
        self._unread: deque[Callable[[], None]] = deque()

    @property
    def version(self) -> Version:
        """The lowest version among the group's ranks."""
        return min(process.version for process in self.ranks)

    @property
    def quorum(self) -> Quorum | None:
        """The quorum in which the group trains, or None if it is not training."""
        at_work = (Phase.READY, Phase.COMPUTING, Phase.VOTING, Phase.APPLYING)
        rank = self.ranks[0].rank
        return rank.quorum if rank.phase in at_work else None

    @property
    def leaves(self) -> bool:
        """Whether a rank of the group has announced a graceful exit."""
        return any(process.goodbye is not None for process in self.ranks)

    @property
    def num_commits(self) -> int:
        """The number of steps that the group has committed."""
        return self.ranks[0].num_commits

    def start(self) -> None:
        """Ask for the first quorum."""
        for process in self.ranks:
            process.boundary()

    def runs(self) -> bool:
        """Return whether the processes are alive and not suspended or blocked."""
        return self.alive and not (self.frozen or self.holds_gil or self.replica.machine_frozen)

    def activity(self) -> Activity:
        """Return what the keeper reads in the progress memory."""
        return Activity(
            progress={process.place: process.progress for process in self.ranks},
            waits=not self.holds_gil and any(process.waits for process in self.ranks),
            asks=not self.holds_gil and all(process.asks for process in self.ranks),
            allowed_s=max(process.hang.allowed_s if process.is_stuck else 0.0 for process in self.ranks),
            between_steps=[p.place for p in self.ranks if p.is_stuck and p.hang.point == "loader"],
        )

    def thaw(self) -> None:
        """Process the work and the messages that queued up during a suspension, in either order."""
        found = [list(self.backlog), list(self._unread)]
        self.backlog.clear()
        self._unread.clear()
        if self.world.chance(0.5):
            found.reverse()
        for call in found[0] + found[1]:
            call()

    def contact(self) -> float:
        """Return when etcd was last known to hold this member's keys, as far as the ranks know."""
        if self.runs() and self.keeper is not None and self.keeper.alive:
            self._contact = max(self._contact, self.keeper.contact())
        return self._contact

    def fenced(self) -> bool:
        """Return whether this member has lost contact with etcd for too long to commit (I3)."""
        return self.world.now - self.contact() > self.replica.job.policy.outage_grace

    def connect(self, keeper: Keeper) -> None:
        """Connect all ranks to the first keeper, or to the replacement of a dead keeper."""
        self.keeper = keeper
        for process in self.ranks:
            process.connect(keeper)

    def hear(self, effect: ev.Effect, keeper: Keeper) -> None:
        """Receive a message from the keeper, in order."""
        if not self.alive or keeper is not self.keeper:
            return
        if not self.runs():
            self._unread.append(lambda: self.hear(effect, keeper))
            return
        first, *others = self.ranks
        first.on_message(effect)
        for process in others:  # Each rank has its own connection.
            process.inbox.send(process.on_message, effect)

    def agree(
        self, what: str, process: Process, words: Sequence[int], then: Callable[[list[int]], None]
    ) -> None:
        """Compute the elementwise maximum of all ranks' numbers, and pass it to each rank's callback."""
        if len(self.ranks) == 1:
            then(list(words))
            return
        self._words.append((what, process, words, then))
        if len({said[0] for said in self._words}) > 1:
            raise Violation("I6", f"{self.name}: its ranks wait for each other at different places")
        if len(self._words) == len(self.ranks):
            all_words, self._words = self._words, []
            greatest = [max(column) for column in zip(*(said[2] for said in all_words), strict=True)]
            for _, other, _, go_on in all_words:
                other.soon(self.world.between(0.0001, 0.001), go_on, greatest)

    def die(self, *, sockets_close: bool) -> None:
        """Terminate all processes of the group."""
        self.alive = False
        for process in self.ranks:
            process.cut(sockets_close=sockets_close)


class Process:
    """One simulated rank, which drives the real `Rank` state machine."""

    defers = False

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        """Create a rank that is not in any quorum."""
        job = trainer.replica.job
        self.trainer, self.place = trainer, place
        self.replica, self.world, self.name = trainer.replica, trainer.world, trainer.name
        self.incarnation = trainer.incarnation
        self.rank = Rank(
            self.name,
            min_replicas=job.policy.min_replicas,
            max_retries=job.max_retries,
            digest_every=DIGEST_EVERY,
            patience_s=PATIENCE_S,
        )
        self.rank.version = version
        self.rank.loop.turns.load(None, [job.num_places])
        self.state: int | None = state
        self.drifted = False
        """Whether this rank's state may have diverged since the last comparison."""
        self.group: Group | None = None
        self.next_groups: list[Group] = []
        """The process groups of the planned quorums. A rank may still enter one that has been replaced."""
        self.goodbye: ev.Goodbye | None = None
        self.inbox = Pipe(self.world)
        self.num_commits = self._num_discarded = 0
        self._to_keeper = Pipe(self.world)
        self._said: dict[type, ev.Event] = {}
        """The messages that must be sent again to a new keeper."""
        self._last: Quorum | None = None
        self._doing = ""
        """The name of the collective in which this rank waits."""
        self._asked = False
        self._mail: Quorum | None = None
        """An offer that arrived while this rank was in another quorum, or was about to request one."""
        self._offered = 0
        self._met = True
        """Whether the rendezvous of the last quorum has completed."""
        self._open = False
        """Whether all ranks of the group have the averaged gradients of the running step."""
        self._talks = False
        """Whether this rank waits for the other ranks of its group. Errors are handled after they answer."""
        self._salvage_until = 0.0
        self._met_ahead = 0
        self._reported_quorum = 0
        self._suspects: dict[int, tuple[str, ...]] = {}
        self.num_steps = 0
        """The number of steps that the script has begun, including steps that were not committed."""
        self._is_in_step = False
        """Whether the script is inside a step, which may already have failed."""
        self._question = 0
        """The number of collectives that remain to be run before the next step."""
        self._pending: int | None = None
        self._task = 0
        self.hang = Hang()
        self.is_stuck = False
        """Whether the training thread hangs. The other threads still salvage steps."""
        self.progress = 0
        self._doing_since = 0.0

    @property
    def version(self) -> Version:
        """The version of this rank's state."""
        return self.rank.version

    # -- the process ------------------------------------------------------------------------------

    @property
    def is_computing(self) -> bool:
        """Whether this rank is in a step and has not sent its gradients yet."""
        return self.rank.phase is Phase.COMPUTING and not (self._doing or self._talks or self._open)

    @property
    def asks(self) -> bool:
        """Whether the training thread waits for a quorum."""
        return self._asked and not self.rank.resumes

    @property
    def waits(self) -> bool:
        """Whether this rank waits for other groups."""
        return self.asks or (bool(self._doing) and self.world.now - self._doing_since >= BLOCKED_S)

    def _is_held(self, point: str, call: Callable[..., None], *args: Any) -> bool:
        """Return whether the training thread hangs at this point. If so, `call` is tried again later."""
        if point and point == self.hang.point and not self.is_stuck:
            self.world.say(self.name, "hangs: %s", self.hang)
            self.is_stuck, self.trainer.holds_gil = True, self.hang.holds_gil
            self.replica.job.checks.hangs(self)
            self.world.after(self.hang.seconds, self.release)
        if self.is_stuck:
            self.later(0.1, call, *args)
        return self.is_stuck

    def release(self) -> None:
        """Let the training thread continue."""
        held_gil = self.is_stuck and self.hang.holds_gil
        self.progress += self.is_stuck
        self.is_stuck, self.hang = False, Hang()
        if held_gil:
            self.trainer.holds_gil = False
            if self.trainer.runs():
                self.trainer.thaw()

    def soon(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call after a delay, even if the current task ends before then."""
        self.world.after(delay, self._go_on, None, call, args)

    def later(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call after a delay, unless the current task ends before then."""
        self.world.after(delay, self._go_on, self._task, call, args)

    def _go_on(self, task: int | None, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not self.trainer.alive or task not in (None, self._task):
            return
        if self.trainer.runs():
            call(*args)
        else:
            self.trainer.backlog.append(lambda: self._go_on(task, call, args))

    def _end_task(self) -> None:
        """End the current task, and cancel all calls that were scheduled for it."""
        self._task += 1
        self._doing = ""

    def cut(self, *, sockets_close: bool = True) -> None:
        """Close the connections to the members of all quorums."""
        for group in (self.group, *self.next_groups):
            if group is not None:
                group.leave(self, sockets_close=sockets_close)
        self.group, self.next_groups = None, []

    # -- the keeper ---------------------------------------------------------------------------------

    def connect(self, keeper: Keeper) -> None:
        """Introduce this rank to a keeper, and resend the messages that were sent since the last offer."""
        self._to_keeper = Pipe(self.world)
        self._to_keeper.send(keeper.hear_hello, self.place, self.rank.quorum or self._last)
        for message in self._said.values():
            self._to_keeper.send(keeper.hear_rank, self.place, message)

    def tell(self, message: ev.Event) -> None:
        """Send a message to the keeper, if there is one."""
        self._said[type(message)] = message
        if isinstance(message, ev.Entered):
            self._said.pop(ev.Want, None)
        if self.trainer.keeper is not None:
            self._to_keeper.send(self.trainer.keeper.hear_rank, self.place, message)

    def on_message(self, effect: ev.Effect) -> None:
        """Handle a message from the keeper."""
        if not self.trainer.alive:
            return
        if isinstance(effect, ev.Offer):
            self._on_offer(effect.quorum)
        elif isinstance(effect, ev.AbortWork):
            self.fail(effect.why, quorum_id=effect.quorum_id, left_out=effect.left_out)
        elif isinstance(effect, ev.Suspects):
            self._suspects[effect.quorum_id] = effect.names
            if self._suspicious():
                self.later(SUSPECT_S, self._lose_patience, self._doing, "the collective stands still")
        elif isinstance(effect, ev.Leave):
            self.rank.leave(effect.what, self.world.now)
            self.tell(ev.Leaving())
            if self._asked:
                self.boundary()

    def _suspicious(self) -> bool:
        quorum = self.rank.quorum
        return quorum is not None and bool(self._suspects.get(quorum.id)) and not self.rank.joins

    def _on_offer(self, quorum: Quorum) -> None:
        self._offered = max(self._offered, quorum.id)
        if self.rank.quorum is None:
            self._mail = quorum
            if self._asked:
                self._end_task()
                self._ask()  # Accept the offer, or request another quorum if it is unusable.
            return
        if not self.rank.offer(quorum):
            self._mail = quorum  # This rank is about to leave its quorum and request the next.
            return
        self.world.say(self.name, "hears of quorum %d", quorum.id)
        if quorum.entry(self.name) is None:
            self._met_ahead = quorum.id
            return
        self.next_groups.append(self.replica.job.group(quorum, self.place))
        self.next_groups[-1].arrive("meet", self, [0])

    # -- what is next ---------------------------------------------------------------------------------

    def boundary(self) -> None:
        """Agree with the group's other ranks on the next action at a step boundary."""
        self._end_task()
        self._asked, self._talks = False, True
        self.trainer.agree("boundary", self, self.rank.group_status(self.world.now), self._act)

    def _act(self, words: list[int]) -> None:
        self._end_task()  # Cancel calls that an error has scheduled in the meantime.
        self._talks = False
        rank = self.rank
        rank.apply_group_status(words, self.world.now)
        if rank.quorum is None:
            self.cut()
        else:
            self._last = rank.quorum
        if rank.gave_up:
            self._give_up()
        else:
            self._perform()

    def _give_up(self) -> None:
        self.replica.job.checks.gives_up(self)
        self.replica.crash()

    def _perform(self) -> None:
        rank = self.rank
        if not rank.resumes and rank.phase is not Phase.COMPUTING:  # otherwise the salvager is at work
            if self._is_held("", self._perform):
                return
            self.progress += 1
        if rank.error and rank.phase in (Phase.MEETING, Phase.HEALING):
            self.boundary()  # Not in COMPARING, where the group's other ranks wait for this rank's digest.
            return
        acts = {
            Phase.OUT: self._ask,
            Phase.MEETING: self._meet,
            Phase.COMPARING: self._compare,
            Phase.HEALING: self._heal,
            Phase.READY: self._ready,
            Phase.COMPUTING: self._resume,
            Phase.LEAVING: self._say_goodbye,
        }
        acts[rank.phase]()

    def fail(self, why: str, *, quorum_id: int = 0, left_out: bool = False) -> None:
        """Abort the work in flight because the quorum has ended."""
        joins = self.rank.joins
        news = self.rank.fail(why, quorum_id=quorum_id, left_out=left_out, waited=self._has_waited())
        if news:
            self.world.say(self.name, "gives quorum up: %s", why)
            self.cut()
            if not joins:
                self.replica.job.checks.failed(self, why)
            if len(self.trainer.ranks) > 1 and self.rank.quorum is not None:
                self.tell(ev.Failed(self.rank.quorum.id, why, self.rank.has_waited))
        phase = self.rank.phase
        if self._doing == "ask":
            if self.rank.error:
                self._hear(answer=False)
        elif phase is Phase.COMPUTING and (news or self._doing):
            self._salvage_step()
        elif self.rank.error and self._doing:
            if phase is Phase.VOTING:
                self._counted(None)
            elif phase in (Phase.MEETING, Phase.COMPARING, Phase.HEALING):
                self.boundary()

    def _has_waited(self) -> bool:
        return self._doing in ("grads", "vote", "ask") and self.world.now - self._doing_since >= PATIENCE_S

    def _salvage_step(self) -> None:
        """Agree with the group's other ranks on whether to salvage a step whose quorum has ended."""
        self._end_task()
        if self._open:  # The script has already received the averaged gradients.
            self.later(self.world.between(0.0, 0.1), self._counted, None)
        elif not self._talks:
            self._talk()

    def _talk(self) -> None:
        self._talks = True
        can_salvage = not self.world.chance(0.05)
        self.trainer.agree(
            "boundary", self, self.rank.group_status(self.world.now, can_salvage=can_salvage), self._decide
        )

    def _decide(self, words: list[int]) -> None:
        """Continue the step if all ranks have their averages; otherwise salvage or abandon it together."""
        self._talks = False
        quorum = self.rank.quorum
        self.rank.apply_group_status(words, self.world.now)
        if self.rank.resumes:
            if quorum is not None:
                self._last = quorum
            self.cut()
            self._salvage_until = self.world.now + SALVAGE_S
            self.boundary()
        elif words[0]:
            self.cut()
            # The script finishes its computation.
            self.later(self.world.between(0.0, 0.1), self._counted, None)
        else:
            self._open = True
            if self.rank.error:
                self.later(0.0, self._counted, None)
            else:
                self._vote()

    def _give_step_up(self) -> None:
        if self._asked and self.rank.resumes:
            self.rank.give_step_up()
            self._end_step()
            self.boundary()

    # -- into a quorum --------------------------------------------------------------------------------

    def _ask(self) -> None:
        if self.rank.resumes:
            checks, waited = self.replica.job.checks, self.world.now - (self._salvage_until - SALVAGE_S)
            checks.longest_salvage = max(checks.longest_salvage, waited)
        quorum, self._mail = self._mail, None
        if quorum is not None and self.rank.offer(quorum):
            self._last, self._asked = quorum, False
            self._said = {k: m for k, m in self._said.items() if k is ev.Leaving}
            self.boundary()
            return
        if self.rank.leaving and not self.rank.resumes:  # The request to leave has only just arrived.
            self.boundary()
            return
        self._asked = True
        self._size_quorums()
        want = self.rank.want(offered=self._offered, unreached=self._unreached())
        self.world.say(self.name, "wants a quorum at %s (%s)", want.version, want.failed)
        self.tell(want)
        if self.rank.resumes:
            self.later(max(self._salvage_until - self.world.now, 0.0), self._give_step_up)
        if want.unreached:
            self.world.say(self.name, "does not reach %s", want.unreached)
            self.later(REPROBE_S, self._look_around, want.unreached)
        if want.version == BROKEN:
            self.later(HOPELESS_S, self._despair)

    def _size_quorums(self) -> Rank:
        """Apply the default plan to this rank's state, as the runtime does after each commit and heal."""
        job = self.replica.job
        self.rank.plan_for(job.default_plan, needs_all=job.needs_all(self.rank.version.step))
        return self.rank

    def _unreached(self) -> tuple[str, ...]:
        """Return the members of the last quorum whose hosts do not respond, if its rendezvous failed."""
        if self._met or self._last is None:
            return ()
        job = self.replica.job
        others = [job.replicas[s.replica_id] for s in self._last.members if s.replica_id != self.name]
        return tuple(r.name for r in others if not job.islands_meet(self.name, r.name) or r.machine_frozen)

    def _look_around(self, unreached: tuple[str, ...]) -> None:
        """While waiting for a quorum, check whether the unreachable members respond again."""
        if unreached != self._unreached():
            self._ask()
        else:
            self.later(REPROBE_S, self._look_around, unreached)

    def _despair(self) -> None:
        self.world.say(self.name, "ends: nobody can heal it")
        self.replica.crash()

    def _meet(self) -> None:
        quorum = self.rank.quorum
        assert quorum is not None, "a rendezvous needs a quorum"
        self.group = self.replica.job.group(quorum, self.place)
        prepared, self.next_groups = self.next_groups, []
        for group in prepared:
            if group is not self.group:
                group.leave(self)
        self._met = self.group in prepared and self._met_ahead >= quorum.id
        if self._met:
            self._greet()
        else:
            self._collect("meet", RENDEZVOUS_S)

    def _greet(self) -> None:
        self._met = True
        deadline = None if self.rank.joins else COLLECTIVE_S
        self._collect("greet", deadline, self.rank.greeting())

    def _greeted(self, greetings: list[int]) -> None:
        quorum = self.rank.quorum
        assert quorum is not None, "a greeting needs a quorum"
        plan = self.rank.met(greetings)
        self.replica.job.checks.enter(self, quorum, plan)
        if self.place == 0 and not plan.heals:
            self.trainer.is_restored = False
        if quorum.after:
            self.tell(ev.Entered(quorum.id))
        self._after_meeting()
        self.boundary()

    def _after_meeting(self) -> None:
        """Do what the runtime's features do in `met`."""

    def drift(self) -> None:
        """Flip a bit of the state if this rank is computing."""
        if self.rank.phase is Phase.COMPUTING and self.state is not None:
            self.state, self.drifted = hash((self.state, self.name, "flipped")), True

    def _compare(self) -> None:
        self.replica.job.checks.compares(self)
        digests = [0] * len(self.trainer.ranks)
        if self.state is not None:
            digests[self.place] = digest_of([self.state])
        self.trainer.agree("compare", self, digests, self._say_what_it_holds)

    def _say_what_it_holds(self, digests: list[int]) -> None:
        self._collect("compare", COLLECTIVE_S, self.rank.holding(digest_of(digests)))

    def _compared(self, numbers: list[int]) -> None:
        drifted = self.rank.compared(numbers).drifted
        if drifted:
            self.world.say(self.name, "finds that %s differ", drifted)
        if self.rank.drift.own_again:
            self.world.say(self.name, "ends: healing does not help it")
            self.replica.crash()
        else:
            self.boundary()

    def _heal(self) -> None:
        plan = self.rank.plan
        assert plan is not None, "healing follows a plan"
        if not plan.heals:
            self._collect("healed", HEAL_S + 1.0)
            return
        self._doing = "heal"
        self.rank.begin_heal()
        self.state = None
        self.replica.job.on_heal(self)
        self.later(self.world.between(0.05, HEAL_MOST_S), self._end_heal)

    def _end_heal(self) -> None:
        plan, group = self.rank.plan, self.group
        assert plan is not None, "a heal follows a plan"
        assert group is not None, "a heal has sources"
        job = self.replica.job
        found = [group.members[r] for r in plan.sources if r not in group.left]
        sources = [s for s in found if s.trainer.runs() and job.can_talk(self, s)]
        early = (Phase.MEETING, Phase.COMPARING, Phase.COMPUTING)
        if any(s.rank.phase in early for s in sources):  # A source is not ready to send its state yet.
            self.later(0.05, self._end_heal)
            return
        sources = [s for s in sources if s.rank.phase is Phase.HEALING]
        if self.world.chance(job.luck.heal):
            job.luck.hits += 1
            sources = []
        if not sources:
            self.fail("heal: no source is left")
            return
        job.checks.served(sources, plan)
        self.state, self.drifted = sources[0].state, sources[0].drifted
        if self.place == 0:
            self.trainer.is_restored = False
            if not self.num_commits and plan.version.step > 0:
                self.trainer.overshoots = job.overshoot
        self.rank.end_heal()
        self.world.say(self.name, "healed to %s from %s", plan.version, [s.name for s in sources])
        self._collect("healed", HEAL_S)

    def _report_heal(self) -> None:
        quorum, keeper = self.rank.quorum, self.trainer.keeper
        if quorum is not None and quorum.after:
            self._said[ev.Entered] = ev.Entered(quorum.id, healed_to=self.version)
            if keeper is not None:
                self._to_keeper.send_slowly(keeper.hear_rank, self.place, self._said[ev.Entered])

    # -- a step -----------------------------------------------------------------------------------------

    def _compute(self) -> None:
        if self.rank.loop.is_at_top:
            self.rank.loop.turns.begin_batch(lambda: True)
        self._size_quorums()
        self.rank.begin()
        self.num_steps, self._is_in_step = self.num_steps + 1, True
        self._open = False
        ends = self._reduce if self.rank.phase is Phase.COMPUTING else self._end_lost
        self.later(self.world.between(*COMPUTE_S), ends)

    def _end_lost(self) -> None:
        """Finish the script's work on a step that will not be committed."""
        if self._is_held("", self._end_lost):
            return
        self._end_step()
        self.boundary()

    def _end_step(self) -> None:
        if self._is_in_step:
            self._is_in_step = False
            self.rank.loop.turns.take(self)
            self.rank.loop.end()

    def _resume(self) -> None:
        self.world.say(self.name, "salvages its step")
        self._reduce()

    def _reduce(self) -> None:
        if self._is_held("compute", self._reduce):
            return
        self._pending = None
        self._collect(("grads", self.rank.version.step), COLLECTIVE_S)

    def _vote(self) -> None:
        if self._is_held("vote", self._vote):
            return
        self.progress += 1
        quorum, step = self.rank.quorum, self.rank.version.step
        assert quorum is not None, "a vote needs a quorum"
        following = self.rank.following
        ready = following is not None and self._met_ahead == following.id
        digest = digest_of([self.state or 0]) if self.rank.compares() else 0
        if len({process.num_steps for process in self.trainer.ranks}) > 1:
            raise Violation("I6", f"{self.name}: its ranks vote on different steps of their script")
        place = self.rank.loop.place
        self._end_step()
        ballot = self.rank.ballot(
            ok=not self.trainer.fenced(), ready=following if ready else None, digest=digest
        )
        if ballot[0] == 0:
            self.replica.job.checks.voted_ok(self)
            self._pending = mix(self.state, quorum, step, place)
        self._collect(("vote", step), COLLECTIVE_S, ballot)

    def _counted(self, reduced: list[int] | None) -> None:
        """Handle the result of a vote. `reduced` is None if the vote failed or the step failed before it."""
        self._end_task()
        if self._is_held("", self._counted, reduced):
            return
        self._end_step()
        if reduced is not None and self.trainer.fenced():
            self.rank.fail("no word from etcd for too long")
            self.world.say(self.name, "no word from etcd for too long")
            reduced = None
        self.trainer.agree("vote", self, self._count(reduced), self._conclude)

    def _count(self, reduced: list[int] | None) -> list[int]:
        return self.rank.count(reduced)

    def _conclude(self, outcome: list[int]) -> None:
        quorum = self.rank.quorum
        assert quorum is not None, "there was a vote"
        if not self.rank.conclude(outcome):
            self._num_discarded += self.rank.holds_result
            self.boundary()
            return
        self._update(quorum)

    def _update(self, quorum: Quorum) -> None:
        if self._is_held("update", self._update, quorum):
            return
        job = self.replica.job
        if self.world.chance(job.luck.update):
            job.luck.hits += 1
            self.world.say(self.name, "the optimizer raised")
            self.state = None
            questions = 0 if (self.rank.version.step + 1) % 5 else job.num_questions
            self.rank.broke("the optimizer raised")
            # A script may then skip the evaluation, unless its group has several ranks.
            self._question = questions if len(self.trainer.ranks) > 1 else 0
            self._ask_others()
            return
        self.drifted = self.drifted and not self.rank.compares()
        before, version, self.state = self.state, self.rank.version, self._pending
        self.rank.applied()
        self.num_commits += 1
        job.checks.within_limit(quorum)
        job.checks.commit(self, quorum, version, before)
        if self._reported_quorum != quorum.id:
            self._reported_quorum = quorum.id
            self.tell(ev.Entered(quorum.id, self.rank.version))
        self._question = 0 if self.rank.version.step % 5 else job.num_questions
        self._ask_others()

    # -- questions between two steps --------------------------------------------------------------------

    def _ask_others(self) -> None:
        """Run the collectives between steps, as for `average_metrics`, and then begin the next step."""
        if self._is_held("loader", self._ask_others):
            return
        if self._is_done():
            self._finish()
            return
        if not self._question:
            self.boundary()
            return
        self._collect(("ask", 10 * self.rank.version.step + self._question), 2 * HEAL_S)

    def _is_done(self) -> bool:
        """Return whether the loop of the script has ended."""
        last = self.replica.job.num_steps
        return last > 0 and self.rank.version.step + self._num_discarded >= last + self.trainer.overshoots

    def _finish(self) -> None:
        """End the script as `Engine.leave` does."""
        rank, plan = self.rank, self.rank.plan
        assert plan is not None, "it has trained"
        if plan.replica_rank == 0 and self.replica.job.final_save_fails:
            self.replica.job.final_save_fails = False
            self.replica.job.unsaved_by = rank.quorum.members[0]
            self.replica.crash()
            return
        owed_by = self.replica.job.unsaved_by  # A peer that knows of that death records the end.
        tells = (
            not self._num_discarded
            and rank.role.may_save
            and (plan.replica_rank == 0 or rank.outlasts_writer or (owed_by and self.world.chance(0.5)))
        )
        self._end_task()
        self.cut()
        rank.phase, rank.quorum = Phase.LEAVING, None
        since = rank.trains_since or 0
        self.goodbye = ev.Goodbye(
            version=rank.version,
            finished=bool(tells),
            reached_end=not self._num_discarded,
            trains_since=since,
            owed_by=owed_by,
        )
        self.world.say(self.name, "reaches the end of its script at %s", rank.version)
        self.tell(self.goodbye)

    def _hear(self, *, answer: bool) -> None:
        self._end_task()
        self._talks = True
        self.trainer.agree("asked", self, [int(not answer)], self._heard)

    def _heard(self, words: list[int]) -> None:
        self._talks = False
        if words[0]:
            self.rank.note_question(self._question, defers=self.defers)
            self.boundary()
        else:
            self._question -= 1
            self._ask_others()

    def _ready(self) -> None:
        """Continue in a quorum: repeat an interrupted collective if all members do, or begin a step."""
        if self._is_in_step:
            self.later(self.world.between(0.0, 0.1), self._end_lost)  # The script finishes its computation.
        elif self.rank.loop.is_ahead:
            self.boundary()
        elif self.rank.question:
            self.trainer.agree("again", self, [int(not self.rank.all_ask)], self._ask_again)
        elif self._is_done():
            self._finish()
        elif self._size_quorums().lacks_members and not self.rank.holds_result:
            self.fail("too few members are left")
            self.boundary()
        else:
            self._compute()

    def _ask_again(self, words: list[int]) -> None:
        self.rank.note_question(0)
        if words[0]:
            self._question = 0
        self._ask_others()

    def _say_goodbye(self) -> None:
        self.cut()
        planned = self.rank.planned
        self.goodbye = ev.Goodbye(how=self.rank.leaving, version=self.rank.version, planned=planned)
        self.world.say(self.name, "says goodbye: %s%s", self.rank.leaving, " as planned" if planned else "")
        self.tell(self.goodbye)

    # -- collectives ------------------------------------------------------------------------------------

    def _collect(
        self, kind: str | tuple[str, int], deadline: float | None, ballot: list[int] | None = None
    ) -> None:
        self._end_task()
        self._doing, self._doing_since = kind if isinstance(kind, str) else kind[0], self.world.now
        if self.group is None or self.rank.error:  # The quorum has just been aborted.
            self.later(0.0, self.fail, "the quorum is over")
            return
        self.group.arrive(kind, self, ballot or [0])
        if deadline is not None:
            self.later(deadline, self._lose_patience, self._doing, "timed out")
        if self._suspicious():
            self.later(SUSPECT_S, self._lose_patience, self._doing, "a member is suspect")

    def _lose_patience(self, doing: str, why: str) -> None:
        if self._doing == doing and doing and (why == "timed out" or self._suspicious()):
            self._on_error(f"{doing}: {why}")

    def _on_error(self, why: str) -> None:
        # The group belongs to the last step's quorum, which may have ended.
        if self._doing == "ask" and self.group is not None:
            self.rank.fail(why, quorum_id=self.group.quorum.id, waited=self._has_waited())
            self._hear(answer=False)
        else:
            self.fail(why)

    def on_failure(self, group: Group, kind: str | tuple[str, int], why: str) -> None:
        """Handle a collective that has failed on this rank. The peers may not have noticed the failure."""
        if group in self.next_groups:
            group.leave(self)
            self.next_groups.remove(group)
            if self.rank.following == group.quorum and self.rank.must_meet(group.quorum):
                self.fail(f"{self.name} could not meet quorum {group.quorum.id}")
            return
        if group is self.group and self._doing == (kind if isinstance(kind, str) else kind[0]):
            self._on_error(f"{self._doing}: {why}")

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        """Continue with the action that follows a completed collective."""
        if group in self.next_groups and kind == "meet":
            self._met_ahead = max(self._met_ahead, group.quorum.id)
        if group is not self.group:
            return
        doing = kind if isinstance(kind, str) else kind[0]
        if self._doing != doing:
            return
        self._end_task()
        if doing == "meet":
            self._greet()
        elif doing == "greet":
            self._greeted(result)
        elif doing == "compare":
            self._compared(result)
        elif doing == "healed":
            self.rank.healed()
            self._report_heal()
            self.boundary()
        elif doing == "grads":
            self._talk()
        elif doing == "ask":
            self._hear(answer=True)
        else:
            self._counted(result)


def mix(state: int | None, quorum: Quorum, step: int, place: int) -> int:
    """Return the state after a step, as a hash of the old state, the quorum, the step and the optimizer."""
    return hash((state, quorum.id, tuple(s.replica_id for s in quorum.members), step, place))


START_STATE = 1
"""The state of a model that has just been built."""
