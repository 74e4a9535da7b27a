"""Simulated ranks of a job in which one member disagrees with its peers or is sick, or a batch is poisoned.

The ranks follow `Arbiter`, `SizeCheck` and `GradientCheck` of the runtime. The norms travel with the vote.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ftkit.core.model import Version
from ftkit.core.rank import GiveUpReason, Phase
from ftkit.core.sequence import Predictor
from ftkit.core.triage import FACTOR, Action, Data, Measurement, Triage
from tests.simulation.trainer import COLLECTIVE_S, Process, Trainer
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.group import Group

MAX_RETRIES = 6
DISAGREEMENTS = ("other rate", "other size")
SICKNESSES = ("nan", "huge", "nan with fixed batches", "nan until its peers die")
HARMLESS = ("poison", "spike", "overflow")
STRETCHES = ("stretch", "stretch in lanes", "stretch with fixed batches", "nan and a stretch in lanes")
CULPRIT, ONSET = "r0", 12
STRETCH = 6
"""The number of bad batches in a row that the last member draws at `ONSET`."""
NAN, HUGE = 2**60, 10**6


@dataclass
class Ailment:
    """What is wrong with a job, and what has come of it."""

    kind: str
    skipped: set[int] = field(default_factory=set)
    """The steps whose poisoned batch is skipped."""
    skips: set[int] = field(default_factory=set)
    """The quorums in which a batch of the stretch was skipped."""
    sizes: dict[object, int] = field(default_factory=dict)
    """The size of each all-reduce that a member has started."""
    dismissed: bool = False


class WrongProcess(Process):
    """A simulated rank. The culprit's last rank is sick from `ONSET`, or disagrees after a restart."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, version, state)
        self.ailment = self.replica.job.ailment
        self.triage = Triage(is_on=True, most_faults=STRETCH + 2)
        self._predictor = Predictor()
        self._takers: tuple[str, ...] = ()
        self._is_trial = False

    def _has(self, kind: str) -> bool:
        is_afflicted = self.name == CULPRIT and self.place == len(self.trainer.ranks) - 1
        has_begun = bool(self.rank.trains_since) if kind in DISAGREEMENTS else self.rank.version.step >= ONSET
        return is_afflicted and has_begun and self.ailment.kind.startswith(kind)

    def _members(self) -> tuple[str, ...]:
        return tuple(entry.replica_id for entry in self.rank.quorum.members)

    # -- who leaves -------------------------------------------------------------------------------------

    def _greet(self) -> None:
        self._met = True
        numbers = [
            *self._predictor.greeting(),
            *self.triage.greeting(),
            *self.rank.plead(),
            *self.rank.greeting(),
        ]
        self._collect("greet", None if self.rank.joins else COLLECTIVE_S, numbers)

    def _greeted(self, greetings: list[int]) -> None:
        self._predictor.met(greetings[:4])
        greetings = greetings[4:]
        self._reduced = greetings[: 5 + len(self._members())]
        super()._greeted(greetings[len(self._reduced) :])

    def _after_meeting(self) -> None:
        rank = self.rank
        rank.settle_dispute(self._reduced[3:])
        action, names, _ = self.triage.met(self._reduced[:3], rank.plan.sources)
        if names:
            rank.dismiss(
                names, GiveUpReason.SICK if action is Action.EXCLUDE else GiveUpReason.FAILS, action.value
            )

    def _give_up(self) -> None:
        rank, kind = self.rank, self.ailment.kind
        invariant = "I18" if kind in DISAGREEMENTS else "I20"
        if self.name != CULPRIT or kind in HARMLESS or kind.startswith("stretch"):
            raise Violation(invariant, f"the healthy {self.name} gives up: {rank.gave_up}")
        if rank.plan.sources == (self.name,):
            raise Violation(invariant, f"{self.name} is dismissed although only it holds the state")
        self.ailment.dismissed, self.replica.wanted = True, False
        self.replica.crash()

    # -- the all-reduce ---------------------------------------------------------------------------------

    def _compute(self) -> None:
        self._takers = self.triage.takers(self._members())
        self._is_trial = self.triage.is_trial(self._members())
        super()._compute()

    def _size(self) -> int:
        return 2 if self._has("other size") and self.rank.version.step % 5 == 0 else 1

    def _reduce(self) -> None:
        self._predictor.add(0, self._size())
        if not self.rank.has_joiner:
            self._predictor.confirm()
        if own := self._predictor.unconfirmed:
            self._collect(("sizes", self.rank.version.step), COLLECTIVE_S / 10, [own, -own])
        else:
            self._launch()

    def _launch(self) -> None:
        key = (self.group, self.rank.version.step)
        if self.group is not None and self.ailment.sizes.setdefault(key, self._size()) != self._size():
            raise Violation("I19", f"{self.name} starts an all-reduce of another size than its peers")
        super()._reduce()

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        if kind == self._doing == "healed" and group is self.group and result[1:]:
            self._predictor.adopt(result[1:])
        if kind[0] != "sizes":
            super().on_result(group, kind, result)
        elif group is not self.group or self._doing != "sizes":
            return
        elif result[0] == -result[1]:
            self._predictor.confirm()
            self._launch()
        else:
            self.rank.dispute.clashed(self._size(), self.rank.version.step)
            self.fail("the sizes differ")

    # -- the vote ---------------------------------------------------------------------------------------

    def _norm(self) -> int:
        step, kind = self.rank.version.step, self.ailment.kind
        is_due = step % ONSET == ONSET - 1
        if self._has("nan"):
            return NAN
        if self._has("huge") or (kind == "spike" and is_due):
            return HUGE
        if kind == "poison" and is_due and self._takers[0] == self.name and step not in self.ailment.skipped:
            return NAN
        is_in_stretch = "stretch" in kind and step == ONSET and len(self.ailment.skips) < STRETCH
        if is_in_stretch and self._takers[-1] == self.name:
            return NAN
        if kind == "overflow" and is_due and self.name == CULPRIT:
            return NAN
        return random.Random(f"{step} {self.name}").randint(1, 4)

    def _collect(self, kind, deadline, ballot=None) -> None:
        if kind[0] == "vote":
            rate = int(self._has("other rate"))
            ballot = [*ballot[:-2], rate, -rate, *(self._norm() * (n == self.name) for n in self._members())]
        if kind == "healed":
            ballot = [0, *self._predictor.heal_ballot]
        super()._collect(kind, deadline, ballot)

    def _count(self, reduced: list[int] | None) -> list[int]:
        num = len(self._members())
        self.rank.dispute.lost_step(self._has("other rate"))
        return self.rank.count(reduced and reduced[:-num]) + (reduced[-num:] if reduced else [0] * num)

    def _conclude(self, outcome: list[int]) -> None:
        no, newest, oldest, differ, *norms = outcome
        is_refused = no or not self._approves(norms)
        if not is_refused:
            self._predictor.commit()
        super()._conclude([is_refused, newest, oldest, differ])

    def _approves(self, norms: list[int]) -> bool:
        assert self.rank.phase is Phase.VOTING
        kind, job = self.ailment.kind, self.replica.job
        data = Data.FIXED if "fixed" in kind else Data.LENDABLE if "lanes" in kind else Data.MOVABLE
        scale = 1024.0 if kind == "overflow" else None
        reports = {
            name: Measurement([math.nan if norm == NAN else norm], 4 * FACTOR, data, scale)
            for name, norm in zip(self._members(), norms, strict=True)
        }
        action, names, _ = self.triage.judge(reports, is_trial=self._is_trial)
        if action is Action.COMMIT:
            if data is Data.LENDABLE and self._takers != self._members():
                raise Violation("I20", f"{self.name} commits a step with borrowed batches")
            if scale is None and (NAN in norms or min(norms) < HUGE == max(norms)):
                raise Violation("I20", f"{self.name} commits a step with the norms {norms}")
            return True
        if kind in ("spike", "overflow"):
            raise Violation("I20", f"{self.name} refuses a step because of an ordinary {kind}")
        if action is Action.SKIP:
            self.ailment.skipped.add(self.rank.version.step)
            self.ailment.skips.add(self.rank.quorum.id)
        if action is Action.GIVE_UP and "stretch" in kind and len(reports) > 1:
            raise Violation("I20", f"{self.name} stops the job because of a short stretch")
        if action is Action.EXCLUDE and "peers die" in kind and self.name == CULPRIT:
            self.ailment.kind = "nan"
            for name in sorted(set(reports) - set(names)):
                self.world.after(0.0, job.replicas[name].crash)
        job.luck.hits += 1
        self.rank.dismiss((), GiveUpReason.FAILS, action.value)
        return False
