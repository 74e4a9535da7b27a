"""A replica with large frozen tensors, which reports a hash of its complete state after every step."""

from __future__ import annotations

import argparse
import json
import os
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn

import ftkit
from ftkit.runtime.joining import copy_ahead
from ftkit.runtime.state import live
from transport import HTTPTransport, Progress, SourceError

SIZE = 1 << 18
"""The number of elements of each large tensor."""


def say(**row):
    print(json.dumps(row), flush=True)


class Model(nn.Module):
    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.base = nn.ParameterList(nn.Parameter(torch.randn(SIZE), requires_grad=False) for _ in range(4))
        self.head = nn.Linear(64, 64)

    def forward(self, x):
        return self.head(x + sum(getattr(p, "to_local", lambda p=p: p)()[:64] for p in self.base))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--change-late", action="store_true", help="change tensors just before a heal")
    parser.add_argument("--exact", action="store_true", help="copy a snapshot, and report the result")
    parser.add_argument("--fail-ahead", action="store_true", help="let copying ahead fail halfway")
    parser.add_argument("--slow-ahead", action="store_true", help="let copying ahead never finish")
    args = parser.parse_args()
    copy_ahead.REFRESH_S, copy_ahead.REST = 0.1, 1
    if not args.exact:
        live.SMALL_STATE = copy_ahead.SMALL_STATE = SIZE
    if args.slow_ahead:
        HTTPTransport.fetch_offer = stay_halfway
    if args.fail_ahead:
        HTTPTransport.fetch_offer = fail_halfway
    model = net = Model(args.seed)
    loose = {"table": torch.randn(SIZE), "average": torch.randn(SIZE)}
    table = loose["table"].numpy()
    manager = ftkit.Manager(state={"model": model})
    manager.register_state_dict_fn("loose", lambda _: None, lambda: loose)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo")
        ftkit.fully_shard(manager, model, units=[model.head])
    else:
        net = ftkit.DistributedDataParallel(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.head.parameters(), lr=0.01))
    manager.on_event(lambda event: say(event=event.kind, **event.detail))
    quorums = manager._engine.step.quorums
    if args.exact:
        manager._engine.driver.join_job()
        copy = manager._engine.copy_ahead.copy()
        say(event="copy", result=copy and copy._asdict(), version=manager.version, state=digest(model, loose))
    hold = args.until.with_name("hold")
    while not args.until.exists():
        while hold.exists() and manager.current_step() >= int(hold.read_text()):  # see `Cluster.hold_at`
            time.sleep(0.01)
        optimizer.zero_grad()
        net(torch.randn(2, 64)).square().mean().backward()
        time.sleep(0.01)
        optimizer.step()
        if optimizer.committed:
            loose["average"].data.mul_(0.99)
            tensors = [getattr(t, "to_local", lambda t=t: t)() for t in model.state_dict().values()]
            # All members know whether this was their last step before a joiner's heal.
            is_last = quorums.rank.quorum is not quorums.quorum
            is_asked = manager.current_step() == asked_step(args.until.with_name("change"))
            if (args.change_late and is_last) or is_asked:
                tensors[1].data[12_345] += 1
                table[54_321] += 1
            version = f"{manager.version}/{os.environ.get('RANK', 0)}"
            row = {"version": version, "step": manager.current_step(), "hash": digest(model, loose)}
            say(t=time.monotonic(), ok=True, n=len(manager.members()), **row)
        else:
            say(t=time.monotonic(), ok=False)
    say(done=True)
    manager.shutdown()


def digest(model, loose):
    tensors = [getattr(t, "to_local", lambda t=t: t)() for t in model.state_dict().values()]
    return xxhash.xxh3_64_hexdigest(b"".join(t.numpy().tobytes() for t in (*tensors, *loose.values())))


def asked_step(path):
    return int(path.read_text() or -1) if path.exists() else -1


def stay_halfway(self, source, into, *, progress, **options):
    progress(Progress(version="", bytes_done=10**9, bytes_total=4 * 10**9, num_sources=1, elapsed_s=12.0))
    threading.Event().wait()


def fail_halfway(self, source, into, **options):
    for memory in into.values():
        memory[: len(memory) // 2] = 0
    raise SourceError("the source has gone", {})


if __name__ == "__main__":
    main()
