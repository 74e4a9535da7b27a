"""A trainer that counts its steps and steps its scheduler itself, as torchtitan does.

A file named after a fault and a replica, such as `stuck-trainer-1`, causes that fault while it exists.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from trainer import digest, run, say  # trainer.py in this folder

import ftkit
import transport
from ftkit import torchft
from ftkit.algorithms.gradients import local


class OwnTransport:
    """A transport that ftkit does not know as its own."""

    def __init__(self) -> None:
        self._inner = transport.HTTPTransport(token="the token of this test")

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path, default=Path("until"))
    parser.add_argument("--method", choices=["DiLoCo", "streaming", "LocalSGD", "DDP"], default="DiLoCo")
    parser.add_argument("--torchft", action="store_true", help="use callbacks and torchft's manager")
    parser.add_argument("--own-transport", action="store_true")
    parser.add_argument("--shard", action="store_true")
    parser.add_argument("--period-ms", type=float, default=20)
    args = parser.parse_args()
    torch.set_num_threads(1)
    model, progress = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)), {"counter": 0}
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    if args.shard:
        fully_shard(model)
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.999)
    parts = {"model": model, "inner": inner, "schedule": schedule}

    def has(fault: str) -> bool:
        return args.until.with_name(f"{fault}-{os.environ['FTKIT_REPLICA_ID']}").exists()

    def save() -> dict:
        if has("cannot-save"):
            raise OSError("the disk is gone")
        if has("dies-in-save"):
            os.kill(os.getpid(), signal.SIGKILL)
        return {"progress": progress, **{name: part.state_dict() for name, part in parts.items()}}

    def load(state: dict) -> None:
        if has("cannot-load"):
            raise KeyError("renamed")
        progress.update(state["progress"])
        for name, part in parts.items():
            part.load_state_dict(state[name])

    if args.torchft:
        manager = torchft.Manager(torchft.ProcessGroupGloo(), load, save, 1)
    else:
        own = OwnTransport() if args.own_transport else None
        has_copies = dist.is_initialized() and not args.shard
        state = {"progress": progress, **parts}
        manager = ftkit.Manager(state=state, transport=own, replicated_ranks=has_copies or None)
    net, optimizer, context = model, inner, contextlib.nullcontext()
    if args.method == "DDP":
        net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
    elif args.method == "LocalSGD":
        context = ftkit.LocalSGD(manager, model, inner, 6)
    else:
        options = {"num_fragments": 2, "fragment_sync_delay": 1} if args.method == "streaming" else {}
        context = ftkit.DiLoCo(manager, model, inner, sync_every=6, **options)
    with manager, context:
        while True:
            with manager.section("validation", 600) if has("section") else contextlib.nullcontext():
                while has("stuck"):
                    time.sleep(0.01)
            if has("holds-gil"):
                ctypes.PyDLL(None).sleep(600)
            progress["counter"] += 1
            optimizer.zero_grad()
            time.sleep(args.period_ms / 1e3 + 0.7 * has("slow"))
            net(torch.randn(3, 4)).square().mean().backward()
            optimizer.step()
            schedule.step()
            row = {"n": manager.num_participants(), "step": manager.current_step(), **progress}
            if args.method == "DDP":
                total = torch.ones(1 + progress["counter"] % 3)
                row["total"] = total[0].item() if manager.allreduce(total, average=False).wait() else None
            weights = digest(*(local(p.detach()) for p in model.parameters()))
            rate = inner.param_groups[0]["lr"]
            say(ok=True, t=time.monotonic(), quorum=manager.quorum_id, rate=rate, hash=weights, **row)


if __name__ == "__main__":
    run(main)
