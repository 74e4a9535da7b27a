"""A draw gives each position to one rank, and with a plan it does not depend on who is present."""

from collections import Counter
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.draw import BatchRule, Part, SampleRule, make_draw
from ftkit.core.place import Place, StreamPosition
from ftkit.data.samples.taken import Taken, least_of, spans_of


def flat(spans):
    return [p for start, stop in spans for p in range(start, stop)]


@st.composite
def places(draw: st.DrawFn) -> StreamPosition:
    """A position with up to three holes."""
    edges = sorted(draw(st.sets(st.integers(0, 40), max_size=6)))
    holes = tuple(zip(edges[::2], edges[1::2], strict=False))
    return StreamPosition(draw(st.integers(edges[-1] if edges else 0, 60)), holes)


def ranks_of(replicas, size=1):
    return [(replica, rank) for replica in replicas for rank in range(size)]


def listed(draw):
    return [(part.taker[0], part.first, part.weight) for part in draw.parts]


def test_a_shrinking_batch_has_a_slot_for_each_present_rank_and_fillers_at_its_end():
    full = make_draw(Place(0, StreamPosition(4, ((1, 2),))), ranks_of("abc"), 8, BatchRule())
    assert listed(full) == [("a", 1, 1), ("b", 4, 1), ("c", 5, 1)]
    assert (full.after, full.scale, full.is_weighted) == (StreamPosition(6), 1, False)
    short = make_draw(Place(0, full.after), ranks_of("abc"), 8, BatchRule())
    assert listed(short) == [("a", 6, 1), ("b", 7, 1), ("c", 6, 0)]
    assert short.is_weighted
    assert not short.held_by("c")


def test_a_plan_pads_its_last_draw_as_a_distributed_sampler_does():
    draw = make_draw(Place(0, StreamPosition(4)), ranks_of("ac"), 6, BatchRule(3))
    assert listed(draw) == [("a", 4, 1), ("c", 5, 1), ("a", 4, 1)]
    assert (draw.divisor, draw.is_weighted) == (3, False)
    assert [part.slot for part in draw.held_by("a")] == [0]


def test_a_planned_rank_without_a_lane_is_not_in_the_divisor():
    draw = make_draw(Place(), ranks_of("ab"), None, BatchRule(4, served=[3, 0, 1]))
    assert [(taker, weight) for taker, _, weight in listed(draw)] == [("a", 1), ("b", 1), ("a", 0), ("b", 1)]
    assert [draw.parts[slot].first for slot in (3, 0, 1)] == [0, 1, 2]
    assert draw.scale == 2 / 3


def test_a_rank_makes_only_the_parts_that_it_asks_for(monkeypatch):
    """Every rank computes each draw, so its cost must not grow with the plan."""
    made = []
    monkeypatch.setattr("ftkit.core.draw.Part", lambda *fields: made.append(1) or Part(*fields))
    draw = make_draw(Place(index=3), ranks_of(map(str, range(500)), 2), None, BatchRule(8000))
    assert (len(draw.of(("7", 1))), len(draw.held_by(["7"])), draw.loads()["7", 1]) == (8, 16, 8)
    assert len(made) == 8 + 16


def test_replicas_with_their_own_loaders_read_the_same_position():
    draw = make_draw(Place(0, StreamPosition(3)), ranks_of("ab"), 9, BatchRule(is_shared=False))
    assert listed(draw) == [("a", 3, 1), ("b", 3, 1)]
    assert draw.after == StreamPosition(4)


@given(st.integers(1, 8), st.integers(1, 3), st.integers(0, 9), st.integers(1, 30), st.data())
def test_a_plan_changes_only_the_takers_in_an_absence(replicas, size, index, total, data):
    start = Place(2, StreamPosition(data.draw(st.integers(0, total - 1))), index=index)
    present = sorted(data.draw(st.sets(st.sampled_from("abcdefgh"[:replicas]), min_size=1)))
    whole, lacking = (
        make_draw(start, ranks_of(members, size), total, BatchRule(replicas * size))
        for members in ("abcdefgh"[:replicas], present)
    )
    assert [part._replace(taker=None) for part in lacking.parts] == [
        part._replace(taker=None) for part in whole.parts
    ]
    assert (lacking.after, lacking.divisor) == (whole.after, replicas * size)
    loads = Counter(part.taker for part in lacking.parts)
    assert set(loads) == set(ranks_of(present, size))
    assert lacking.loads() == loads
    assert all(lacking.of(one) == [part for part in lacking.parts if part.taker == one] for one in loads)
    assert max(loads.values()) - min(loads.values()) <= 1
    assert all(loads[replica, rank] == loads[replica, 0] for replica, rank in loads)


@st.composite
def costly_draws(draw: st.DrawFn):
    """The arguments of `make_draw` for a job with extra parts. Its ranks may work `together`."""
    size, planned = draw(st.integers(1, 3)), draw(st.integers(1, 8))
    start = Place(2, draw(places()), index=draw(st.integers(0, 9)))
    total = start.within.position + draw(st.integers(1, 30))
    costs = draw(st.lists(st.integers(0, 1000), min_size=total, max_size=total))
    rule = BatchRule(planned * size, cost=costs.__getitem__, together=draw(st.sampled_from([1, size])))
    return start, ranks_of("abcdefgh"[: draw(st.integers(1, planned))], size), total, rule


