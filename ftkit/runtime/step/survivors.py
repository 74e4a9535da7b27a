"""Run the script's collectives between two steps, and repeat them among the survivors of a failure.

`core/questions.py` decides whether the peers still answer, or have gone on to the next step.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ftkit.groups.ballots import BallotBox
from ftkit.runtime.step.training_step import TrainingStep

T = TypeVar("T")


class Survivors:
    """The replicas that take part in the collectives of an epoch's tail, or of other code between steps."""

    def __init__(self, step: TrainingStep, is_tail_repeated: Callable[[], bool]) -> None:
        """`is_tail_repeated` returns whether a replica that healed now would run this tail from its start."""
        self._step = step
        self._rank = step.rank
        self._questions = step.questions
        self._is_tail_repeated = is_tail_repeated

    def ask(self, question: Callable[[BallotBox], T]) -> T | None:
        """Run a small collective between two steps, for example to average metrics.

        If a replica dies, the remaining replicas run the collective again. All ranks of each replica group
        must call this method. Return None if the other replicas have already begun their next step.
        """
        self._questions.count()
        self._step.wait_for_salvage()
        if self._step.owes_heal:
            self._questions.skip()
        while not self._questions.is_behind:
            answer = self._step.ask(question)
            failed, stays_out = self._step.agree(
                [int(answer is None), int(answer is None and self._stays_out())]
            )
            if not failed or stays_out:
                return None if failed else answer
            self._regroup()
            is_followed = self._is_followed()
            is_answered = self._rank.all_ask or (
                is_followed and self._questions.is_first_attempt and self._is_tail_repeated()
            )
            is_behind, is_apart = self._step.agree([int(not is_answered), int(not is_followed)])
            self._questions.regrouped(is_answered=not is_behind, is_followed=not is_apart)
        return None

    def _regroup(self) -> None:
        self._rank.note_question(self._questions.number, defers=self._questions.defers)
        try:
            self._step.advance()
        finally:
            self._rank.note_question(0)

    def _is_followed(self) -> bool:
        """Return whether this rank has just healed members that had missed only the last commit.

        Their next collective between steps is the first one of the epoch's tail, if no step comes before it.
        """
        plan = self._rank.plan
        quorum = self._step.quorums.quorum
        if plan is None or quorum is None or plan.heals:
            return False
        steps = {entry.version.step for entry in quorum.members if entry.replica_id in plan.healing}
        return steps == {plan.version.step - 1}

    def release_heals(self) -> None:
        """Carry out a deferred heal, and defer no other, because no step follows."""
        self._questions.stop_deferring()
        if self._rank.keeps_peers_waiting:
            self._step.end_deferral()
            self._questions.count()
            self._regroup()
            self._questions.skip()

    def _stays_out(self) -> bool:
        """Return whether this group is left out, and heals only at its framework's next step."""
        if not self._step.passes.has_framework or self._step.quorums.connections.group_votes is None:
            return False
        self._step.quorums.mailbox.catch_up()
        return self._rank.left_out
