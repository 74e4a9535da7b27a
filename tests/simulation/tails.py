"""Simulate a framework's Trainer, which must not be healed between two steps (I21)."""

from __future__ import annotations

from ftkit.core.model import FRESH
from ftkit.core.rank import Phase
from tests.simulation.trainer import BETWEEN_STEPS_S, COLLECTIVE_S, HEAL_S, Hang, Process
from tests.simulation.world import Violation

MISSED = 10
"""The step whose commit one replica misses. Collectives follow it."""


class DeferringProcess(Process):
    """A rank that defers heals as `TrainingStep` does after `Questions.defer_heals`."""

    defers = True
    _is_in_barrier = False

    def _ask_others(self) -> None:
        if self._question or not self.rank.keeps_peers_waiting:
            super()._ask_others()
        elif not self._is_held("loader", self._ask_others):
            self._is_in_barrier = True
            self._collect(("ask", -1), 2 * HEAL_S)

    def _hear(self, *, answer: bool) -> None:
        if not self._is_in_barrier:
            super()._hear(answer=answer)
            return
        self._is_in_barrier = False
        self.rank.fail("the deferred replicas can heal now")
        self.boundary()

    def _compute(self) -> None:
        if self.rank.quorum.deferred:
            raise Violation("I21", f"{self.name} begins a step while a replica is deferred")
        super()._compute()


class LongTailProcess(DeferringProcess):
    """A rank of a job whose only fault is one missed commit. A long evaluation precedes each collective."""

    _has_missed = False

    @property
    def _misses(self) -> bool:
        job = self.replica.job
        return self.name == f"r{job.victim}" and self.place == job.num_ranks - 1

    def _counted(self, reduced: list[int] | None) -> None:
        if self._misses and self.version.step == MISSED - 1 and not self._has_missed:
            self._has_missed, self._doing = True, "vote"
            # Its connection either closes or stays silent.
            self.later(self.world.rng.choice((0.1, COLLECTIVE_S)), self.fail, "the result is lost")
        else:
            super()._counted(reduced)

    def _update(self, quorum) -> None:
        if len(quorum.members) < len(self.replica.job.replicas):
            raise Violation("I21", f"{self.name} commits step {self.version.step + 1} without a healthy peer")
        if self.version.step == MISSED - 1:
            self._evaluate(BETWEEN_STEPS_S / 2)
        super()._update(quorum)

    def _evaluate(self, seconds: float) -> None:
        self.hang = Hang("loader", seconds + self.world.between(0.0, 1.0))

    def _ask_again(self, words: list[int]) -> None:
        if words[0]:
            raise Violation("I21", f"the collective of {self.name} gets no answer")
        self._evaluate(BETWEEN_STEPS_S * 1.2)
        super()._ask_again(words)

    def _perform(self) -> None:
        if self.rank.phase is Phase.HEALING and self.rank.question and self.version > FRESH:
            raise Violation("I21", f"{self.name} serves a state from the middle of its tail")
        super()._perform()
