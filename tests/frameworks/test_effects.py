"""A change to the script's objects is noticed wherever it is, and what was not read is never unchanged."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.errors import ConfigError
from ftkit.preparation.evaluation.effects import MOST_VALUES, effects_on


def long_list():
    values = [0] * 5000
    return values, lambda: values.__setitem__(-1, 1)


def deep_list():
    root = outputs = []
    for _ in range(20):
        root = SimpleNamespace(inner=root)
    return root, lambda: outputs.append(1)


def long_array():
    array = np.zeros((2, 100_000))[:, ::2]
    return array, lambda: array[-1].__setitem__(-1, 1)


def array_of_lists():
    array = np.array([[], [0]], dtype=object)
    return array, lambda: array[0].append(1)


def inference_tensor():
    with torch.inference_mode():
        total = torch.zeros(3)
    return total, torch.inference_mode()(lambda: total.add_(1))


@pytest.mark.parametrize("create", [long_list, deep_list, long_array, array_of_lists, inference_tensor])
def test_two_descriptions_are_equal_until_the_value_changes(create):
    root, change = create()
    before = effects_on([root])
    assert effects_on([root]) == before
    change()
    assert effects_on([root]) != before


@pytest.mark.parametrize("root", [[0] * 101, [[0] * 10 for _ in range(10)], np.zeros(100_000)])
def test_what_exceeds_the_limit_never_counts_as_unchanged(root):
    assert effects_on([root], most=100) != effects_on([root], most=100)
    assert effects_on([root], most=1000) == effects_on([root], most=1000)


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning issues warnings
@pytest.mark.parametrize("changes", [False, True])
def test_a_large_value_that_cannot_be_sent_is_refused_only_if_it_changes(changes, tmp_path):
    from ftkit.lightning import FtkitStrategy
    from tests.support.lightning_module import Module, lightning

    table = SimpleNamespace(counts=[0] * (MOST_VALUES + 1))

    class Counting(Module):
        def on_train_batch_end(self, *_):
            table.counts[-1] += changes

        def on_save_checkpoint(self, checkpoint):
            checkpoint["table"] = table

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    saving = {"checkpoint_dir": tmp_path, "checkpoint_every": 1}
    strategy = FtkitStrategy(alone=True, handle_sigterm=False, **saving)
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, max_steps=6, **quiet)
    with pytest.raises(ConfigError, match="would forget the checkpoint entry") if changes else nullcontext():
        trainer.fit(Counting(None), DataLoader([(torch.ones(4), torch.ones(1))] * 8))
