"""A replica whose optimizer is large enough for a stream, and the same training in plain torch.

All replicas compute the same gradient, whose average is exact. The result therefore does not depend on
who takes part in a step. While the file `stall` exists, a joiner's stream stops with half of its moments.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import os
import time
from contextlib import nullcontext, suppress
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn

import ftkit
from ftkit.runtime.checks import restore_check
from transport import HTTPTransport

SHAPE = (512, 320)
MOMENT_BYTES = 4 * SHAPE[0] * SHAPE[1]


def say(**row):
    print(json.dumps(row), flush=True)


class Model(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.first = nn.Parameter(torch.randn(SHAPE, generator=generator) / 100)
        self.second = nn.Parameter(torch.randn(SHAPE, generator=generator) / 100)

    def forward(self, step):
        pattern = (torch.arange(SHAPE[1], device=self.first.device) + step) % 3 - 1
        return sum((one * (6 * one.detach().sign() + 12 * pattern)).sum() for one in self.parameters())


def optimizers_of(model, kind):
    if kind == "sgd":
        return [torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)]
    if kind == "list":
        return [torch.optim.AdamW([model.first]), torch.optim.SGD([model.second], lr=1e-4, momentum=0.9)]
    return [torch.optim.AdamW(model.parameters())]


def moments_of(optimizers):
    states = (one.state[p] for one in optimizers for p in one.param_groups[0]["params"])
    return [value for state in states for _, value in sorted(state.items()) if value.dim()]


def hash_of(tensors):
    parts = (getattr(one, "to_local", lambda one=one: one)().detach().cpu() for one in tensors)
    return xxhash.xxh3_64_hexdigest(b"".join(part.numpy().tobytes() for part in parts))


def halve(moments):
    for moment in moments[::2]:
        moment.mul_(0.5)


def plain_states(num_steps, kind="adamw", *, edits=False):
    """Yield the step and the live weights and moments after each step in plain torch."""
    model = Model()
    optimizers = optimizers_of(model, kind)
    for step in range(num_steps):
        model.zero_grad()
        if edits:
            halve(moments_of(optimizers))
        model(step).backward()
        for optimizer in optimizers:
            optimizer.step()
        yield step + 1, [*model.parameters(), *moments_of(optimizers)]


def stall_streams(stall):
    fetch = HTTPTransport.fetch

    def stalling(self, sources, version, into, **options):
        if version.endswith(".moments") and stall.exists():
            fetch(self, sources, version, into, **options)
            for tensor in [*into.values()][::2]:
                tensor.zero_()
            say(event="stalled")
            while stall.exists() and self._unwanted != version:
                time.sleep(0.01)
        return fetch(self, sources, version, into, **options)

    HTTPTransport.fetch = stalling


class Nosy:
    """An object that derives a value from the optimizer's state whenever it is loaded."""

    def __init__(self, optimizers):
        self._optimizers = optimizers

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        say(event="loaded", hash=hash_of(moments_of(self._optimizers)))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--optimizer", default="adamw")
    parser.add_argument("habits", nargs="*")
    args = parser.parse_args()
    habits, stall = set(args.habits), args.until.with_name("stall")
    stall_streams(stall)
    if "checks" in habits:  # A test cannot choose the step at which a replica joins.
        restore_check._STEPS = range(2, 10**4)
    logging.basicConfig()
    logging.getLogger("ftkit.runtime.joining.stream").setLevel(logging.DEBUG)
    os.environ["NCCL_HOSTID"] = os.environ["FTKIT_REPLICA_ID"]  # NCCL refuses two ranks on one GPU of a host.
    model = Model(args.seed).to(args.device)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo")
    manager = ftkit.Manager()
    if "sharded" in habits:
        net = ftkit.fully_shard(manager, model)
        manager.register_state({"model": model})
    inner = optimizers_of(model, args.optimizer)
    if "sharded" in habits:
        net, optimizer = model, ftkit.prepare(manager, *inner)
    elif "explicit" in habits:
        net = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, inner if len(inner) > 1 else inner[0])
        manager.register_state({"model": model, "optimizer": optimizer})
    else:
        net, optimizer = ftkit.prepare(manager, model, *inner)
    if "hook" in habits:
        inner[0].register_load_state_dict_post_hook(Nosy(inner).load_state_dict)
    if "nosy" in habits:
        manager.register_state({"nosy": Nosy(inner)})
    scaler = ftkit.GradScaler(manager, args.device, init_scale=4.0, enabled="scaler" in habits)
    manager.on_event(lambda event: say(event=event.kind, **event.detail))
    views, counter = [], itertools.count()

    def train(step):
        optimizer.zero_grad()
        if "edits" in habits:
            halve(views or moments_of(inner))
        if "saves" in habits:
            say(event="saved", step=step, hash=hash_of(moments_of(inner)) if inner[0].state_dict() else "")
        for is_last in (False, True) if "accumulates" in habits else (True,):
            with nullcontext() if is_last else net.no_sync():
                scaler.scale(net(step) / (1 + ("accumulates" in habits))).backward()
        say(event="passed", n=manager.num_participants())
        if "asks" in habits and stall.exists() and manager.num_participants() > 1:
            manager.save_checkpoint()
        if "saves-once" in habits and next(counter) == 2:
            manager.save_checkpoint()
        time.sleep(0.02)
        scaler.step(optimizer)
        scaler.update()
        row = {"t": time.monotonic(), "ok": optimizer.committed, "n": manager.num_participants()}
        say(**row, step=step + 1, hash=hash_of([*model.parameters(), *moments_of(inner)]))
        if "views" in habits:
            views[:] = [moment.detach() for moment in moments_of(inner)]

    with suppress(ftkit.Left), manager:
        if "epochs" in habits:
            loader = ftkit.prepare(manager, torch.utils.data.DataLoader(range(10**5)))
            for _ in manager.epochs(1):
                if "head" in habits:  # The job does this once, when the moments are zero.
                    halve(moments_of(inner))
                for _ in loader:
                    train(manager.current_step())
        else:
            for step in manager.steps(10**6):
                train(step)


if __name__ == "__main__":
    main()
