"""A new quorum keeps the predictions of the all-reduces, but only if they are equal on all its members."""

from hypothesis import given
from hypothesis import strategies as st

from ftkit.core import sequence
from ftkit.core.sequence import Predictor

LOOP = [(5, 6, 2**32 - 1), (7,)]
"""The all-reduces of two steps that alternate, as in a GAN."""


def run(predictor, steps, *, commits=True):
    """Return for each all-reduce whether it had to wait for a comparison."""
    waits = []
    for sizes in steps:
        for index, size in enumerate(sizes):
            predictor.add(index, size)
            waits.append(bool(predictor.unconfirmed))
            predictor.confirm()
        if commits:
            predictor.commit()
    return waits


def trained(steps=3 * LOOP):
    run(predictor := Predictor(), steps)
    return predictor


def meet(members, *, heals):
    reduced = [*map(max, *(member.greeting() for member in members))]
    for member in members:
        member.met(reduced)
    if heals and (shared := [max(one) for one in zip(*(m.heal_ballot for m in members), strict=True)]):
        for member in members:
            member.adopt(shared)


def test_the_survivors_of_a_failure_hold_nothing_back_wherever_it_has_interrupted_them():
    members = [trained(), trained(), trained()]
    run(members[1], [LOOP[0][:2]], commits=False)
    run(members[2], [LOOP[0]], commits=False)
    meet(members, heals=False)
    assert not any(wait for member in members for wait in run(member, 2 * LOOP))


def test_a_joiner_receives_the_predictions_with_the_heal():
    members = [Predictor(), trained(), trained()]
    meet(members, heals=True)
    assert not any(wait for member in members for wait in run(member, 2 * LOOP))


def test_too_many_predictions_for_one_vote_are_dropped():
    many = [range(1, sequence._MOST_KEPT + 2)] * 2
    members = [trained(many), Predictor()]
    meet(members, heals=True)
    assert all(wait for member in members for wait in run(member, many[:1]))


STEPS = st.lists(st.sampled_from([*LOOP, (5, 7)]), max_size=5)


@given(st.lists(st.tuples(STEPS, STEPS), min_size=2, max_size=4), st.booleans(), STEPS, st.booleans())
def test_all_members_predict_alike_whatever_their_histories(histories, is_common, steps, heals):
    """Otherwise one would start an all-reduce while another compares, or two would start different ones."""
    members = [
        trained(histories[0][0] if is_common and committed else committed) for committed, _ in histories
    ]
    for member, (_, failed) in zip(members, histories, strict=True):
        run(member, failed[:1], commits=False)
    meet(members, heals=heals)
    assert len({tuple(run(member, steps)) for member in members}) == 1
