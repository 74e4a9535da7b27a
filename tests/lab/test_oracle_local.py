"""The checks of local training accept correct logs, and detect lost or duplicated inner steps."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ftkit.lab.history import History
from ftkit.lab.journal import Line
from ftkit.lab.oracle.judge import judge
from ftkit.lab.oracle.local import all_is_sent_once, no_step_undone

Merge = Callable[[float, float, int], float]
"""A merge rule that maps (own count, count sent, agreed count) to a member's count after the merge."""


def sound(own: float, sent: float, shared: float) -> float:
    return shared + own - sent


def train(merge: Merge = sound, *, rounds: int = 5, every: int = 4) -> History:
    """Simulate two members. The slower one skips steps, and each merge comes a step after its snapshot."""
    made, known = {"a": 0.0, "b": 0.0}, 0.0
    sent: dict[str, float] = {}
    lines: list[Line] = []
    number = 0
    for tick in range(rounds * every + 1):
        for name in made:
            if name == "b" and tick % 3 == 1:
                continue
            made[name] += 1.0
            lines.append(Line(type="inner", replica=name, pid=1, learnt=made[name], shared=known))
            lines[-1].version = f"1-{number}"
        if tick % every == every - 1:
            sent = {name: count - known for name, count in made.items()}
        elif tick and tick % every == 0:
            number += 1
            known += sum(s * s for s in sent.values()) / sum(sent.values())
            for name in made:
                # The line of the step that ends with the merge already includes the merge.
                line = next(x for x in reversed(lines) if x.type == "inner" and x.replica == name)
                own = line.learnt - line.shared
                made[name] = merge(own, sent[name], known)
                line.learnt, line.shared, line.version = made[name], known, f"1-{number}"
                step = Line(type="step", replica=name, pid=1, epoch=1, step=number, committed=True)
                step.members, step.version, step.shared = ("a", "b"), f"1-{number}", known
                lines.insert(next(i for i, x in enumerate(lines) if x is line), step)
    return History(lines)


def test_correct_training_passes_both_checks() -> None:
    history = train()
    assert no_step_undone(history).ok
    assert all_is_sent_once(history).ok
    assert {"no inner step is undone", "what was learnt is sent once"} <= {
        o.name for o in judge(history).outcomes
    }


@pytest.mark.parametrize(
    "bug",
    [
        pytest.param(lambda own, sent, shared: shared, id="a merge undoes the steps since the snapshot"),
        pytest.param(lambda own, sent, shared: shared + own, id="what was sent is sent again"),
    ],
)
def test_a_bug_in_the_merge_is_found(bug: Merge) -> None:
    outcome = all_is_sent_once(train(bug))
    assert outcome.violations
    assert "moved the global state by" in outcome.violations[0].text


def test_a_step_that_is_lost_between_two_merges_is_found() -> None:
    history = train()
    inner = [line for line in history.lives[0].lines if line.type == "inner"]
    for line in inner[6:]:
        line.learnt -= 1.0
    (violation,) = no_step_undone(history).violations
    assert "gained +0.00 unsent steps" in violation.text


def test_a_replica_that_healed_may_have_lost_steps() -> None:
    """The replica was excluded, and its samples were assigned to other replicas."""
    history = train()
    life = history.lives[0]
    inner = [line for line in life.lines if line.type == "inner"]
    for line in inner[6:]:
        line.learnt -= 1.0
    at = next(i for i, line in enumerate(life.lines) if line is inner[6])
    life.lines.insert(at, Line(type="event", kind="healed", replica="a", pid=1))
    assert no_step_undone(history).ok
