"""Simulated ranks of a job with a planned batch, and the checks of I25.

The product decides each draw, the place in the data, the largest quorum, whether a step is salvaged, and when
the members average late. The oracle knows only the plan and the number of the step. Each rank holds a copy of
the model, so the average spans all of them.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field, replace
from fractions import Fraction
from itertools import cycle
from types import SimpleNamespace

from ftkit.config import Settings
from ftkit.core import draw as draws
from ftkit.core.draw import BatchRule, Draw
from ftkit.core.ledger import Deal, Ledger
from ftkit.core.model import Quorum, Version
from ftkit.core.place import Place
from ftkit.core.rank import Phase
from ftkit.runtime.step.planned import PlannedBatch
from ftkit.runtime.step.training_step import TrainingStep
from tests.simulation.group import Group
from tests.simulation.run import Schedule, draw_schedule
from tests.simulation.trainer import COLLECTIVE_S, START_STATE, Process, Trainer
from tests.simulation.world import Violation

NUM_BATCHES = 23
"""The length of an epoch. It is prime, so that the last draw is padded."""


def settings_of(planned_replicas: int, num_ranks: int) -> Settings:
    variables = {"FTKIT_PLANNED_WORLD_SIZE": planned_replicas * num_ranks, "WORLD_SIZE": num_ranks, "RANK": 0}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1}
    return Settings.resolve({name: str(value) for name, value in variables.items()})


@dataclass
class Gradients:
    """What the ranks have put into each average."""

    settings: Settings
    places: dict[int | None, Place] = field(default_factory=lambda: {START_STATE: Place()})
    """The place in the data is a part of the state, so it follows that through heals and checkpoints."""
    sent: dict[object, dict[tuple[str, int], Draw]] = field(default_factory=dict)
    """For each step of each quorum, the draw from which each rank has computed its gradient."""
    sizes: Counter[int] = field(default_factory=Counter)
    """How often a quorum of each size has committed a step."""
    late: dict[object, bool] = field(default_factory=dict)
    """For each step of each quorum, whether its members average after their loops over the parts."""

    def expected(self, step: int) -> Counter[tuple[int, int, int]]:
        """Return the weight of each epoch, batch and slot in this step, if nobody is ever absent."""
        plan = self.settings.plan
        steps = [range(NUM_BATCHES)[first : first + plan] for first in range(0, NUM_BATCHES, plan)]
        epoch, index = divmod(step, len(steps))
        batches = zip(range(plan), cycle(steps[index]), strict=False)  # A short step repeats its batches.
        return Counter({(epoch, batch, slot): Fraction(1, plan) for slot, batch in batches})

    def check(self, quorum: Quorum, step: int) -> None:
        """Check I25 for a committed step."""
        found: Counter[tuple[int, int, int]] = Counter()
        for taker, draw in self.sent[quorum.id, quorum.members, step].items():
            if not draw.of(taker):
                raise Violation("I25", f"{taker} has no part in step {step + 1}")
            for part in draw.of(taker):
                found[draw.start.epoch, part.first, part.seed[-1]] += Fraction(part.weight, draw.divisor)
        expected = self.expected(step)
        for key in sorted({*found, *expected}):
            if found[key] != expected[key]:
                times = found[key] * self.settings.plan
                raise Violation(
                    "I25", f"batch {key[1]} of slot {key[2]} counts {times} times in step {step + 1}"
                )
        self.sizes[len(quorum.members)] += 1


class PlannedProcess(Process):
    """A rank that runs its parts of each step's draw."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, version, state)
        job = self.replica.job
        job.observer = job.observer or Gradients(settings_of(job.planned_replicas, job.num_ranks))
        self.gradients: Gradients = job.observer
        self.planned = PlannedBatch(self.gradients.settings)
        self._ledger = Ledger()
        self._draw: Draw | None = None

    def drift(self) -> None:
        place = self.gradients.places.get(self.state)
        super().drift()
        self.gradients.places.setdefault(self.state, place)

    def _compute(self) -> None:
        places = range(len(self.trainer.ranks))
        ranks = [(entry.replica_id, place) for entry in self.rank.quorum.members for place in places]
        self._ledger.move_to(self.gradients.places[self.state])
        start = self._ledger.head
        self._draw = draws.make_draw(start, ranks, NUM_BATCHES, BatchRule(self.gradients.settings.plan))
        self._ledger.draw(start.drawn(self._draw.after).wrapped(NUM_BATCHES), Deal(self._draw))
        super()._compute()

    def _talk(self) -> None:
        """Ask the real step whether it may be salvaged, if nothing but its plan speaks against that."""
        step = SimpleNamespace(
            _bound=False,
            _weight=None,
            _computing=True,
            in_background=False,
            passes=SimpleNamespace(planned=self.planned),
            collectives=SimpleNamespace(can_salvage=lambda: True),
        )
        self._talks = True
        status = self.rank.group_status(self.world.now, can_salvage=TrainingStep._may_salvage(step))
        self.trainer.agree("boundary", self, status, self._decide)

    def _step_key(self) -> object:
        return self.rank.quorum.id, self.rank.quorum.members, self.version.step

    def _collect(self, kind, deadline, ballot=None) -> None:
        if kind[0] == "grads":
            self.gradients.sent.setdefault(self._step_key(), {})[self.name, self.place] = self._draw
        super()._collect(kind, deadline, ballot)

    def _update(self, quorum: Quorum) -> None:
        self.gradients.check(quorum, self.version.step)
        self._ledger.commit([entry.replica_id for entry in quorum.members])
        self._ledger.end_iteration(is_kept=True)
        self.gradients.places[self._pending] = self._ledger.place
        super()._update(quorum)


