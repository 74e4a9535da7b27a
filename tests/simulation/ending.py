"""Simulated ranks whose writer saves after the loop and may die there, and the checks of I24.

The ranks follow `Engine.leave`, `FinalState` and the keeper's `StayMonitor`, under a launcher and without a
`checkpoint_dir`. `core/ending.py` and the keeper's state machine decide. Each replica group has one rank.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from msgspec.structs import replace

from ftkit.core import ending, failures
from ftkit.core import events as ev
from ftkit.core.ending import PeerDuty
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import FRESH, Finished, Quorum, QuorumMember, Version
from ftkit.core.rank import FINISHED, Phase
from tests.simulation.faults import Fault
from tests.simulation.keeper import RUN
from tests.simulation.replica import Job
from tests.simulation.run import Schedule
from tests.simulation.trainer import START_STATE, Process, Trainer
from tests.simulation.world import Violation

NUM_STEPS = 12
LOOK_S, ENDS_QUORUM_S = 0.05, 0.5
STAYS_S = 15.0
"""How long a peer waits for a restart. It outlasts any delay of its watches."""
DELAYS = ["slow watch", "slow watches", "slow members", "break watch", "doubled writes", "busy keeper"]
KINDS = [*DELAYS, "crash", "lose machine", "kill keeper", "late writes", "split votes", "bad heals"]


@dataclass
class Result:
    """The file that the code after the loop writes, and how the scripts have exited."""

    num_deaths: int
    """How many writers die in their saves."""
    num_saves: int = 0
    saved: Version | None = None
    """The version in the file, or None while that is missing or cut off."""
    codes: dict[str, int] = field(default_factory=dict)
    num_served: int = 0


class EndingProcess(Process):
    """A rank that saves the result if it is the writer, and otherwise stays for the writer."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, FRESH, START_STATE)
        job = self.replica.job
        job.observer = self.result = job.observer or Result(self.world.rng.choice((0, 1, 1, 1, 2)))
        self.replica.restart_s = 0.2, 1.5
        self._writer: QuorumMember | None = None
        self._is_serving = False

    def _update(self, quorum: Quorum) -> None:
        super()._update(quorum)
        checks = self.replica.job.checks
        if (quorum.id, quorum.members) in checks.after_end:
            # It has repeated the last step, so the job trains again, and may be lost like any other.
            checks.final_step, checks.after_end = None, set()

    def _finish(self) -> None:
        if self._is_serving:  # The quorum has healed its members.
            self._leave(finished=True, owed_by=self._writer)
            return
        rank, plan = self.rank, self.rank.plan
        self._end_task()
        quorum = self.group.quorum
        self._writer = quorum.entry(rank.repeater) if rank.repeater else quorum.members[0]
        is_chosen = rank.repeats_end if rank.repeater else plan.replica_rank == 0
        if is_chosen:
            self._begin_save()
        elif self._writer is None:  # The restarted writer has gone, and `Succession` then names no other.
            self._leave(finished=False, owed_by=None)
        else:
            self.soon(self.world.rng.choice((0.0, 0.3, 2.0)), self._begin_stay, max(self._offered, quorum.id))

    # -- the writer -----------------------------------------------------------------------------------

    def _begin_save(self) -> None:
        self.world.say(self.name, "saves %s", self.version)
        self.result.saved = None
        self.soon(self.world.between(0.1, 1.5), self._end_save)

    def _end_save(self) -> None:
        self.result.num_saves += 1
        if self.result.num_saves <= self.result.num_deaths:
            self.replica.job.luck.hits += 1
            self.replica.crash()
            return
        self.result.saved = self.version
        self._leave(finished=True, owed_by=self._writer)
        self._confirm()

    def _confirm(self) -> None:
        """Record the writer's exit code 0, as its launcher does."""
        etcd = self.replica.etcd
        end = etcd.get("finished")
        if self.trainer.alive:
            self.world.after(LOOK_S, self._confirm)
        elif not self.replica.wanted and end and end.owed_by and end.owed_by.incarnation == self.incarnation:
            etcd.put("finished", replace(end, owed_by=None))

    # -- its peers ------------------------------------------------------------------------------------

    def _begin_stay(self, last_quorum: int) -> None:
        self.world.say(self.name, "stays for %s", self._writer.incarnation)
        self.soon(ENDS_QUORUM_S, self._end_quorum)
        self._look(last_quorum, self.world.now)

    def _end_quorum(self) -> None:
        if not (self._is_serving or self.goodbye):
            self.fail(f"{self.name} has finished its training")

    def _look(self, last_quorum: int, seen_at: float) -> None:
        keeper, rank, duty = self.trainer.keeper, self.rank, PeerDuty.WAIT
        end = Finished(
            version=rank.held,
            run_id=RUN.id,
            by=self.name,
            trains_since=rank.trains_since or 0,
            owed_by=self._writer,
        )
        if keeper is not None and keeper.group.complete and keeper.machine.seen.is_complete():
            is_overdue = self.world.now - seen_at > STAYS_S
            duty = ending.review_stay(keeper.machine.seen, end, last_quorum, is_overdue=is_overdue)
        if duty in (PeerDuty.WAIT, PeerDuty.AWAIT_RESTART):
            self.soon(LOOK_S, self._look, last_quorum, self.world.now if duty is PeerDuty.WAIT else seen_at)
            return
        self.world.say(self.name, "decides to %s", duty.value)
        if duty is PeerDuty.SERVE:
            keeper.hear(ev.Stays(end))
            self._end_quorum()
            self._is_serving = True
            self.result.num_served += 1
            self.boundary()
        else:
            stands_in = bool(rank.error) or rank.outlasts_writer
            self._leave(finished=stands_in or duty is PeerDuty.RECORD, owed_by=self._writer)

    def _leave(self, *, finished: bool, owed_by: QuorumMember | None) -> None:
        rank = self.rank
        self._exit(
            0,
            ev.Goodbye(
                version=rank.held,
                finished=finished,
                reached_end=True,
                trains_since=rank.trains_since or 0,
                owed_by=owed_by,
            ),
        )

    def _exit(self, code: int, goodbye: ev.Goodbye) -> None:
        self._end_task()
        self.cut()
        self.rank.phase, self.rank.quorum = Phase.LEAVING, None
        self.world.say(self.name, "exits with %d at %s", code, self.version)
        self.result.codes[self.name], self.goodbye = code, goodbye
        self.tell(goodbye)

    # -- a restart ------------------------------------------------------------------------------------

    def on_message(self, effect: ev.Effect) -> None:
        if self.goodbye is not None:
            return
        seen = self.trainer.keeper.machine.seen
        if effect == ev.Leave(FINISHED) and failures.failure_after_training(seen, self.name):
            self._fail_after_training()
        else:
            super().on_message(effect)

    def _perform(self) -> None:
        if self.rank.needs_result or (self.rank.phase is Phase.LEAVING and self.rank.repeats_end):
            self._fail_after_training()
        else:
            super()._perform()

    def _fail_after_training(self) -> None:
        self._exit(2, ev.Goodbye(how="gave up", failure=Failure(Kind.GAVE_UP), version=self.rank.held))

    def _say_goodbye(self) -> None:
        self.result.codes[self.name] = 0
        super()._say_goodbye()


