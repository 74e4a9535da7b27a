"""Whatever happens to the steps, each position is trained on once or is counted as skipped."""

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core.draw import BatchRule, make_draw
from ftkit.core.ledger import Deal, Ledger
from ftkit.core.place import Place
from ftkit.core.triage import Data

STEPS = st.lists(
    st.tuples(
        st.lists(st.sampled_from("abcd"), min_size=1, unique=True),
        st.integers(1, 3),
        st.sampled_from(["commit", "commit", "abort", "death", "skip", "look", "resume"]),
    ),
    max_size=25,
)


def limited(place, planned):
    """Let only the number of draws end the loop."""
    return place.limited(planned, (10**9, 0))


def draw(ledger, members, total, planned):
    """Give each member one position, and return the start and the (member, epoch, position) triples."""
    while ledger.head.within.ended(total):
        ledger.draw(limited(ledger.head, planned).wrapped(total))
    start = limited(ledger.head, planned)
    drawn = make_draw(start, [(member, 0) for member in members], total, BatchRule())
    ledger.draw(start.drawn(drawn.after).wrapped(total), Deal(drawn))
    return start, [(part.taker[0], start.epoch, part.first) for part in drawn.held_by(members)]


def run(steps, total, planned):
    ledger, trained, skipped, starts = Ledger(), Counter(), set(), []
    for members, num_draws, event in [*steps, *[(["a"], 1, "commit")] * 4 * total]:
        before = ledger.place
        draws = [draw(ledger, members, total, planned) for _ in range(num_draws)]
        held = [triple for _, triples in draws for triple in triples]
        if event == "commit" or (event == "death" and ledger.after.epoch == before.epoch):
            voters = members[event == "death" :]
            ledger.commit(voters)
            trained.update(triple[1:] for triple in held if triple[0] in voters)
            starts += [start for start, _ in draws]
            continue
        if event == "look":
            ledger.put_back()
        elif event == "resume" and not ledger.proposed:
            ledger = Ledger()
            ledger.move_to(before)
        else:
            if event == "skip":
                ledger.propose(ledger.held_by(members[:1]))
                skipped |= {triple[1:] for triple in held if triple[0] == members[0]}
            ledger.abort()
            ledger.agree(ledger.proposed)
        assert ledger.place == before
    return ledger.place, trained, skipped, starts


@settings(deadline=None)
@given(STEPS, st.integers(1, 9), st.none() | st.integers(1, 5))
def test_each_position_is_trained_on_once_or_skipped(steps, total, planned):
    place, trained, skipped, _ = run(steps, total, planned)
    passed = [divmod(at, total) for at in range(place.epoch * total + place.within.position)]
    assert sorted([*trained.elements(), *skipped]) == passed
    assert place.num_skipped == len(skipped)


@settings(deadline=None)
@given(STEPS, st.integers(1, 9), st.integers(1, 5))
def test_each_planned_loop_has_the_planned_number_of_draws(steps, total, planned):
    starts = run(steps, total, planned)[3]
    assert [(start.loop, start.index) for start in starts] == [divmod(i, planned) for i in range(len(starts))]


def test_the_batch_of_a_dead_replica_with_its_own_data_is_not_drawn_again():
    ledger = Ledger()
    drawn = make_draw(Place(), [("a", 0), ("b", 0)], None, BatchRule(is_shared=False))
    ledger.draw(Place().drawn(drawn.after), Deal(drawn, mobility=Data.FIXED))
    ledger.commit("a")
    assert ledger.place.first_needed == 1
