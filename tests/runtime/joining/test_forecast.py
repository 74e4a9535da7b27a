"""A joiner's forecast does not count the frozen weights that it has already loaded as a transfer."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from ftkit.config import Settings
from ftkit.core.join_plan import Conditions, Stages, loss_s
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.joining.copy_source import MIN_PROBE, PROBE, CopySource
from ftkit.runtime.state.registry import StateRegistry

TRAINED, FROZEN = 1 << 10, 8 << 20
"""The bytes of the trained state, and of each of two frozen tensors."""


def state_of(seeds, dtype):
    weights = (
        torch.randn(FROZEN // dtype.itemsize, generator=torch.Generator().manual_seed(s)) for s in seeds
    )
    state = StateRegistry()
    state.declare_model(nn.ParameterList(one.to(dtype) for one in weights).requires_grad_(False))
    return state


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("seeds", "num_missing"), [((0, 1), 0), ((0, 7), 1), ((7, 8), 2)])
def test_only_the_frozen_weights_that_differ_count_as_a_transfer(seeds, num_missing, dtype):
    """The source has served no joiner yet, so only the joiner knows how large the probe should be."""
    answers = {}

    def ask(_, question):
        answers[question] = source.answer(question)
        return answers[question]

    live = SimpleNamespace(transport=SimpleNamespace(ask=ask), nbytes=TRAINED + 2 * FROZEN)
    quorums = SimpleNamespace(
        settings=Settings.resolve({}),
        rank=SimpleNamespace(quorum=object(), held=(1, 1)),
        members=lambda: ("a",),
        timer=SimpleNamespace(has_compiled=False),
        healer=SimpleNamespace(downloads=True),
        mailbox=SimpleNamespace(sources=None),
        progress=None,
        connections=SimpleNamespace(agree=lambda numbers, **_: numbers),
    )
    source = CopySource(live, state_of((0, 1), dtype), quorums, int)
    source.on_commit()
    joiner = CopyAhead(quorums, state_of(seeds, dtype), None, int)
    found = joiner._measure(live, SimpleNamespace(address=""), TRAINED)
    missing = TRAINED + num_missing * FROZEN
    assert len(answers[f"{PROBE}{missing}"]) == max(MIN_PROBE, missing // 32)
    assert (found.transfer_s > found.trained_s) == bool(num_missing)
    assert loss_s(Stages(), found) > found.transfer_s, "the checksums take time too"


@pytest.mark.parametrize(("work_s", "pause_s"), [(0.0, 9.0), (2.0, 7.0), (60.0, 3.0)])
def test_the_members_passes_hide_the_transfer_of_the_moments_and_nothing_else(work_s, pause_s):
    found = Conditions(3, step_s=work_s, work_s=work_s, warm_up_s=0, transfer_s=9, trained_s=9, streamed_s=6)
    assert loss_s(Stages(), found) == pause_s