class SkippingProcess(PlannedProcess):
    """A rank whose script skips the backward pass of some batches. Each replica group has one rank.

    It follows `TrainingStep.introduce`, the end of a loop over the parts, and the watchdog.
    """

    _opened_in: Quorum | None = None
    _has_agreed = False
    """Whether this rank has been in a step that averaged late."""

    def _compute(self) -> None:
        self.planned.begin_step()
        self._poll = self.planned.opening_ballot()
        if self._poll is None or self._opened_in == self.rank.quorum:
            super()._compute()
        else:
            self._opened_in = self.rank.quorum
            self._collect(("ask", -1), COLLECTIVE_S, [*self._poll.numbers])

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        if kind[0] != "ask":
            super().on_result(group, kind, result)
        elif group is self.group and self._doing == "ask":
            self._end_task()
            self._poll.read(result)
            super()._compute()

    def _hear(self, *, answer: bool) -> None:
        self._poll.read([0] * len(self._poll.numbers))
        super()._hear(answer=answer)

    def _reduce(self) -> None:
        is_late = self.planned.averages_late
        if self.gradients.late.setdefault(self._step_key(), is_late) != is_late:
            raise Violation("I25", f"{self.name} averages at another point of its step than its peers")
        if self._has_agreed and not is_late:
            raise Violation("I25", f"{self.name} has forgotten that a part may skip its backward pass")
        self._has_agreed = is_late
        own = self._draw.of((self.name, self.place))[0]
        if is_late or own.first % 7 != 6 or len(self.rank.quorum.members) == 1:
            super()._reduce()
        elif self.rank.phase is Phase.COMPUTING:
            self.replica.job.luck.hits += 1
            self.planned.note_skip()
            self.fail("a part has skipped its backward pass")


def draw_plan(seed: int) -> Schedule:
    """Draw a schedule of any faults for a job that has fewer, as many or more replicas than its plan."""
    schedule = draw_schedule(seed)
    planned = max(schedule.num_replicas + random.Random(f"plan {seed}").choice((-1, 0, 0, 1, 3)), 2)
    return replace(
        schedule,
        planned_replicas=planned,
        max_replicas=settings_of(planned, schedule.num_ranks).max_replicas,
        process_class=PlannedProcess,
    )


def draw_skips(seed: int) -> Schedule:
    """Draw such a schedule for a script that skips backward passes."""
    return replace(draw_plan(seed), num_ranks=1, process_class=SkippingProcess)
