"""The hash of the hyperparameters differs exactly when the replicas' updates would differ."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from ftkit.runtime.state.hyperparameters import Hyperparameters
from ftkit.runtime.state.objects import load_object, save_object


def hashed(*, exempt: bool = False, **entries: Any) -> int:
    first, second = torch.nn.Linear(1, 1).parameters()
    optimizer = torch.optim.AdamW([{"params": [first]}, {"params": [second]}], lr=0.5)
    optimizer.param_groups[1].update(entries)
    return Hyperparameters().hash([optimizer], {second} if exempt else set(), may_wait=False)


@pytest.mark.parametrize(
    "entries",
    [{"lr": 0.25}, {"lr": torch.tensor(0.25)}, {"betas": (0.9, 0.5)}, {"maximize": True}, {"eps": 1}],
    ids=str,
)
def test_a_value_that_changes_the_update_changes_the_hash(entries: dict[str, Any]) -> None:
    assert hashed(**entries) != hashed()
    assert hashed(**entries, exempt=True) == hashed(exempt=True)


@pytest.mark.parametrize(
    "entries",
    [
        {"lr": torch.tensor(0.5)},
        {"lr": np.float32(0.5)},
        {"betas": [0.9, 0.999]},
        {"fused": True},
        {"loss": 3},
    ],
    ids=str,
)
def test_another_type_a_kernel_choice_or_a_local_statistic_is_no_difference(entries: dict[str, Any]) -> None:
    assert hashed(**entries) == hashed()


def test_values_whose_python_hash_depends_on_the_process_are_not_hashed() -> None:
    assert len({hashed(eps=value) for value in (None, "auto", float("nan"), print)}) == 1


def test_a_rate_on_a_device_is_not_read_in_an_ordinary_step() -> None:
    """Reading a meta tensor raises an error, where reading a GPU's tensor would stall the step."""
    assert hashed(lr=torch.empty((), device="meta")) == hashed(lr=None)


class Plateau:
    """A wrapper that saves only a part of its scheduler's state, as timm's PlateauLRScheduler does."""

    def __init__(self) -> None:
        optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
        self.inner = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)

    def state_dict(self) -> dict[str, float]:
        return {"best": self.inner.best}

    def load_state_dict(self, state: dict[str, float]) -> None:
        (self.inner.best,) = state.values()


def test_a_joiner_learns_how_long_a_wrapped_plateau_has_lasted() -> None:
    """Otherwise it would lower its learning rate later than its peers."""
    source, joiner = Plateau(), Plateau()
    for _ in range(3):
        source.inner.step(1.0)
    load_object(joiner, save_object(source))
    assert (joiner.inner.best, joiner.inner.num_bad_epochs) == (1.0, 2)
