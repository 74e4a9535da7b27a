"""Before the first commit, all members agree on whose state they copy, for any mix of ages and releases."""

from itertools import product

import pytest

from ftkit.core import rank
from ftkit.core.heal_plan import plan
from ftkit.core.model import FRESH, Quorum, QuorumMember
from ftkit.core.status import Greeting
from tests.simulation.world import Violation

QUORUM = Quorum(id=2, members=tuple(QuorumMember(name, name, FRESH) for name in "abc"))
MARK = Greeting._fields.index("states_differ")


def meet(have_begun, are_old):
    """Return the sources that the members expect. One of release 0.5.0 sends 0, and takes the first."""
    ranks, greetings = [*map(rank.Rank, "abc")], []
    for one, has_begun, is_old in zip(ranks, have_begun, are_old, strict=True):
        one.trains_since = 0 if has_begun else None
        one.offer(QUORUM)
        greetings.append(one.greeting())
        if is_old:
            greetings[-1][MARK] = 0
    heard = [*map(max, *greetings)]
    return {("a",) if old else one.met(heard).sources for one, old in zip(ranks, are_old, strict=True)}


def check_all_meetings():
    for have_begun, are_old in product(product((False, True), repeat=3), repeat=2):
        (source,), *others = meet(have_begun, are_old)
        if others:
            raise Violation("agreement", "the members expect different sources")
        if any(have_begun) and not any(are_old) and not have_begun["abc".index(source)]:
            raise Violation("head", "a newcomer overwrites a member that has begun the first epoch")


def test_the_members_agree_and_keep_the_first_head():
    check_all_meetings()


@pytest.mark.parametrize(("kind", "new"), [("head", ()), ("agreement", ("a",))])
def test_a_plan_that_ignores_the_greetings_is_noticed(kind, new, monkeypatch):
    monkeypatch.setattr(rank, "plan", lambda *given, **facts: plan(*given, **facts | {"new": new}))
    with pytest.raises(Violation, match=kind):
        check_all_meetings()
