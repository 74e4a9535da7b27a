"""A test trainer whose steps sleep for known times, in one of several kinds of training loop."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import time

import msgspec
import torch
from trainer import say  # trainer.py in this folder

import ftkit
from ftkit.core.role import Role
from ftkit.manager import adapter_interface

parser = argparse.ArgumentParser()
parser.add_argument("--until", default="")
parser.add_argument("--steps", type=int, default=10**9)
parser.add_argument("--loop", default="generator")
parser.add_argument("--data-ms", type=float, default=0)
parser.add_argument("--compute-ms", type=float, default=10)
parser.add_argument("--rank-1-ms", type=float, default=0, help="additional compute time of rank 1")
parser.add_argument("--slow-from", type=int, default=0, help="the step from which --factor applies")
parser.add_argument("--factor", type=float, default=1)
parser.add_argument("--jitter", type=float, default=0, help="the relative deviation of each sleep")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--save-at", type=int, default=-1, help="spend 0.3 s on a checkpoint after this step")
parser.add_argument("--resume-at", type=int, default=0)
args = parser.parse_args()
noise = random.Random(args.seed)


def sleep(ms):
    factor = args.factor if manager.current_step() >= args.slow_from else 1
    time.sleep(max(0.0, ms * factor * noise.gauss(1, args.jitter) / 1e3))


class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 10**6

    def __getitem__(self, index):
        sleep(args.data_ms)
        return torch.rand(4)


class Model(torch.nn.Linear):
    def forward(self, x):
        sleep(args.compute_ms + args.rank_1_ms * manager.settings.group_rank)
        return super().forward(x).square().mean()


def generator(net, optimizer):
    for x in map(Data().__getitem__, itertools.count()):
        optimizer.zero_grad()
        net(x).backward()
        optimizer.step()
        yield


def trailing_zero_grad(net, optimizer, loader=None):
    for x in loader or torch.utils.data.DataLoader(Data()):
        net(x).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield


def own_loader(net, optimizer):
    return trailing_zero_grad(net, optimizer, ftkit.DataLoader(manager, Data(), shuffle=False))


def accumulation(net, optimizer):
    for index, x in enumerate(map(Data().__getitem__, itertools.count())):
        with contextlib.nullcontext() if index % 2 else net.no_sync():
            net(x).backward()
        if index % 2:
            optimizer.step()
            yield


def local(model, optimizer):
    with ftkit.LocalSGD(manager, model, optimizer, sync_every=8):
        yield from generator(model, optimizer)


model = Model(4, 2)
inner = torch.optim.SGD(model.parameters(), lr=0.01)
state = {} if args.loop == "local" else {"state": {"model": model}}
with ftkit.Manager(**state) as manager:
    manager.on_event(lambda e: say(event=e.kind, step=e.step, detail=e.detail))
    if args.resume_at:
        manager.load_state_dict({"epoch": 1, "step": args.resume_at})
    if args.loop == "local":
        loop = local(model, inner)
    else:
        loop = globals()[args.loop](
            ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        )
    with contextlib.closing(loop):
        before = 0
        while manager.current_step() < args.steps and not os.path.exists(args.until):
            next(loop)
            step = manager.current_step()
            if adapter_interface(manager).role is not Role.REHEARSING:
                say(t=time.monotonic(), ok=step > before, step=step, n=manager.num_participants())
            before = step
            if step == args.save_at:
                with manager.section("checkpoint"):
                    time.sleep(0.3)
    say(done=True, goodput=msgspec.to_builtins(manager.goodput()))
