"""Before the first commit, all members agree on whose state they copy, for any mix of ages."""

from itertools import product

import pytest

from ftkit.core import rank
from ftkit.core.heal_plan import plan
from ftkit.core.model import FRESH, Quorum, QuorumMember
from tests.simulation.world import Violation

QUORUM = Quorum(id=2, members=tuple(QuorumMember(name, name, FRESH) for name in "abc"))


def meet(have_begun):
    """Return the sources that the members expect."""
    ranks = [*map(rank.Rank, "abc")]
    for one, has_begun in zip(ranks, have_begun, strict=True):
        one.trains_since = 0 if has_begun else None
        one.offer(QUORUM)
    heard = [*map(max, *(one.greeting() for one in ranks))]
    return {one.met(heard).sources for one in ranks}


def check_all_meetings():
    for have_begun in product((False, True), repeat=3):
        (source,), *others = meet(have_begun)
        if others:
            raise Violation("agreement", "the members expect different sources")
        if any(have_begun) and not have_begun["abc".index(source)]:
            raise Violation("head", "a newcomer overwrites a member that has begun the first epoch")


def test_the_members_agree_and_keep_the_first_head():
    check_all_meetings()


@pytest.mark.parametrize("kind", ["head", "agreement"])
def test_a_plan_that_ignores_the_greetings_is_noticed(kind, monkeypatch):
    def wrong(quorum, name, **facts):
        return plan(quorum, name, **facts | {"new": () if kind == "head" else (name,)})

    monkeypatch.setattr(rank, "plan", wrong)
    with pytest.raises(Violation, match=kind):
        check_all_meetings()
