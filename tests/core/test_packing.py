"""A MAX all-reduce of packed records yields the maximum or the minimum of each field, as its name says."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core.packing import pack, unpack
from ftkit.core.status import Greeting, GroupStatus
from ftkit.core.vote import Ballot, RankVerdict


@pytest.mark.parametrize("kind", [Ballot, RankVerdict, GroupStatus, Greeting])
@settings(max_examples=20)
@given(st.data())
def test_each_field_is_reduced_as_its_name_says(kind, data):
    one = st.tuples(*[st.integers(-(2**62), 2**62)] * len(kind._fields)).map(kind._make)
    records = data.draw(st.lists(one, min_size=1, max_size=3))
    reduced = unpack(kind, [max(column) for column in zip(*map(pack, records), strict=True)])
    for name in kind._fields:
        choose = min if name.startswith("min_") else max
        assert getattr(reduced, name) == choose(getattr(record, name) for record in records)
