"""A training loop that draws from every kind of generator, and prints what it draws in each step."""

from __future__ import annotations

import argparse
import os
import random
import time

import numpy as np
import torch

import ftkit

NOISE = torch.Generator()


class Globals:
    """Makes torch's global generator and `NOISE` a part of the replicated state, as a script may do."""

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"torch": torch.get_rng_state(), "noise": NOISE.get_state()}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        torch.set_rng_state(state["torch"])
        NOISE.set_state(state["noise"])


def seed(number: int) -> np.random.Generator:
    torch.manual_seed(number)
    NOISE.manual_seed(number + 100)
    random.seed(number)
    np.random.seed(number)
    return np.random.default_rng(number)


def draw(own: np.random.Generator) -> list[float]:
    from_torch = [torch.rand(1).item(), torch.rand(1, generator=NOISE).item()]
    return [*from_torch, random.random(), np.random.random(), own.random()]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--flip", action="store_true", help="trainer-1 changes its weights at the end")
    parser.add_argument("--steps", type=int, default=10**9)
    parser.add_argument("--hold-at", type=int, default=-1)
    parser.add_argument("--until", default="")
    args = parser.parse_args()
    replica = int(os.environ["FTKIT_REPLICA_ID"].removeprefix("trainer-"))
    number = 10 * (replica % 2) + int(os.environ.get("RANK", 0))
    torch.manual_seed(number)
    model = torch.nn.ModuleList([torch.nn.Linear(2, 1), torch.nn.Linear(64, 64)])
    inner, common, own = torch.optim.SGD(model[0].parameters(), lr=0.1), random.Random(7), seed(number)
    state = {"model": model, "optimizer": inner, "globals": Globals(), "own": own, "common": common}
    with ftkit.Manager(state=state) as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step, detail=event.detail))
        net, optimizer = ftkit.DistributedDataParallel(manager, model[0]), ftkit.Optimizer(manager, inner)
        while manager.current_step() < args.steps and not os.path.exists(args.until):
            step = optimizer.zero_grad()
            drawn, shared = draw(own), common.random()
            while step == args.hold_at:
                time.sleep(1)
            time.sleep(0.01)
            net(torch.full((2,), drawn[0])).sum().backward()
            optimizer.step()
            n, t = manager.num_participants(), time.monotonic()
            say(ok=optimizer.committed, step=step, n=n, t=t, drawn=drawn, shared=shared)
        if args.flip and replica == 1:
            torch.nn.init.zeros_(model[1].weight)
    say(done=True)


if __name__ == "__main__":
    from trainer import run, say  # Only the script finds it; the tests import this module too.

    run(main)