@given(costly_draws())
def test_costs_change_only_the_takers_of_the_extra_parts(arguments):
    *common, rule = arguments
    dealt, plain = make_draw(*common, rule), make_draw(*common, rule._replace(cost=None))
    assert [part._replace(taker=None) for part in dealt.parts] == [
        part._replace(taker=None) for part in plain.parts
    ]
    assert (dealt.after, dealt.scale, dealt.loads()) == (plain.after, plain.scale, plain.loads())
    shares = [dealt.of(rank) for rank in dealt.ranks]
    assert sorted(part for share in shares for part in share) == [*dealt.parts]
    assert all(part.taker == rank for rank, share in zip(dealt.ranks, shares, strict=True) for part in share)
    assert [share[0] for share in shares] == plain.parts[: len(shares)], "each rank keeps its own part"
    assert dealt.held_by("a") == [part for part in dealt.parts if part.taker[0] == "a" and not part.is_copy]
    for number, share in enumerate(shares):  # Ranks that work together run consecutive slots in each pass.
        offset = number % rule.together
        assert [part.slot - offset for part in share] == [part.slot for part in shares[number - offset]]


@given(costly_draws())
def test_no_rank_would_gain_by_handing_its_cheapest_extra_part_to_another(arguments):
    *common, rule = arguments
    draw = make_draw(*common, rule._replace(together=1))
    costs = [[rule.cost(part.first) for part in draw.of(rank)] for rank in draw.ranks]
    assert all(own + sum(extra) - min(extra) <= min(map(sum, costs)) for own, *extra in costs if extra)


@given(costly_draws(), st.sampled_from([0.0, 0.1, 7.0]))
def test_equal_costs_deal_the_parts_in_turn(arguments, cost):
    *common, rule = arguments
    dealt, plain = (make_draw(*common, rule._replace(cost=one)) for one in (lambda _: cost, None))
    assert [*dealt.parts] == [*plain.parts]


@pytest.mark.parametrize(
    ("costs", "size", "takers"),
    [([1, 1, 1, 1, 1, 4], 1, "abbbba"), ([5, 0, 3, 3, 1, 1, 1, 1], 2, "aabbbbbb")],
    ids=["the costliest part goes first", "ranks that work together wait for the slowest"],
)
def test_a_deal_by_cost_evens_out_the_work(costs, size, takers):
    rule = BatchRule(len(costs), cost=costs.__getitem__, together=size)
    assert (
        "".join(part.taker[0] for part in make_draw(Place(), ranks_of("ab", size), None, rule).parts)
        == takers
    )


@given(
    place=places(),
    rest=st.integers(1, 60),
    batch_size=st.integers(1, 9),
    replicas=st.integers(1, 6),
    size=st.integers(1, 3),
)
def test_the_ranks_samples_are_disjoint_whole_and_nearly_equal(place, rest, batch_size, replicas, size):
    """Each sample is taken by exactly one rank, in the stream's last batch too; holes come first."""
    ranks = ranks_of("abcdef"[:replicas], size)
    total = place.position + rest
    full = batch_size * len(ranks)
    rule = SampleRule(full, batch_size, least_of(batch_size), size)
    views = [Taken(Place(0, place), ranks, total, rule, me) for me in ranks]
    to_do = flat(place.holes) + list(range(place.position, total))
    number = min(full, len(to_do)) - (batch_size > 2 and len(to_do) == full + 1)
    assert [p for view in views for p in flat(view.mine)] == to_do[:number], "never is a single sample left"
    draw = views[0].draw
    assert all(view.draw == draw for view in views)
    # In the last batch a rank may take no sample instead of a single one.
    counts = [part.weight for part in draw.parts if part.weight or rule.least == 1]
    assert max(counts) - min(counts) <= 1
    assert max(counts) <= batch_size
    if batch_size > 2 and size == 1 and number > 1:
        assert min(counts) > 1, "a BatchNorm refuses a single sample"
    if number >= 2 * len(ranks):
        assert len(counts) == len(ranks)
    assert draw.is_weighted == (number < full)
    assert flat(draw.after.holes) + list(range(draw.after.position, total)) == to_do[number:]
    assert all(len(flat(part.position)) == (part.weight or min(rule.least, number)) for part in draw.parts)
    for at, replica in enumerate("abcdef"[:replicas]):
        group = views[at * size : (at + 1) * size]
        held = spans_of(draw.held_by(replica))
        assert flat(held) == [p for view in group for p in flat(view.mine)]
        assert {view.weight for view in group} == {len(flat(held))}
        for view in group if held else ():
            # The mean over ranks of (scale × mean over the rank's samples) is the mean over the samples.
            [part] = view.parts
            assert view.loss_scale(part) / size == pytest.approx(part.weight / view.weight)
        again = draw.after.without(held)
        assert again.num_trained == draw.after.num_trained - group[0].weight
        assert again.without(()) == again


def test_consecutive_draws_of_samples_cover_the_stream():
    start = Place(0, StreamPosition(5, ((1, 2), (3, 4))))
    taken = Taken(start, ranks_of("ab"), 20, SampleRule(6, 3, 2), ("b", 0))
    assert [flat(part.position) for part in taken.parts_from(0)] == [[6, 7, 8], [12, 13, 14], [18, 19]]


def test_a_stream_with_few_samples_per_step_reaches_its_end():
    """The second to last batch must not be shortened to nothing when a rank could take more samples."""
    taken = Taken(Place(), ranks_of("a"), 4, SampleRule(1, 8, 2), ("a", 0))
    assert [flat(part.position) for part in islice(taken.parts_from(0), 9)] == [[0], [1], [2], [3]]
