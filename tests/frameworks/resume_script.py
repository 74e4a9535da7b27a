"""Resume a model that Fabric shards over two processes from the checkpoint of a single process.

test_own_loop runs this script under torchrun.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch
from lightning import Fabric
from torch import nn

from ftkit.lightning.fabric import FtkitStrategy


def make() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 1))
    return model, torch.optim.AdamW(model.parameters(), lr=0.02)


def train(model: Any, optimizer: Any, *, fabric: Any = None) -> None:
    """Take three steps. Both processes use the same samples, so they compute what one process would."""
    for step in range(3):
        optimizer.zero_grad()
        loss = (model(torch.full((2, 4), float(step))) - 1).square().mean()
        if fabric is None:
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        else:
            ranks = fabric.all_gather(torch.tensor(fabric.global_rank))
            assert ranks.tolist() == [0, 1], "the rows of each process, not of each group"
            fabric.backward(loss)
            fabric.clip_gradients(model, optimizer, max_norm=0.1)
        optimizer.step()


def main() -> None:
    folder = Path(sys.argv[1])
    fabric = Fabric(accelerator="cpu", devices=1, strategy=FtkitStrategy(shard=True, alone=True))
    fabric.launch()
    plain, steps = make()
    train(plain, steps)
    if fabric.is_global_zero:
        torch.save({"model": plain.state_dict(), "optimizer": steps.state_dict()}, folder / "one.pt")
    fabric.barrier()
    assert fabric.broadcast([folder] if fabric.is_global_zero else None) == [folder]

    state = dict(zip(("model", "optimizer"), fabric.setup(*make()), strict=True))
    fabric.load(folder / "one.pt", state)
    train(plain, steps)
    train(**state, fabric=fabric)
    fabric.save(folder / "two.pt", state)
    if fabric.is_global_zero:
        saved = torch.load(folder / "two.pt")
        torch.testing.assert_close(saved["model"], plain.state_dict())
        torch.testing.assert_close(saved["optimizer"], steps.state_dict())

    fabric.strategy.manager.shutdown()

    other = Fabric(accelerator="cpu", devices=1, strategy=FtkitStrategy(shard=True, alone=True))
    other.launch()
    one, two = nn.Linear(4, 4), nn.Linear(4, 1)
    before = [one.weight.detach().clone(), two.weight.detach().clone()]
    both = torch.optim.SGD([*one.parameters(), *two.parameters()], lr=0.1)
    first, both = other.setup(one, both)  # this optimizer also holds a model that is sharded later
    second = other.setup(two)
    other.backward(second(first(torch.ones(2, 4))).sum())
    both.step()
    for now, was in zip((one.weight, two.weight), before, strict=True):
        assert not torch.equal(now.full_tensor(), was)


if __name__ == "__main__":
    main()
