"""Train with an update that draws random numbers, once for each way of stepping an optimizer.

Each replica reports its weights, and the numbers that it has drawn outside of the updates.
"""

import json
import os
import random
from contextlib import nullcontext

import numpy as np
import torch

import ftkit

STEPS = 4


def noise(own):
    return torch.rand(()).item() + random.random() + np.random.rand() + own.random()


class Noisy(torch.optim.Optimizer):
    """Adds noise from the third update on."""

    def __init__(self, parameters):
        super().__init__(parameters, {"updates": 0})
        self.own = np.random.default_rng(torch.initial_seed())

    def step(self, closure=None):
        for _ in range(2):
            if closure is not None:
                closure()
            for group in self.param_groups:
                for parameter in group["params"]:
                    parameter.data -= 0.1 * parameter.grad + (group["updates"] > 1 and noise(self.own))
        self.param_groups[0]["updates"] += 1


def add_noise(optimizer, *_):
    optimizer.param_groups[0]["params"][0].data += torch.rand(())


def build():
    """Return the optimizers of each way. All train parts of one model."""
    model = torch.nn.ParameterList(torch.ones(2) for _ in range(6))
    hooked = [torch.optim.SGD([model[number]], 0.1) for number in (4, 5)]
    hooked[0].register_step_post_hook(add_noise)
    hooked[1].register_step_pre_hook(add_noise)
    return model, [*(Noisy([model[number]]) for number in range(4)), *hooked]


def train(way, seed, manager=lambda state: nullcontext()):
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    model, optimizers = build()
    chosen = [optimizers[number] for number in WAYS[way]]
    with manager({"model": model, **{f"o{n}": one for n, one in enumerate(chosen)}}) as job:
        if job and "by hand" not in way:
            chosen = [ftkit.Optimizer(job, one, name=str(number)) for number, one in enumerate(chosen)]
        drawn = []

        def closure():
            drawn.append(torch.rand(()).item() + random.random())
            for parameter in model:
                parameter.grad = parameter.detach().clone()

        for _ in job.steps(STEPS) if job else range(STEPS):
            if way == "closure":
                chosen[0].step(closure)
                continue
            closure()
            if not (job and "by hand" in way) or job.should_commit():
                for one in chosen:
                    one.step()
    return {"weights": [parameter.tolist() for parameter in model], "drawn": drawn}


WAYS = {"step": [0], "closure": [0], "two": [0, 1], "hook": [4], "by hand": [0, 1], "hook by hand": [5]}

if __name__ == "__main__":
    seed = int(os.environ["FTKIT_REPLICA_ID"][-1])
    found = {way: train(way, seed, lambda state: ftkit.Manager(state=state)) for way in WAYS}
    found["equal seeds"] = train("step", 0, lambda state: ftkit.Manager(state=state))
    print(json.dumps({"done": True, **found}))
