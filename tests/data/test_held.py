"""Samples that are assigned ahead are each used once, even if members join, leave or are slow."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.place import StreamPosition, num_positions, slice_spans
from ftkit.data.samples.allocator import Allocated, SampleAllocator
from ftkit.data.samples.held import Allocation, HeldProgress
from ftkit.data.samples.stream import Stream
from ftkit.errors import ConfigError, JobMismatch

events = st.lists(
    st.tuples(
        st.sets(st.sampled_from("abcde"), min_size=1),  # the members
        st.lists(st.integers(0, 30), min_size=5, max_size=5),  # samples drawn since the last round
        st.integers(0, 40),  # how many samples each member wants to hold
    ),
    max_size=25,
)


def positions(spans: object) -> list[int]:
    return list(chain.from_iterable(range(*span) for span in spans))  # type: ignore[attr-defined]


@given(events, st.integers(1, 400))
def test_each_sample_is_trained_on_once(story: list[tuple[set[str], list[int], int]], total: int) -> None:
    allocation = Allocation()
    done: Counter[int] = Counter()
    for members, drawn, wants in story:
        reports = {}
        for name, number in zip("abcde", drawn, strict=True):
            if name in members:
                mine = slice_spans(allocation.held.get(name, ()), 0, number)
                done.update(positions(mine))
                reports[name] = HeldProgress(num_positions(mine), wants)
        allocation = allocation.next(reports, total)
        held = positions(chain.from_iterable(allocation.held.values()))
        assert len(held) == len(set(held)), "held by two"
        assert set(allocation.held) == set(reports)
        assert not done.keys() & set(held)
        assert allocation.trained().num_trained == len(done)
    while not allocation.finished(total):  # one member does the rest
        mine = allocation.held.get("a", ())
        done.update(positions(mine))
        allocation = allocation.next({"a": HeldProgress(num_positions(mine), 7)}, total)
    assert done == Counter(range(total))


def test_the_last_samples_are_shared_evenly() -> None:
    """Otherwise the first member would train on all remaining samples while its peers wait."""
    allocation = Allocation(StreamPosition(90)).next({name: HeldProgress(0, 40) for name in "abc"}, 100)
    assert sorted(num_positions(spans) for spans in allocation.held.values()) == [3, 3, 4]
    assert not allocation.finished(100)


def test_at_the_end_at_most_one_member_gets_less_than_a_batch() -> None:
    """A single sample is too few for BatchNorm."""
    for left, parts in ((41, [8, 16, 17]), (50, [16, 16, 18]), (9, [0, 0, 9])):
        reports = {name: HeldProgress(0, 16, batch=8) for name in "abc"}
        allocation = Allocation(StreamPosition(100 - left)).next(reports, 100)
        assert [num_positions(allocation.held[name]) for name in "abc"] == parts


def test_the_last_batch_of_a_member_has_more_than_one_sample() -> None:
    allocator = SampleAllocator("a", 1, lambda: None).open(
        Stream(33), batch_size=8, group_rank=0, group_world_size=1
    )
    allocator.adopt(Allocated(Allocation().next({"a": HeldProgress(0, 33, batch=8)}, 33), (34, 1)))
    draws = [allocator.draw() for _ in range(5)]
    assert [draw.weight for draw in draws if draw] == [8, 8, 8, 7, 2]


def test_an_endless_stream_assigns_as_many_samples_as_requested() -> None:
    allocation = Allocation().next({"a": HeldProgress(0, 10), "b": HeldProgress(0, 5)}, None)
    assert allocation.held == {"a": ((0, 10),), "b": ((10, 15),)}
    allocation = allocation.next({"b": HeldProgress(2, 8)}, None)
    assert allocation.held == {"b": ((12, 15), (0, 5))}, "returned samples come first"
    assert allocation.trained() == StreamPosition(15, ((0, 10), (12, 15)))


def test_a_rank_outside_its_group_is_refused() -> None:
    with pytest.raises(ConfigError, match="group_rank is 2"):
        SampleAllocator("a", 1, lambda: None).open(Stream(8), batch_size=4, group_rank=2, group_world_size=2)


def test_a_position_in_another_stream_is_refused() -> None:
    """As in synchronous training, the same positions denote other samples in another order."""

    def allocator(stream: Stream) -> SampleAllocator:
        return SampleAllocator("a", 1, lambda: None).open(
            stream, batch_size=4, group_rank=0, group_world_size=1
        )

    saved = {**allocator(Stream(100, seed=1)).state_dict(), "position": 40, "holes": [[8, 12]]}
    for other, what in ((Stream(101, seed=1), "length"), (Stream(100, seed=2), "seed")):
        with pytest.raises(JobMismatch, match=what):
            allocator(other).load_state_dict(saved)
    same = allocator(Stream(100, seed=1))
    same.load_state_dict(saved)
    assert same.place == StreamPosition(40, ((8, 12),))
