"""Tests of how a model is split into fragments, and when each fragment is averaged."""

from __future__ import annotations

import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from ftkit.errors import ConfigError
from ftkit.local.fragments import FragmentSchedule, fragments_of, partition


@given(st.integers(1, 200), st.integers(1, 12))
@pytest.mark.slow
def test_each_fragment_is_averaged_once_in_sync_every_steps(sync_every: int, fragments: int) -> None:
    if fragments > sync_every:
        with pytest.raises(ConfigError, match="at least the number of fragments"):
            FragmentSchedule(sync_every, fragments)
        return
    schedule = FragmentSchedule(sync_every, fragments)
    for first in range(3 * fragments):
        numbers = range(first, first + fragments)
        assert sorted(map(schedule.fragment, numbers)) == list(range(fragments))
        assert sum(map(schedule.interval, numbers)) == sync_every


def test_a_delay_must_end_before_the_next_round() -> None:
    assert FragmentSchedule(7, 2, 2).delay == 2
    with pytest.raises(ConfigError, match="less than 3, the number of inner steps"):
        FragmentSchedule(7, 2, 3)


@given(st.lists(st.integers(1, 30), min_size=1, max_size=7), st.integers(1, 3))
def test_fragments_are_of_about_equal_size(sizes: list[int], num: int) -> None:
    """The largest fragment is within 4/3 of the optimum, and each tensor appears once."""
    parts = partition(sizes, num)
    assert sorted(i for part in parts for i in part) == list(range(len(sizes)))
    best = min(
        max(sum(s for s, home in zip(sizes, homes, strict=True) if home == p) for p in range(num))
        for homes in itertools.product(range(num), repeat=len(sizes))
    )
    assert 3 * max(sum(sizes[i] for i in part) for part in parts) <= 4 * best


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inside = nn.Embedding(10, 4)
        self.middle = nn.Linear(4, 4)
        self.outside = nn.Linear(4, 10, bias=False)
        self.outside.weight = self.inside.weight


def test_tied_parameters_count_once() -> None:
    model = Tied()
    (fragment,) = fragments_of(model, model.parameters())
    assert fragment.names == ("inside.weight", "middle.weight", "middle.bias")
    parts = fragments_of(model, model.parameters(), 3)
    assert sorted(name for part in parts for name in part.names) == sorted(fragment.names)


def test_a_parameter_in_two_fragments_is_refused_by_name() -> None:
    model = Tied()
    with pytest.raises(ConfigError, match=r"0\.weight and 2\.weight are the same parameter in two fragments"):
        fragments_of([model.inside, model.middle, model.outside], model.parameters())


def test_a_trained_parameter_in_no_fragment_is_refused() -> None:
    """The replicas would silently diverge in that parameter."""
    model = Tied()
    with pytest.raises(ConfigError, match=r"of shape \[4, 4\], is in no fragment.*affected parameters: 2"):
        fragments_of([model.inside], model.parameters())


def test_a_parameter_that_requires_a_gradient_must_be_in_an_optimizer() -> None:
    """Otherwise an optimizer that ftkit does not know could train it differently on each replica."""
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    with pytest.raises(ConfigError, match=r"^0\.weight requires a gradient.*\(affected parameters: 2\)"):
        fragments_of(model, model[1].parameters())


def test_frozen_parameters_are_not_averaged() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2))
    (fragment,) = fragments_of(model, model[1].parameters())
    assert fragment.names == ("1.weight", "1.bias")
    assert [list(b.shape) for b in fragment.buffers] == [[2], [2]], "the counter of batches stays"


def test_more_fragments_than_tensors_are_refused() -> None:
    model = nn.Linear(2, 2)
    with pytest.raises(ConfigError, match="fragment 2 of 3 has no trained parameter"):
        fragments_of(model, model.parameters(), 3)
    with pytest.raises(ConfigError, match="not both"):
        fragments_of([model, nn.Linear(1, 1)], [torch.ones(1)], 2)


def test_a_fragment_follows_a_replaced_buffer_and_leaves_a_resized_one_alone():
    model = nn.BatchNorm1d(3)
    (fragment,) = fragments_of(model, model.parameters())
    model.running_mean = torch.ones(3)
    model.running_var.resize_(5)
    *_, mean, variance = fragment.tensors
    assert mean is model.running_mean
    assert variance.shape == (3,)
