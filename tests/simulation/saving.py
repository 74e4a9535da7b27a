"""Simulated ranks of a job with `checkpoint_dir`, and the checks of the invariants C1 to C5.

The ranks use the real decisions of `ftkit.core.checkpoints`, and follow `ftkit.runtime.checkpoints`.
Storage is a list of versions. Each replica group has one rank.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ftkit.core import checkpoints
from ftkit.core import events as ev
from ftkit.core.model import BROKEN, FRESH, Departed, Finished, Quorum, QuorumMember, Version
from ftkit.core.rank import Phase
from ftkit.core.vote import ballot
from tests.simulation.trainer import COLLECTIVE_S, HEAL_S, Process, Trainer
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.group import Group
    from tests.simulation.replica import Job

EVERY, INTERVAL_S, WRITE_S, POLL_S = 16, 1.0, (0.02, 0.6), 0.05
VOTE = len(ballot(ok=True, next=0, quorum_id=0, step=0))
PATIENCE_S = 3.0
NOTICED_S = 2.5
"""The longest time for which a member may be unaware of its exclusion: a lease, and the lag of a watch."""


class Directory:
    """The checkpoint directory of a job, and the observer of everything that is done with it."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.token = 0
        self.fails_at_end = False
        """Whether the store is down for longer than the final checkpoint waits."""
        self.stored: dict[Version, int] = {}
        self.shares: dict[object, set[str]] = {}
        self.committed: set[object] = set()
        self.highest = FRESH
        """The highest version that any replica has committed."""
        self._begins: dict[object, bool] = {}
        self._formed: dict[object, tuple[float, Quorum, Version]] = {}
        """When each quorum was written to etcd, and the newest checkpoint at that time."""
        self._check_put, job.etcd.on_put = job.etcd.on_put, self._put

    @property
    def newest(self) -> Version:
        return max(self.stored, default=FRESH)

    def _put(self, key: str, value: object) -> None:
        if key == "epoch" and isinstance(value, Quorum):
            self._formed.setdefault((value.id, value.members), (self.job.world.now, value, self.newest))
        end = value.reached_end if isinstance(value, Departed) else value
        if isinstance(end, Finished) and self.newest < end.version:
            raise Violation(
                "C5", f"{end.by} records the end at {end.version}, but only {self.newest} is stored"
            )
        self._check_put(key, value)

    def begins(self, process: Process, quorum: Quorum, is_due: bool) -> None:
        """Check C1: all members of a quorum begin a checkpoint at the same step."""
        if self._begins.setdefault((quorum.id, quorum.members, process.version), is_due) != is_due:
            raise Violation("C1", f"{process.name} disagrees about a checkpoint of {process.version}")

    def commits(self, process: Process, quorum: Quorum) -> None:
        """Check C2: a replica that the others have left behind commits no checkpoint."""
        since = self._formed[quorum.id, quorum.members][0]
        at, newest, _ = max(self._formed.values(), key=lambda formed: formed[0])
        is_later = at > since and newest.id > quorum.id and newest.after != quorum.id
        is_out = is_later and not newest.names(process.name, process.incarnation)
        if is_out and self.job.world.now > at + NOTICED_S:
            raise Violation(
                "C2", f"{process.name} commits a checkpoint although quorum {newest.id} excludes it"
            )

    def trains(self, process: Process, quorum: Quorum, before: Version) -> None:
        """Check C3: no quorum trains from a state that is older than a checkpoint from before its time."""
        stored = self._formed[quorum.id, quorum.members][2]
        if before.epoch != quorum.id and stored > before and stored.step > before.step + 1:
            raise Violation("C3", f"{process.name} trains from {before}, although {stored} is stored")
        self.highest = max(self.highest, process.version)

    def check_waiting(self) -> None:
        """Check C4: the replicas of a job that has too few of them have saved their state."""
        trainers = self.job.trainers()
        held = max((trainer.version for trainer in trainers), default=FRESH)
        if len(trainers) < self.job.policy.min_replicas and held.step > 0 and held > self.newest:
            raise Violation("C4", f"the job waits with {held}, but only {self.newest} is stored")


