"""The arithmetic that assigns samples to ranks."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.data.stream import Draw, Part, Span, Stream, StreamPosition
from ftkit.errors import ConfigError


def flat(spans: Iterable[Span]) -> list[int]:
    return [p for start, stop in spans for p in range(start, stop)]


@st.composite
def places(draw: st.DrawFn) -> StreamPosition:
    """A position with up to three holes."""
    edges = sorted(draw(st.sets(st.integers(0, 40), max_size=6)))
    holes = tuple(zip(edges[::2], edges[1::2], strict=False))
    return StreamPosition(draw(st.integers(edges[-1] if edges else 0, 60)), holes)


@given(
    place=places(),
    rest=st.integers(1, 60),
    batch_size=st.integers(1, 9),
    replicas=st.integers(1, 6),
    ranks=st.integers(1, 3),
)
def test_the_shares_of_a_batch_are_disjoint_whole_and_nearly_equal(
    place: StreamPosition, rest: int, batch_size: int, replicas: int, ranks: int
) -> None:
    """Each sample is taken by exactly one rank, in the stream's last batch too; holes come first."""
    num_slots, total = replicas * ranks, place.position + rest
    draws = [
        Draw.at(place, batch_size=batch_size, num_slots=num_slots, slot=i, ranks=ranks, total=total)
        for i in range(num_slots)
    ]
    to_do = flat(place.holes) + list(range(place.position, total))
    taken = [p for d in draws for p in flat(d.mine)]
    full = batch_size * num_slots
    number = min(full, len(to_do)) - (batch_size > 2 and len(to_do) == full + 1)
    assert taken == to_do[:number], "never is a single sample left"
    # In the last batch a rank may take no sample instead of a single one.
    counts = [d.num_mine for d in draws if d.num_mine or d.least == 1]
    assert max(counts) - min(counts) <= 1
    assert max(counts) <= batch_size
    if batch_size > 2 and ranks == 1 and number > 1:
        assert min(counts) > 1, "a BatchNorm refuses a single sample"
    if number >= 2 * num_slots:
        assert len(counts) == num_slots
    assert len({(d.after, d.short) for d in draws}) == 1
    after = draws[0].after
    assert flat(after.holes) + list(range(after.position, total)) == to_do[number:]
    assert all(len(flat(Part(d, 0).loaded)) == (d.num_mine or min(d.least, number)) for d in draws)
    for r in range(replicas):
        group = draws[r * ranks : (r + 1) * ranks]
        assert flat(draws[0].of_replica(r)) == [p for d in group for p in flat(d.mine)]
        assert {d.weight for d in group} == {sum(d.num_mine for d in group)}
        if group[0].weight and ranks > 1:
            # The mean over ranks of (scale × mean over the rank's samples) is the mean over the samples.
            assert all(d.loss_scale / ranks == pytest.approx(d.num_mine / group[0].weight) for d in group)
        again = after.without(draws[0].of_replica(r))
        assert again.num_trained == after.num_trained - group[0].weight
        assert again.without(()) == again


def test_consecutive_draws_cover_the_stream() -> None:
    draw: Draw | None = Draw.at(
        StreamPosition(5, ((1, 2), (3, 4))), batch_size=3, num_slots=2, slot=1, total=20
    )
    seen = []
    while draw is not None:
        seen.append((draw.batch, flat(draw.mine)))
        draw = draw.following()
    assert seen == [
        (((1, 2), (3, 4), (5, 9)), [6, 7, 8]),
        (((9, 15),), [12, 13, 14]),
        (((15, 20),), [18, 19]),
    ]


def test_a_stream_with_few_samples_per_step_reaches_its_end() -> None:
    """The second to last batch must not be shortened to nothing when a rank could take more samples."""
    draw: Draw | None = Draw.at(StreamPosition(), batch_size=8, size=1, num_slots=1, slot=0, total=4)
    seen = []
    while draw is not None and len(seen) < 9:
        seen.append(draw.batch)
        draw = draw.following()
    assert seen == [((i, i + 1),) for i in range(4)]


@given(st.integers(1, 40), st.integers(0, 2**62), st.data())
def test_every_epoch_is_a_permutation_and_a_batch_may_span_two_epochs(
    length: int, seed: int, data: st.DataObject
) -> None:
    stream = Stream(length, seed=seed)
    whole = stream.indices([(0, 3 * length)])
    for k in range(3):
        assert sorted(whole[k * length : (k + 1) * length]) == list(range(length))
    lo = data.draw(st.integers(0, 3 * length))
    hi = data.draw(st.integers(lo, 3 * length))
    assert Stream(length, seed=seed).indices([(lo, hi), (0, lo)]) == whole[lo:hi] + whole[:lo]


def test_seed_and_data_epoch_each_change_the_order() -> None:
    """If they were added, seed 1 in epoch 0 would repeat seed 0 in epoch 1."""
    n = 50
    orders = [
        tuple(Stream(n, seed=seed).indices([(e * n, (e + 1) * n)])) for seed in range(3) for e in range(3)
    ]
    assert len(set(orders)) == 9
    assert Stream(n, shuffle=False).indices([(n, 2 * n)]) == list(range(n))


def test_impossible_streams_are_refused() -> None:
    with pytest.raises(ConfigError, match="empty"):
        Stream(0)
    with pytest.raises(ConfigError, match="epochs"):
        Stream(5, epochs=0)