def check_result(job: Job) -> None:
    """Check I24: the file is complete, or else the exit codes and the job's status both show a failure."""
    result, etcd = job.observer, job.etcd
    if waiting := [trainer.name for trainer in job.trainers()]:
        raise Violation("I24", f"{waiting} never end")
    if result.saved is not None and result.saved.step == NUM_STEPS:
        return
    if not any(result.codes.values()):
        raise Violation("I24", f"all exit with 0, but the file holds {result.saved}")
    writer = etcd.get(f"departed/{etcd.get('epoch').members[0].replica_id}")
    if failures.ending(etcd.get("finished"), writer, non_finite=False)[0] == "finished":
        raise Violation("I24", f"the job counts as finished, but the file holds {result.saved}")


def check_repeated(job: Job) -> None:
    """Check I24 for a job whose only loss is the writer: a peer has kept the state for one restart."""
    check_result(job)
    if job.observer.num_deaths <= 1 and (job.observer.saved is None or any(job.observer.codes.values())):
        raise Violation("I24", f"the peers have not let the writer save: {job.observer.codes}")


def draw_ending(seed: int, kinds: list[str] = KINDS) -> Schedule:
    """Draw a schedule whose faults strike around the end of the loop."""
    rng = random.Random(f"ending {seed}")
    num = rng.choice((2, 2, 3, 5))
    faults = [
        Fault(rng.uniform(1.5, 6.0), rng.choice(kinds), rng.randrange(num), rng.uniform(0.5, 3.0))
        for _ in range(rng.randint(0, 3))
    ]
    return Schedule(
        seed,
        num,
        expected_replicas=num,
        num_steps=NUM_STEPS,
        window=60.0,
        faults=tuple(sorted(faults)),
        process_class=EndingProcess,
    )
