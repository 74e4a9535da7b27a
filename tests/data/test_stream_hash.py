"""The hash by which a resume recognizes a stream's next batch follows its values, and not their text."""

import pytest
import torch

from ftkit.data.discovery.stream_check import hash_of

ROWS = torch.arange(1.0, 13.0).reshape(4, 3) / 7


@pytest.mark.parametrize("other", [-ROWS, ROWS.flip(0), ROWS + 0.01], ids=["signs", "order", "values"])
def test_a_changed_batch_has_another_hash(other):
    assert hash_of({"x": other, "text": ["a"]}) != hash_of({"x": ROWS, "text": ["a"]})


def test_the_hash_ignores_print_options_rounding_and_the_order_of_keys():
    """A resume would otherwise refuse an unchanged stream."""
    before = hash_of({"x": ROWS, "text": ["a"]})
    torch.set_printoptions(precision=1)
    try:
        assert hash_of({"text": ["a"], "x": ROWS + 1e-7}) == before
    finally:
        torch.set_printoptions(profile="default")
