"""A trainer for test_flips that can repeatedly flip a bit of its own state, and reports which bit."""

from __future__ import annotations

import argparse
import random
import time

import torch
from torch import nn
from trainer import digest, run, say  # trainer.py in this folder

import ftkit

SIZE = 149 * 151
"""The element count of a large tensor whose size is not a multiple of 8 bytes."""


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a model with many kinds of tensors, and an optimizer with three state tensors for each."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(149, 151), nn.BatchNorm1d(151), nn.Tanh(), nn.Linear(151, 3), nn.Tanh(), nn.Linear(3, 1)
    )
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3)


def replicated(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Return the tensors that must be equal on all replicas: weights, moments and step counters."""
    found = {name: parameter.detach() for name, parameter in model.named_parameters()}
    for name, parameter in model.named_parameters():
        found |= {f"{key} of {name}": value for key, value in optimizer.state[parameter].items()}
    return found


def flip(rng: random.Random, tensors: dict[str, torch.Tensor], bits: list[int]) -> dict[str, object]:
    """Flip one of `bits` in a random element. Small tensors are chosen as often as large ones."""
    name, bit = rng.choice(sorted(tensors)), rng.choice(bits)
    memory = tensors[name].view(-1).view(torch.uint8)
    memory[4 * rng.randrange(len(memory) // 4) + bit // 8] ^= 1 << bit % 8
    return {"flipped": name, "bit": bit}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", help="of no use here: this ends after a number of steps")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--flip-every", type=int, default=0, help="steps, in whose first half a bit flips")
    parser.add_argument("--bit", type=int, choices=range(32), help="which one, of a number; else any")
    args = parser.parse_args()
    torch.set_num_threads(1)
    model, inner = build()
    rng, bits = random.Random(args.steps), [*range(32)] if args.bit is None else [args.bit]

    def load(state: dict) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    with ftkit.Manager(
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
    ) as manager:
        manager.on_event(
            lambda e: say(event=e.kind, at=e.monotonic, epoch=e.epoch, step=e.step, detail=e.detail)
        )
        net = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, inner)
        turn, flips_at, early = 0, 0, True
        while manager.current_step() < args.steps:
            step = optimizer.zero_grad()
            if args.flip_every and step // args.flip_every > turn:
                turn = step // args.flip_every
                flips_at = turn * args.flip_every + rng.randint(1, args.flip_every // 2)
                early = rng.random() < 0.5
            seed = 100 * step + manager.participating_rank()
            x = torch.rand(8, 149, generator=torch.Generator().manual_seed(seed))
            for now in (True, False):
                if flips_at and step >= flips_at and now is early:
                    flips_at = 0
                    say(step=step, **flip(rng, replicated(model, inner), bits))
                if now:
                    (net(x) - x.mean(1, keepdim=True)).square().mean().backward()
            try:
                optimizer.step()
            # for example a negative step counter; this replica then recovers
            except ftkit.FtkitError as error:
                say(update_failed=str(error), step=step)
            state = replicated(model, inner)
            say(
                t=time.monotonic(),
                ok=optimizer.committed,
                step=manager.current_step(),
                version=str(manager.version),
                n=manager.num_participants(),
                hash=digest(*state.values()),
                finite=all(bool(tensor.isfinite().all()) for tensor in state.values()),
            )
        say(done=True, step=manager.current_step())


if __name__ == "__main__":
    run(main)
