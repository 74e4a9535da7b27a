"""With several optimizers a replica joins only before a step of the first optimizer."""

from __future__ import annotations

import pytest

from ftkit.core.turns import ALONE, PATIENCE, Turns


class Named:
    """A placeholder for an optimizer."""


D, G = Named(), Named()


def places(*optimizers: Named, num: int = 2) -> list[int]:
    turns = Turns()
    turns.optimizers.update([D, G][:num])
    found = []
    for optimizer in optimizers:
        turns.take(optimizer)
        found.append(turns.following)
    return found


@pytest.mark.parametrize("cycle", [[D, G], [D, D, D, G], [D, G, G]])
def test_a_joining_replica_begins_at_the_top_of_the_loop(cycle: list[Named]) -> None:
    assert places(*cycle * 5)[-len(cycle) :] == [*range(1, len(cycle)), 0]


def test_with_one_optimizer_a_replica_may_join_after_any_step() -> None:
    assert places(D, D, num=1) == [0, 0]


def test_an_optimizer_that_the_script_has_replaced_does_not_count() -> None:
    turns = Turns()
    for _ in range(2):
        optimizer = Named()
        turns.optimizers.add(optimizer)
    turns.take(optimizer)
    turns.take(optimizer)
    assert turns.following == 0


def test_a_round_may_have_an_extra_step() -> None:
    """Every fourth round has a regularization step, and no replica joins just before it."""
    cycle = [G, D, G, D, G, D, G, D, D]
    assert [place == 0 for place in places(*cycle * 12)[-len(cycle) :]] == [False] * 8 + [True]


def test_replicas_may_join_at_any_step_if_two_models_are_trained_in_succession() -> None:
    found = places(*[D] * 2 * PATIENCE, *[G] * 50)
    assert all(found[: ALONE - 1])
    assert not any(found[ALONE:])


def test_replicas_stop_waiting_if_the_loop_never_returns_to_its_top() -> None:
    """A script may stop using the first optimizer and continue with only the second."""
    found = places(D, G, *[G] * 2 * PATIENCE)
    assert all(found[:50])
    assert not any(found[PATIENCE:])
