"""The arithmetic that assigns samples to ranks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.data.samples.stream import Stream
from ftkit.errors import ConfigError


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
