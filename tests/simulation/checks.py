"""The invariants of the design, checked at each commit, vote, heal and quorum while the simulation runs.

Unlike a member, the checker sees the state of all processes at once.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ftkit.core.delta import delta_between
from ftkit.core.hang import HangAction
from ftkit.core.heal_plan import Plan
from ftkit.core.model import BROKEN, FRESH, Finished, Quorum, Ticket, Version
from tests.simulation.trainer import BETWEEN_STEPS_S, HANG_GRACE_S, PATIENCE_S
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.replica import Job
    from tests.simulation.trainer import Process, Trainer


SAVED_EVERY = 4
"""The number of steps between two checkpoints in shared storage."""


@dataclass
class Lived:
    """The record of one quorum that members have entered."""

    quorum: Quorum
    base: Version | None = None
    """The version from which the quorum's first commit started."""
    commits: dict[int, float] = field(default_factory=dict)
    """The time at which each step was first committed."""


class Checks:
    """The observer that checks the invariants of one job."""

    def __init__(self, job: Job) -> None:
        """Create a checker with an empty history."""
        self.job = job
        self.quorums: dict[tuple[int, int], tuple[object, ...]] = {}
        self.lived: dict[tuple[object, ...], Lived] = {}
        self.states: dict[tuple[int, Version], int] = {(place, FRESH): 1 for place in range(job.num_ranks)}
        self.starts: dict[tuple[object, ...], tuple[Version, int]] = {}
        self.held: dict[tuple[int, object], dict[str, dict[int, int]]] = {}
        """The states that the members of a quorum held at their comparison, by replica id and rank."""
        self.has_drifted = False
        self.given_up: dict[int, set[str]] = {}
        self.num_quorums = 0
        self.formed_at = 0.0
        """The time at which the newest quorum was written."""
        self.num_failed = 0
        self.failures: list[tuple[float, str, str]] = []
        self.last_commit = 0.0
        self.longest_gap = 0.0
        self.first_fault: tuple[int, dict[str, int]] | None = None
        """The number of quorums and the step of each incarnation at the time of the first fault."""
        self.clusters: dict[tuple[object, ...], int] = {}
        """The etcd cluster id under which each quorum was first written. A wiped etcd cannot ensure I3."""
        self.newest = (0, job.etcd.cluster)
        """The highest quorum id, and the etcd cluster id under which it was written."""
        self.final_step: int | None = None
        """The step at which a member that had trained from the start reported the end of the job."""
        self.after_end: set[tuple[object, ...]] = set()
        """The quorums that were formed after a member reported the end of the job."""
        self.hung_at: dict[str, float] = {}
        self.excluded_after: list[float] = []
        """For each hang, the seconds until the group was excluded."""
        self.copied_at: dict[str, float] = {}
        """For each excluded incarnation, the last time at which the job could have done without its state."""
        self.longest_salvage = 0.0
        """The longest time for which a rank has held an interrupted step open, waiting for a quorum."""
        self.asked_at: dict[str, float] = {}
        """The time of each incarnation's first ticket for a quorum that had not formed yet."""
        self.admitted_at: dict[str, float] = {}
        """For each incarnation that joined a running job, the time at which its quorum was planned."""
        self._stored: deque[Quorum] = deque(maxlen=2)
        self.forgiving = False
        """Whether etcd may be wiped, so that an unrelated job may reuse the same quorum ids (I8)."""

    def mark_fault(self) -> None:
        """Record the state of the job if this is the first fault."""
        if self.first_fault is None:
            steps = {t.incarnation: t.version.step for t in self.job.trainers()}
            self.first_fault = (self.num_quorums, steps)
            self.longest_gap, self.last_commit = 0.0, self.job.world.now
            self.failures.clear()

    # -- etcd -------------------------------------------------------------------------------------

    def put(self, key: str, value: object) -> None:
        """Check a write to etcd."""
        if isinstance(value, Finished):
            trainer = self.job.replicas[value.by].trainer
            is_last = 0 < value.version.step == self.job.num_steps  # A job with 0 has no last step.
            if trainer is not None and is_last and trainer.num_commits == value.version.step:
                self.final_step = value.version.step
        if isinstance(value, Ticket) and value.epoch > self.newest[0]:
            self.asked_at.setdefault(value.incarnation, self.job.world.now)
        if key != "epoch" or not isinstance(value, Quorum):
            return
        if self.final_step is not None:
            self.after_end.add((value.id, value.members))
        if not self.num_quorums:
            self._planned_size(value)
        self.num_quorums += 1
        for entry in value.members if value.after else ():
            if entry.version < value.newest():
                self.admitted_at.setdefault(entry.incarnation, self.job.world.now)
        entries = ", ".join(f"{s.replica_id}@{s.version}" for s in value.members)
        self.job.world.say(
            "etcd", "quorum %d: %s (by %s; %s)", value.id, entries, value.proposer, value.reason
        )
        emptied = self._number(value)
        self.given_up[value.id] = {
            t.incarnation
            for t in self.job.trainers()
            if t.leaves or t.fenced() or emptied or self._is_overdue(t)
        }
        self.formed_at = self.job.world.now
        self.clusters.setdefault((value.id, value.members), self.job.etcd.cluster)
        self._agree(value)
        self._check_delta(value)

    def _check_delta(self, quorum: Quorum) -> None:
        """I2: a delta yields its quorum. A keeper that has missed the previous one gets that or nothing."""
        if self._stored:
            older, previous = self._stored[0], self._stored[-1]
            delta = delta_between(previous, quorum)
            if delta.apply(previous) != quorum or delta.apply(older) not in (quorum, None):
                raise Violation("I2", f"the delta of quorum {quorum.id} yields other members")
        self._stored.append(quorum)

    def _is_overdue(self, trainer: Trainer) -> bool:
        """Return whether a group has hung in the newest quorum for longer than I16 protects its state.

        A simulated section always ends within its limit.
        """
        since = max(self.hung_at.get(trainer.incarnation, 0.0), self.formed_at)
        return (
            any(p.is_stuck and not p.hang.allowed_s for p in trainer.ranks)
            and self.job.world.now - since >= BETWEEN_STEPS_S
        )

    def _planned_size(self, first: Quorum) -> None:
        """I12: the first quorum has the expected size, or its members have waited for the others."""
        policy, now = self.job.policy, self.job.world.now
        if len(first.members) < policy.expected_replicas and now < policy.start_timeout:
            raise Violation("I12", f"the first quorum has {len(first.members)} members after {now:.2f} s")

    def _number(self, quorum: Quorum) -> bool:
        """Check I9: quorum ids rise even if etcd is wiped. Return True for the first quorum after a wipe."""
        newest, cluster = self.newest
        if (quorum.id, quorum.members) in self.clusters or self.job.etcd.cluster == cluster:
            self.newest = max(self.newest, (quorum.id, self.job.etcd.cluster))
            return False
        if quorum.id <= newest and not self.forgiving:
            raise Violation("I9", f"quorum {quorum.id} is formed after quorum {newest}, which etcd has lost")
        self.newest = (quorum.id, self.job.etcd.cluster)
        return True

    def _agree(self, quorum: Quorum) -> None:
        """Check I2: each quorum id has exactly one member list."""
        ids = tuple((s.replica_id, s.incarnation) for s in quorum.members)
        known = self.quorums.setdefault((self.job.etcd.cluster if self.forgiving else 0, quorum.id), ids)
        if known != ids and not self.forgiving:
            raise Violation("I2", f"quorum {quorum.id} has members {known} and {ids}")
        if len(set(ids)) != len(ids) or list(ids) != sorted(ids):
            raise Violation("I2", f"quorum {quorum.id} is not a sorted set: {ids}")

    # -- members ----------------------------------------------------------------------------------

    def enter(self, trainer: Process, quorum: Quorum, plan: Plan) -> None:
        """Check a member that has completed the rendezvous of a quorum."""
        self._agree(quorum)
        entry = quorum.entry(trainer.name)
        if entry is None or entry.incarnation != trainer.incarnation:
            raise Violation("I2", f"{trainer.name} entered quorum {quorum.id}, which does not name it")
        self.lived.setdefault((quorum.id, quorum.members), Lived(quorum))
        if trainer.place == 0 and trainer.trainer.is_restored and not plan.heals:
            self._lacks_nothing(trainer, quorum)
        if not plan.heals and trainer.version != plan.version:
            raise Violation(
                "I4", f"{trainer.name} at {trainer.version} counts as up to date with {plan.version}"
            )

    def _lacks_nothing(self, restored: Process, quorum: Quorum) -> None:
        """I4: a checkpoint does not count as up to date next to a member that has committed that version."""
        for other in self.job.trainers():
            has_trained = other.num_commits > 0 and other.version == restored.version
            if has_trained and quorum.names(other.name, other.incarnation):
                raise Violation("I4", f"{restored.name} keeps its checkpoint, and {other.name} has trained")

    def served(self, sources: list[Process], plan: Plan) -> None:
        """Check the sources that have sent their state to a healing member."""
        for source in sources:
            if source.state is None or source.version == BROKEN:
                raise Violation("I5", f"{source.name} serves a half-written state")
            if source.version != plan.version:
                raise Violation("I4", f"{source.name} at {source.version} serves {plan.version}")
        if len({s.state for s in sources}) > 1:
            raise Violation(self._equality(), f"sources of {plan.version} hold different states")
        self._right(sources[0], plan)

    def compares(self, trainer: Process) -> None:
        """Record the state that a member is about to compare with its peers.

        A newcomer that must heal holds only its own initial model, which says nothing about the job's state.
        """
        quorum, plan = trainer.rank.quorum, trainer.rank.plan
        if quorum is None or plan is None or (plan.heals and trainer.rank.trains_since is None):
            return
        if trainer.version == plan.version and trainer.state:
            held = self.held.setdefault((quorum.id, quorum.members), {})
            held.setdefault(trainer.name, {})[trainer.place] = trainer.state

    def _right(self, source: Process, plan: Plan) -> None:
        """Check I10: the state that a source sends is the state that most members held."""
        quorum = source.rank.quorum
        assert quorum is not None, "it serves the members of one"
        held = self.held.get((quorum.id, quorum.members), {})
        counts = Counter(tuple(sorted(states.items())) for states in held.values())
        served = counts[tuple(sorted(held.get(source.name, {}).items()))]
        if served < max(counts.values(), default=0):
            raise Violation("I10", f"{source.name} serves a state that most others do not hold")

    def _equality(self) -> str:
        """Return the invariant that is violated if two states with the same version differ."""
        return "I10" if self.has_drifted else "I1"

    def voted_ok(self, trainer: Process) -> None:
        """Check I5 for a member that has voted to commit."""
        if trainer.state is None or trainer.version == BROKEN:
            raise Violation("I5", f"{trainer.name} votes ok with a half-written state")

    def failed(self, trainer: Process, why: str) -> None:
        """Record that a member has left its quorum because of an error."""
        self.num_failed += 1
        self.failures.append((self.job.world.now, trainer.name, why))

    def gives_up(self, process: Process) -> None:
        """I13: a healthy member that holds the state does not exit because of a peer."""
        if process.trainer.num_commits and process.state is not None:
            raise Violation("I13", f"{process.name} gives up: {process.rank.gave_up}")

    def hangs(self, process: Process) -> None:
        """Record that a training thread has stopped."""
        self.hung_at[process.incarnation] = self.job.world.now

    def judged(self, trainer: Trainer, verdict: HangAction) -> None:
        """I13: a keeper kills only a group that hangs, and excludes no group that is merely slow."""
        stuck = [process.hang for process in trainer.ranks if process.is_stuck]
        is_lasting = any(hang.seconds == math.inf for hang in stuck)
        if verdict is not HangAction.IS_BACK and not is_lasting and self.job.only_hangs:
            raise Violation(
                "I13", f"the keeper of {trainer.name}, which is healthy, decides to {verdict.value}"
            )
        if verdict is HangAction.STAYS_HUNG and not stuck:
            raise Violation("I13", f"{trainer.name} is killed although it does not hang")
        if verdict is HangAction.STAYS_HUNG:
            self._kill_is_harmless(trainer, is_between_steps=any(hang.point == "loader" for hang in stuck))
        if verdict is HangAction.HANGS and is_lasting:
            self.excluded_after.append(self.job.world.now - self.hung_at[trainer.incarnation])

    def is_excluded(self, trainer: Trainer) -> None:
        """Record whether a peer holds the state of a hung group, except perhaps for the last step."""
        own, others = trainer.version, [t.version for t in self.job.trainers() if t is not trainer]
        if any(v >= own or (v >= FRESH and v.step == own.step - 1) for v in others):
            self.copied_at[trainer.incarnation] = self.job.world.now

    def _kill_is_harmless(self, trainer: Trainer, *, is_between_steps: bool) -> None:
        """Check I16: a kill cuts no evaluation short unasked, and destroys no state that exists only once.

        A keeper learns late of a peer's death, so it is enough that a copy has existed recently.
        """
        now = self.job.world.now
        idle_s = now - self.hung_at[trainer.incarnation]
        if (
            is_between_steps
            and not trainer.keeper.machine.is_told_to_leave
            and idle_s < BETWEEN_STEPS_S - PATIENCE_S
        ):
            raise Violation("I16", f"{trainer.name} is killed after {idle_s:.1f} s between two steps")
        if now - self.copied_at.get(trainer.incarnation, -math.inf) > HANG_GRACE_S:
            raise Violation("I16", f"{trainer.name} is killed although only it holds {trainer.version}")

    def _name(self, trainer: Process) -> None:
        """Check I1: each version identifies exactly one state."""
        version, state = trainer.version, trainer.state
        assert state is not None, "a state was committed"
        if self.states.setdefault((trainer.place, version), state) != state and not self.forgiving:
            raise Violation(self._equality(), f"{trainer.name} holds another state under {version}")

    def commit(self, trainer: Process, quorum: Quorum, before: Version, state: int | None) -> None:
        """Check a step that a member has committed in a quorum."""
        now = self.job.world.now
        if state is None:
            raise Violation("I5", f"{trainer.name} committed onto a half-written state")
        if (quorum.id, quorum.members) in self.after_end and not self._repeats_last_step(trainer, quorum):
            raise Violation("I11", f"{trainer.name} commits {trainer.version} after the job has finished")
        planned, size = self.job.default_plan, len(quorum.members)
        if planned and (size > planned or (size < planned and self.job.needs_all(before.step))):
            raise Violation("I25", f"{size} of {planned} planned replicas commit {trainer.version}")
        self.has_drifted = self.has_drifted or trainer.drifted
        if not trainer.drifted:  # A diverged member may differ until the next comparison.
            self._same_start(trainer, quorum, before, state)
            self._name(trainer)
        lived = self.lived[quorum.id, quorum.members]
        step = trainer.version.step
        first = step not in lived.commits
        if first:
            if trainer.version.step != before.step + 1:
                raise Violation("I1", f"{trainer.name} went from {before} to {trainer.version}")
            if lived.base is None:
                lived.base = before
                if not self.forgiving:
                    self._keep_lineage(lived)
            self._no_split_brain(trainer, lived)
            lived.commits[step] = now
            self.longest_gap = max(self.longest_gap, now - self.last_commit)
            self.last_commit = now
        if trainer.place == 0 and not self.has_drifted:
            trainer.replica.checkpoint = (trainer.version, trainer.state or 0)
            if trainer.version.step % SAVED_EVERY == 0:
                self.job.saved = trainer.replica.checkpoint

    def within_limit(self, quorum: Quorum) -> None:
        """Check I17: no more than `max_replicas` members commit a step."""
        if 0 < self.job.policy.max_replicas < len(quorum.members):
            raise Violation("I17", f"a spare contributes to quorum {quorum.id}")

    def _repeats_last_step(self, trainer: Process, quorum: Quorum) -> bool:
        """Return whether a commit repeats the last step for a member that has missed its vote."""
        return trainer.version.step == self.final_step and quorum.newest().step == trainer.version.step - 1

    def _same_start(self, trainer: Process, quorum: Quorum, before: Version, state: int) -> None:
        """Check I1: all members of a quorum begin a step with the same state."""
        key = (quorum.id, quorum.members, before.step, trainer.place)
        if self.starts.setdefault(key, (before, state)) != (before, state):
            raise Violation(
                self._equality(),
                f"{trainer.name} took step {before.step + 1} of quorum {quorum.id} from another state",
            )

    def _no_split_brain(self, trainer: Process, lived: Lived) -> None:
        """Check I3: after a later quorum commits, an earlier one may only finish its in-doubt step."""
        mine = {(s.replica_id, s.incarnation) for s in lived.quorum.members}
        for other in self.lived.values():
            if other.quorum.id <= lived.quorum.id or not other.commits:
                continue
            if self._cluster(other) != self._cluster(lived):
                continue
            begun = min(other.commits.values())
            late = sum(when >= begun for when in lived.commits.values())
            theirs = {(s.replica_id, s.incarnation) for s in other.quorum.members}
            if late > 0 or not mine & theirs:
                raise Violation(
                    "I3",
                    f"{trainer.name} commits {trainer.version} although "
                    f"quorum {other.quorum.id} has been committing since {begun:.3f}",
                )

    def _cluster(self, lived: Lived) -> int:
        return self.clusters.get((lived.quorum.id, lived.quorum.members), 1)

    def _keep_lineage(self, lived: Lived) -> None:
        """Check I1: a quorum continues where the previous quorum stopped, except for an in-doubt step.

        This does not apply if all members with the newer state are dead, or were absent for long enough to be
        replaced.
        """
        assert lived.base is not None, "called at the first commit"
        gone = self.given_up.get(lived.quorum.id, set())
        last = max((k for k in self.quorums if k[1] < lived.quorum.id), default=(0, 0))
        before = self.quorums.get(last, ())
        for trainer in self.job.trainers():
            version = trainer.version
            if trainer.ranks[0].state is None or version <= lived.base or version.epoch >= lived.quorum.id:
                continue
            if (trainer.name, trainer.incarnation) not in before:
                continue  # Rule 4 considers only the members of the previous quorum.
            if version.step - lived.base.step > 1 and trainer.incarnation not in gone:
                disjoint = not set(before) & {(s.replica_id, s.incarnation) for s in lived.quorum.members}
                raise Violation(
                    "I3" if disjoint else "I1",
                    f"quorum {lived.quorum.id} starts from {lived.base}, {trainer.name} lives with {version}",
                )
