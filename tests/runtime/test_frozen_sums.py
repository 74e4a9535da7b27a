"""Sums from a background thread shorten the vote's digest, and never hide a change."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from ftkit.core.model import FRESH, Quorum, QuorumMember, Version
from ftkit.core.rank import Phase, Rank
from ftkit.runtime.features.frozen_sums import FrozenSums
from ftkit.runtime.state import digest
from ftkit.runtime.state.registry import StateRegistry
from transport.threadpool import ThreadPool


@pytest.mark.parametrize("phase", [Phase.COMPUTING, Phase.COMPARING])
def test_only_the_vote_uses_the_sums_and_only_for_tensors_that_never_changed(monkeypatch, phase):
    monkeypatch.setattr(digest, "_LARGE_TOTAL", 0)
    model, state = nn.ParameterList(torch.randn(1 << 18) for _ in range(3)), StateRegistry()
    state.declare_model(model.requires_grad_(False))
    rank = Rank("a", digest_every=1)
    rank.offer(Quorum(id=1, members=tuple(QuorumMember(name, "i", FRESH) for name in "ab")))
    rank.met([max(number, 0) for number in rank.greeting()])
    summed, original = [], digest._sum
    monkeypatch.setattr(digest, "_sum", lambda tensor: summed.append(1) or original(tensor))
    with ThreadPool() as pool:
        feature = FrozenSums(state, rank, pool)
        for step, changed in enumerate([3, 0, 1, 1]):
            rank.version, rank.phase = Version(1, step), phase
            if step == 2:
                model[1].data[5] += 1
            feature.before_step()
            feature._task.wait()
            if step == 3:  # The thread has already read this tensor.
                model[1].data[5] += 1
            expected = digest.digest(model, [])
            summed.clear()
            assert state.digest() == expected
            assert len(summed) == (changed if phase is Phase.COMPUTING else 3)
