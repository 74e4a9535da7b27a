"""The ledger assigns every byte once, reassigns it only when needed, and detects when all have arrived."""

from __future__ import annotations

import random

import numpy as np
import pytest

from transport.joiner.ledger import Checklist, Extent


@pytest.mark.parametrize("seed", range(30))
def test_whatever_sources_do_each_byte_arrives_and_is_verified(seed: int) -> None:
    rng = random.Random(seed)
    chunk, size = 10, rng.randint(0, 400)
    ledger = Checklist(size, chunk)
    count = -(-size // chunk)
    content, known, wrong = bytearray(size), set(), 0
    steps = 0
    while not ledger.complete:
        steps += 1
        assert steps < 10_000
        missing = [i for i in range(count) if i not in known]
        if missing and rng.random() < 0.3:
            known.add(missing[0])
            verdict = ledger.expect(missing[0], b"right")
            if verdict is not None:
                ledger.verify(missing[0]) if verdict else ledger.reject(missing[0])
        source = rng.choice("abc")
        extent = ledger.take(source, "abc", 3)
        if extent is None:
            continue
        first = extent.start // chunk
        stop = rng.randint(first, -(-extent.end // chunk))
        for done in range(first, stop):
            content[slice(*ledger.bounds(done))] = bytes([1]) * (ledger.bounds(done)[1] - done * chunk)
            bad = wrong < 5 and rng.random() < 0.2
            wrong += bad
            verdict = ledger.hashed(done, source, b"wrong" if bad else b"right")
            if verdict is not None:
                ledger.verify(done) if verdict else ledger.reject(done)
        ledger.give_back(min(size, stop * chunk), extent.end)
    assert all(content)
    assert not ledger.open.any()
    assert ledger.take("a", "abc", 3) is None


def test_extents_end_at_chunk_boundaries_and_are_divided_among_workers() -> None:
    ledger = Checklist(1000, 10)
    sizes = []
    while (extent := ledger.take("a", "a", 4)) is not None:
        assert extent.start % 10 == 0
        sizes.append(extent.end - extent.start)
    assert sizes[0] == 80
    assert sizes[-1] == 10, "the last ones are small, so that all sources end together"


def test_a_rejected_chunk_goes_to_another_source_if_there_is_one() -> None:
    ledger = Checklist(10, 10)
    ledger.expect(0, b"right")
    assert ledger.take("a", "ab", 2) is not None
    assert ledger.hashed(0, "a", b"wrong") is False
    assert ledger.reject(0) == "a"
    assert ledger.take("a", "ab", 2) is None
    assert ledger.take("b", "ab", 2) is not None
    ledger.give_back(0, 10, {"a"})
    assert ledger.take("a", "a", 2) is not None, "there is no other any more"


def test_only_allowed_chunks_are_handed_out_beginning_with_the_first_one_wanted() -> None:
    """Joiners start at different chunks, and a joiner with only some chunks is asked only for those."""
    ledger = Checklist(100, 10, first=6)
    some = np.zeros(10, np.bool_)
    some[[1, 2, 7, 9]] = True
    assert ledger.take("a", "a", 1, some) == Extent(70, 80)
    assert ledger.take("a", "a", 1, some) == Extent(90, 100)
    assert ledger.take("a", "a", 1) == Extent(60, 70)
    assert ledger.take("a", "a", 1, ~some) == Extent(80, 90)
    assert ledger.take("a", "a", 1, some) == Extent(10, 30)
    assert ledger.take("a", "a", 1, some) is None
