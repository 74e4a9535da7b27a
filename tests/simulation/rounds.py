"""Simulated ranks of local training, whose loops have different lengths, and the check of L8.

A committed step of the simulation is a round. The ranks follow `DiLoCo` and `RoundThread`, and
`core/rounds.py` decides when they end. Each replica group has one rank.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from ftkit.core import events as ev
from ftkit.core import rounds
from ftkit.core.model import Quorum, Version
from ftkit.core.rank import Phase
from ftkit.core.rounds import Need
from tests.simulation.faults import draw
from tests.simulation.group import Group
from tests.simulation.replica import Job
from tests.simulation.run import Schedule
from tests.simulation.trainer import COLLECTIVE_S, START_STATE, Process, Trainer
from tests.simulation.world import Violation

INTERVAL = 4
"""The number of inner steps between two rounds."""
KINDS = [
    "crash",
    "join",
    "kill keeper",
    "slow watches",
    "late writes",
    "bad collectives",
    *3 * ["split votes"],
]


@dataclass
class Averages:
    """Which inner steps each state of the global parameters holds."""

    num_fragments: int
    held: dict[int | None, dict[tuple[str, int], int]] = field(default_factory=lambda: {START_STATE: {}})
    """For each state, the last step that it holds of each incarnation and fragment."""
    offered: dict[object, dict[str, int]] = field(default_factory=dict)
    """How many steps each member had made when it came to a round."""


class LocalProcess(Process):
    """A rank that makes its own number of inner steps, and then takes part in rounds until all have ended."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, version, state)
        job = self.replica.job
        job.observer = self.averages = job.observer or Averages(self.world.rng.choice((1, 2, 3)))
        self.rank.stop_comparing()
        self.length = self.world.rng.choice((0, 40, 40, 40, self.world.rng.randint(1, 60)))
        self.done = self._kept_from = 0
        self._sent = [0] * self.averages.num_fragments
        self._round: object = None
        """The round to which this rank has brought its steps, until it knows the outcome."""

    def _compute(self) -> None:
        self.rank.rest()
        if self._round is None:
            self.done = min(self.done + INTERVAL, self.length)
            self._round = ()
        need = rounds.need_of(self.done, self._sent, is_syncing=False, is_ending=self.done == self.length)
        self.later(
            self.world.between(0.1, 0.4), self._collect, ("ask", self.version.step), COLLECTIVE_S, [need]
        )

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        if kind[0] != "ask":
            super().on_result(group, kind, result)
        elif group is self.group and self._doing == "ask":
            self._end_task()
            self._meet_for_round(Need(result[0]))

    def _meet_for_round(self, agreed: Need) -> None:
        if agreed.is_idle:
            self._end_block()
            return
        self._round = self.group, self.version.step
        self.averages.offered.setdefault(self._round, {})[self.incarnation] = self.done
        super()._compute()

    def _talk(self) -> None:
        self._talks = True
        self.trainer.agree("boundary", self, self.rank.group_status(self.world.now), self._decide)

    def _collect(self, kind, deadline, ballot=None) -> None:
        super()._collect(kind, deadline, ballot)
        if kind[0] == "vote" and self._pending is not None:
            fragment = self.version.step % self.averages.num_fragments
            added = {(name, fragment): done for name, done in self.averages.offered[self._round].items()}
            self.averages.held[self._pending] = self.averages.held[self.state] | added

    def _update(self, quorum: Quorum) -> None:
        self._merge()
        super()._update(quorum)

    def _merge(self) -> None:
        self._sent[self._round[1] % len(self._sent)] = self.done
        self._round = None

    def _report_heal(self) -> None:
        """Complete a round whose vote this rank has missed, or else give up its unsent steps."""
        if self.rank.plan.heals and self._round and self.state == self._pending:
            self._merge()
        elif self.rank.plan.heals:
            self._sent = [self.done] * len(self._sent)
            self._kept_from, self._round = self.done, None
        super()._report_heal()

    def _end_block(self) -> None:
        """Check L8: the model with which this rank ends has all steps of all members, in each fragment."""
        held = self.averages.held[self.state]
        for member in self.group.members.values():
            fragments = range(self.averages.num_fragments)
            least = min(held.get((member.incarnation, fragment), 0) for fragment in fragments)
            if member.length > max(least, member._kept_from):
                raise Violation(
                    "L8", f"{self.name} ends with {least} of {member.name}'s {member.length} steps"
                )
        is_writer = self.rank.plan.replica_rank == 0
        self.cut()
        self.rank.phase, self.rank.quorum = Phase.LEAVING, None
        self.goodbye = ev.Goodbye(version=self.version, finished=is_writer, reached_end=True)
        self.world.say(self.name, "leaves its block at %s", self.version)
        self.tell(self.goodbye)


def check_end(job: Job) -> None:
    """Check L8: the final rounds come to an end."""
    if waiting := [trainer.name for trainer in job.trainers()]:
        raise Violation("L8", f"{waiting} never end")


def draw_local(seed: int) -> Schedule:
    """Draw a schedule whose faults often strike the last rounds."""
    rng = random.Random(f"local {seed}")
    num = rng.choice((1, 2, 2, 3, 4))
    faults = (one._replace(at=one.at + 2.0) for one in draw(rng, window=6.0, most=4, kinds=KINDS))
    return Schedule(
        seed, num, expected_replicas=num, window=60.0, faults=tuple(faults), process_class=LocalProcess
    )
