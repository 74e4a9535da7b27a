"""The votes compare large frozen parameters in slices, which together miss no change."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from ftkit.core.drift import digest_of
from ftkit.core.model import FRESH, Quorum, QuorumMember, Version
from ftkit.core.rank import Rank
from ftkit.runtime.checks.frozen_sums import FrozenSums, _sum_slice
from ftkit.runtime.state import digest
from ftkit.runtime.state.registry import StateRegistry

EVERY = 7


@pytest.fixture
def member(monkeypatch):
    monkeypatch.setattr(digest, "_LARGE_TOTAL", 0)
    model, state = nn.ParameterList([torch.randn(1 << 18), torch.randn(513, 517).t()]), StateRegistry()
    state.declare_model(model.requires_grad_(False))
    rank = Rank("a", digest_every=EVERY)
    rank.offer(Quorum(id=1, members=tuple(QuorumMember(name, "i", FRESH) for name in "ab")))
    rank.met([max(number, 0) for number in rank.greeting()])
    collectives = SimpleNamespace(finite=True, failed=False)
    step = SimpleNamespace(rank=rank, shardings_differ=False, num_copies=lambda: 2, collectives=collectives)
    step.quorums = SimpleNamespace(comparer=SimpleNamespace(note_frozen=lambda parameters: None))
    feature = FrozenSums(state, step)

    def hashes():
        found = []
        for number in range(EVERY, 2 * EVERY):
            rank.version = Version(1, number)
            found.append(feature.ballot().digest)
        return found

    return SimpleNamespace(
        model=model, state=state, rank=rank, collectives=collectives, hashes=hashes, ballot=feature.ballot
    )


@pytest.mark.parametrize(("tensor", "index"), [(0, 0), (0, -1), (0, 37449), (1, (0, 0)), (1, (-1, -1))])
def test_a_change_shows_in_one_vote_of_each_period(member, tensor, index):
    before = member.hashes()
    member.model[tensor].data[index] += 1
    assert sum(old != new for old, new in zip(before, member.hashes(), strict=True)) == 1


@pytest.mark.parametrize("finite", [True, False])
def test_a_votes_digest_omits_them_unless_the_gradients_are_not_finite(member, finite):
    member.hashes()
    member.collectives.finite = finite
    assert member.state.digest(member.ballot().covered) == digest.digest([] if finite else member.model, [])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8, torch.complex128])
@pytest.mark.parametrize("count", [1, EVERY, 100])
def test_a_slice_has_the_checksum_of_its_elements(dtype, count):
    """Some of these slices are empty, and most are not aligned."""
    matrix = (50 * torch.randn(10, 9)).to(dtype)[1:]
    for tensor, rows in ((matrix, matrix.view(-1)), (matrix.t(), matrix.t())):
        for index in range(count):
            part = rows[len(rows) * index // count : len(rows) * (index + 1) // count]
            assert digest_of(filter(None, [_sum_slice(tensor, index, count)])) == digest.checksum([part])
