"""Tests of which models and optimizers allow replica groups with different numbers of ranks."""

from __future__ import annotations

import pytest
import torch

from ftkit.runtime.state.sharding import is_elementwise, sharding_of


def test_a_single_rank_holds_the_whole_model_and_several_ranks_must_describe_their_shards() -> None:
    """A plain parameter may hold different values on different ranks of a group."""
    parameters = list(torch.nn.Linear(3, 2).parameters())
    assert sharding_of(parameters, alone=True)
    assert sharding_of(parameters, alone=True) != sharding_of(parameters[:1], alone=True)
    assert not sharding_of(parameters, alone=False)


class Own(torch.optim.AdamW):
    """An optimizer subclass whose update rule ftkit does not know."""


@pytest.mark.parametrize(
    ("kind", "dtype", "is_one"),
    [
        (torch.optim.AdamW, torch.bfloat16, True),
        (torch.optim.SGD, torch.float32, True),
        (torch.optim.SGD, torch.bfloat16, False),
        (torch.optim.Adafactor, torch.float32, False),
        (Own, torch.float32, False),
    ],
)
def test_only_known_elementwise_optimizers_are_accepted(
    kind: type[torch.optim.Optimizer], dtype: torch.dtype, is_one: bool
) -> None:
    """With other optimizers, the result would depend on how a tensor is sharded."""
    optimizer = kind([torch.nn.Parameter(torch.zeros(3, 3, dtype=dtype))])
    assert is_elementwise(optimizer) == is_one


@pytest.mark.parametrize("name", ["Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "SGD"])
@pytest.mark.slow
def test_an_update_is_bitwise_equal_for_every_sharding(name: str) -> None:
    """A CPU computes most elements with vector instructions, and the remainder one at a time."""
    more = {"momentum": 0.9} if name == "SGD" else {}
    start, grads = torch.randn(1003), torch.randn(5, 1003)

    def train(*cuts: int) -> torch.Tensor:
        parts = [torch.nn.Parameter(part.clone()) for part in start.tensor_split(cuts)]
        optimizer = getattr(torch.optim, name)(parts, lr=0.01, weight_decay=0.1, **more)
        for grad in grads:
            for part, own in zip(parts, grad.tensor_split(cuts), strict=True):
                part.grad = own.clone()
            optimizer.step()
        return torch.cat([part.detach() for part in parts])

    assert torch.equal(train(), train(501))
    assert torch.equal(train(), train(333, 667))