class SavingProcess(Process):
    """A simulated rank that writes checkpoints and resumes from them."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, version, state)
        self.directory: Directory = self.replica.job.directory
        self.schedule = checkpoints.SaveSchedule(EVERY, INTERVAL_S, self.world.now)
        self._token = 0
        self._looks = self._saves = False
        self._tried = BROKEN
        self._above = FRESH
        """The highest version of the job at the time when this rank resumed."""
        self._voted_at = self._voting_since = -1e9
        self._last_quorum: Quorum | None = None
        self._attempt: object = None
        self._stopped: set[object] = set()
        want = self.rank.want
        self.rank.want = lambda **given: want(unsaved=self.is_unsaved(), **given)  # type: ignore[method-assign]

    def is_unsaved(self) -> bool:
        return self._token > 0 and (self.version == BROKEN or self.version != self._tried)

    # -- a new quorum ---------------------------------------------------------------------------------

    def _collect(
        self, kind: str | tuple[str, int], deadline: float | None, ballot: list[int] | None = None
    ) -> None:
        now = self.world.now
        if kind == "greet":
            ballot = [*(ballot or ()), self._token, self.is_unsaved(), *self.schedule.greeting(now)]
        elif kind[0] == "vote":
            self._voting_since, busy = now, self._attempt is not None
            ballot = [
                *(ballot or ()),
                *self.schedule.ballot(self.version.step + 1, now, busy=busy, failed=False),
            ]
        super()._collect(kind, deadline, ballot)

    def _greeted(self, greetings: list[int]) -> None:
        *greetings, self._token, unsaved, due, age, interval = greetings
        quorum = self.rank.quorum
        assert quorum is not None
        self.schedule.met([due, age, interval], self.world.now)
        if not quorum.after:
            self._stopped.add(self._attempt)
        self._looks = True
        self._saves = bool(unsaved) and len(quorum.members) < self.replica.job.policy.min_replicas
        super()._greeted(greetings)

    def _perform(self) -> None:
        rank, quorum, plan = self.rank, self.rank.quorum, self.rank.plan
        if rank.phase in (Phase.COMPUTING, Phase.OUT, Phase.LEAVING):
            self._looks = self._saves = False
        elif quorum is not None and plan is not None and rank.phase is not Phase.MEETING:
            looks, self._looks = self._looks, False
            is_new = checkpoints.has_no_state(plan.version, self._token)
            if looks and (is_new or checkpoints.may_be_outdated(quorum, plan.version)):
                resumes = is_new or checkpoints.is_newer(self.directory.newest, plan.version)
                self._collect("look", COLLECTIVE_S, [resumes, self.directory.token + 1])
                return
            if self._saves and rank.phase is Phase.READY:
                self._saves, self._tried = False, self.version
                self._begin(quorum, then=self._wait_for_members)
                return
        super()._perform()

    def _wait_for_members(self) -> None:
        self.rank.fail("too few members are left")
        self.boundary()

    def fail(self, why: str, *, quorum_id: int = 0, left_out: bool = False) -> None:
        doing = self._doing
        super().fail(why, quorum_id=quorum_id, left_out=left_out)
        if self.rank.error and doing == self._doing and doing in ("look", "loaded"):
            self.boundary()

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        if kind not in ("look", "loaded"):
            super().on_result(group, kind, result)
        elif group is self.group and self._doing == kind:
            self._end_task()
            if kind == "look" and result[0]:
                self._token = result[1]
                self.directory.token = max(self.directory.token, self._token)
                self.soon(self.world.between(*WRITE_S), self._load)
                return
            if kind == "loaded" and result[0]:
                self.rank.fail("resumed")
            self.boundary()

    def _load(self) -> None:
        assert self.rank.plan is not None
        newest = self.directory.newest
        if self.directory.stored:
            if newest.step >= self.rank.plan.version.step:
                self.rank.version, self.state = newest, self.directory.stored[newest]
                self._tried = newest
                self.num_commits = 0  # The checkpoint has replaced everything that this rank had trained.
            self.world.say(self.name, "resumes at %s", self.version)
            self.rank.resume(self.version)
            self._above = self.directory.highest
        self._collect("loaded", HEAL_S, [bool(self.directory.stored)])

    # -- a step ---------------------------------------------------------------------------------------

    def _compute(self) -> None:
        quorum = self.rank.quorum
        assert quorum is not None
        self.directory.begins(self, quorum, self.schedule.due)
        if self.schedule.due:
            self._begin(quorum)
        super()._compute()

    def _counted(self, reduced: list[int] | None) -> None:
        if reduced is not None and len(reduced) > VOTE:
            reduced, self._words = reduced[:VOTE], reduced[VOTE:]
        super()._counted(reduced)

    def _update(self, quorum: Quorum) -> None:
        self.schedule.count(self._words, self._voting_since)
        self._voted_at, before = self._voting_since, self.version
        super()._update(quorum)
        if self.version.step > before.step:
            self.directory.trains(self, quorum, before)
            if self.version.epoch <= self._above.epoch:
                raise Violation("I9", f"{self.name} commits {self.version} after resuming from {self._above}")

    # -- the end --------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._last_quorum = self.rank.quorum
        super()._finish()

    def tell(self, message: ev.Event) -> None:
        quorum, self._last_quorum = self._last_quorum, None
        if quorum is None or not isinstance(message, ev.Goodbye):
            super().tell(message)
        elif self.directory.fails_at_end:
            self.soon(WRITE_S[1], self._end_script, message)
        else:
            self._begin(quorum, then=partial(self._end_script, message))
            self.soon(PATIENCE_S, self._stopped.add, self._attempt)

    def _end_script(self, goodbye: ev.Goodbye) -> None:
        saved = self.version if self.version in self.directory.stored else BROKEN
        if not checkpoints.is_result_stored(self.version, saved):
            goodbye = msgspec.structs.replace(goodbye, finished=False, reached_end=False)
        self.goodbye = goodbye
        super().tell(goodbye)

    # -- writing --------------------------------------------------------------------------------------

    def _begin(self, quorum: Quorum, then: Callable[[], None] = lambda: None) -> None:
        assert self.rank.plan is not None
        has_committed, sources = self.version.epoch == quorum.id, self.rank.plan.sources
        writers = [entry for entry in quorum.members if has_committed or entry.replica_id in sources]
        self.schedule.begin(self.world.now)
        self._stopped.add(self._attempt)
        if self.version.step <= 0 or self.name not in [entry.replica_id for entry in writers]:
            self.soon(WRITE_S[1], then)
            return
        name = self._attempt = (quorum.id, quorum.members, self.version)
        wait = partial(self._wait, name, quorum, writers, (self.version, self.state), then)
        self.soon(self.world.between(*WRITE_S), wait)

    def _wait(
        self,
        name: object,
        quorum: Quorum,
        writers: list[QuorumMember],
        content: tuple[Version, int],
        then: Callable[[], None],
    ) -> None:
        directory, keeper = self.directory, self.trainer.keeper
        directory.shares.setdefault(name, set()).add(self.name)
        names = [entry.replica_id for entry in writers]
        is_up = keeper is not None and keeper.alive and checkpoints.can_tell(keeper.machine.seen, quorum.id)
        left = checkpoints.remaining(keeper.machine.seen, quorum.id, writers) if is_up else names
        if is_up and names[0] == self.name and directory.shares[name] == set(names):
            age_s = self.world.now - max(self.trainer.contact(), self._voted_at)
            is_proven = checkpoints.is_proven(
                remains=self.name in left,
                known_age_s=age_s,
                lease_ttl=self.replica.job.etcd.ttl,
                is_last=len(quorum.members) == 1,
            )
            if is_proven and not self.trainer.fenced() and self._token >= directory.token:
                directory.commits(self, quorum)
                directory.committed.add(name)
                directory.stored.update([content])
                self.world.say(self.name, "commits the checkpoint of %s", content[0])
        if name not in directory.committed:
            if left == names and name not in self._stopped and self._token >= directory.token:
                self.soon(POLL_S, self._wait, name, quorum, writers, content, then)
                return
            self.schedule.requested = True
        if name == self._attempt:
            self._attempt = None
        then()
