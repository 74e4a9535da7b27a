"""Simulated ranks of a job whose joiners catch up during a few steps before they heal.

The ranks follow `ftkit.runtime.joining.catch_up`. A rank that catches up holds no usable state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftkit.core.model import Version
from ftkit.core.rank import Phase
from tests.simulation.trainer import COLLECTIVE_S, HEAL_S, Process, Trainer

if TYPE_CHECKING:
    from tests.simulation.group import Group

ATTEMPTS = 3
SLOW_AFTER = 100
"""The number of steps after which a hot spare finds that it slows the members too much."""
OWN = ("outline", "progress")


class CatchingUpProcess(Process):
    """A simulated rank that postpones a joiner's heal."""

    def __init__(self, trainer: Trainer, place: int, version: Version, state: int) -> None:
        super().__init__(trainer, place, version, state)
        self._is_undecided = self._is_refused = False
        self._attempts = 0
        self._may_be_hot = True
        self._steps_left = self.world.rng.choice((1, 3, 12))

    def _wants_hot_spare(self) -> bool:
        return self._may_be_hot and self.replica.job.policy.max_replicas > 1

    def _greet(self) -> None:
        self._met = True
        rank = self.rank
        refuses = (
            self._attempts >= ATTEMPTS if rank.joins or rank.replica_id in rank.behind else self.state is None
        )
        self._collect("greet", None if rank.joins else COLLECTIVE_S, [refuses, *rank.greeting()])

    def _greeted(self, greetings: list[int]) -> None:
        self._is_undecided, self._is_refused = True, bool(greetings[0])
        super()._greeted(greetings[1:])

    def _perform(self) -> None:
        rank = self.rank
        is_undecided, self._is_undecided = self._is_undecided, False
        if is_undecided and rank.phase in (Phase.COMPARING, Phase.HEALING) and rank.may_postpone_heal():
            self.trainer.agree("postpone", self, [self._is_refused], self._decide_on_heal)
        elif rank.phase is Phase.CATCHING_UP:
            self.progress += 1
            self._steps_left -= rank.replica_id in rank.behind
            is_too_slow = rank.replica_id in rank.behind and self._steps_left < -SLOW_AFTER
            self._may_be_hot &= not is_too_slow
            numbers = [
                rank.replica_id in rank.behind and self._steps_left > 0,
                rank.needs_heal or is_too_slow,
            ]
            self._collect(("progress", rank.version.step), COLLECTIVE_S, numbers)
        else:
            self._heal_if_there_is_room()

    def _heal_if_there_is_room(self) -> None:
        rank = self.rank
        if rank.phase in (Phase.COMPARING, Phase.HEALING) and rank.is_overfull:
            self._attempts += rank.plan.heals
            self._may_be_hot &= self._attempts < ATTEMPTS
            rank.fail("the quorum has no room for its spare")
            self.boundary()
        else:
            super()._perform()

    def _decide_on_heal(self, words: list[int]) -> None:
        assert self.rank.plan is not None
        if words[0]:
            self._heal_if_there_is_room()
            return
        if self.rank.plan.heals:
            self._attempts += 1
            self.rank.begin_heal()
            self.state = None
            self.replica.job.on_heal(self)
        self._collect("outline", HEAL_S)

    def fail(self, why: str, *, quorum_id: int = 0, left_out: bool = False) -> None:
        doing = self._doing
        super().fail(why, quorum_id=quorum_id, left_out=left_out)
        if self.rank.error and doing == self._doing == "progress":
            self._agree_on_progress([0, 0])

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        doing = kind if isinstance(kind, str) else kind[0]
        if doing not in OWN:
            super().on_result(group, kind, result)
        elif group is self.group and self._doing == doing == "outline":
            self.rank.postpone_heal()
            self.world.say(self.name, "lets %s catch up", self.rank.behind)
            self.boundary()
        elif group is self.group and self._doing == doing:
            self._agree_on_progress(result)

    def _agree_on_progress(self, numbers: list[int]) -> None:
        self._end_task()
        self.trainer.agree("progress", self, numbers, self._continue)

    def _continue(self, numbers: list[int]) -> None:
        has_more, needs_heal = numbers
        is_ready = self.rank.has_room and not has_more
        self.rank.continue_catching_up(heals=(needs_heal or is_ready) and not self.rank.loop.place)
        self.boundary()
