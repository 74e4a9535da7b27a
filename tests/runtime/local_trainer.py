"""A DiLoCo trainer with integer updates, so that its log shows what happened to each inner step."""

from __future__ import annotations

import argparse
import itertools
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
from ftkit.algorithms.gradients import local


class Model(nn.Module):
    """A model whose parameters count this replica's inner steps."""

    def __init__(self, sizes: list[int]) -> None:
        super().__init__()
        self.weights = nn.ParameterList([nn.Parameter(torch.zeros(size)) for size in sizes])

    def forward(self) -> torch.Tensor:
        """Return a loss that increases each element by one. Only a sharded model needs this."""
        for p in self.weights:
            assert p.min() == p.max(), "the ranks of the group have not merged in one inner step"
        return -sum(p.sum() for p in self.weights)


def tell(diloco: ftkit.DiLoCo, die: Path | None) -> None:
    """Make each round log what it sent and received. Once the file `die` exists, die after the next vote."""
    part, outer, apply = diloco._round, diloco._global, diloco._round.apply

    def told(*, unchanged: bool) -> None:
        if die and die.exists():
            os.kill(os.getpid(), signal.SIGKILL)
        p = part.fragment
        apply(unchanged=unchanged)
        values = outer.values[p]
        say(
            round=part.number,
            t=time.monotonic(),
            fragment=p,
            weight=part.weight,
            value=values[0].item(),
            hash=digest(values),
            members=len(part._members),
            trained={name: report.done for name, report in part._reports.items()},
        )

    part.apply = told


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=10**9)
    parser.add_argument("--sync-every", type=int, default=10)
    parser.add_argument("--fragments", type=int, default=1)
    parser.add_argument("--delay", type=lambda text: None if text == "none" else int(text), default=0)
    parser.add_argument("--period-ms", type=float, default=2)
    parser.add_argument("--until", default="", help="end when this file exists")
    parser.add_argument("--die", type=Path, help="die between a vote and its log line if this file exists")
    parser.add_argument("--bug", default="")
    parser.add_argument("--length", type=int, default=0, help="read so many samples; `until` means: hurry")
    parser.add_argument("--shard", action="store_true", help="split the model over the ranks of the group")
    args = parser.parse_args()
    torch.set_num_threads(1)
    model = Model([50, 40, 30])
    if args.shard:
        dist.init_process_group("gloo")
        fully_shard(model)
    own = [local(p.detach()) for p in model.parameters()]
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    outer = torch.optim.SGD(model.parameters(), lr=1.0)
    with ftkit.Manager() as manager:
        manager.on_event(
            lambda e: say(event=e.kind, at=e.monotonic, epoch=e.epoch, step=e.step, detail=e.detail)
        )
        options = {"num_fragments": args.fragments, "fragment_sync_delay": args.delay}
        diloco = ftkit.DiLoCo(manager, model, inner, outer, args.sync_every, **options)
        tell(diloco, args.die)
        if args.bug == "undo":
            diloco._global._keep_overlap = False
        elif args.bug == "twice":
            diloco._global._unlearn = lambda own, values, **_: own.copy_(values).neg_()
        with diloco:
            say(begins=manager.current_step(), t=time.monotonic(), value=own[0][0].item())
            loader = None if not args.length else ftkit.DataLoader(manager, range(args.length), epochs=1)
            for _ in itertools.count() if loader is None else loader:
                hurries = args.until and Path(args.until).exists()
                if args.shard:  # all ranks of a group must stop in the same step
                    seen = torch.tensor(float(hurries))
                    dist.all_reduce(seen)
                    hurries = bool(seen)
                if manager.current_step() >= args.rounds or (hurries and loader is None):
                    break
                time.sleep(0 if hurries else args.period_ms / 1e3)
                if args.shard:
                    model().backward()
                else:
                    for p in model.parameters():
                        p.grad = torch.full_like(p, -1.0)
                begun, before = manager.current_step(), [p[0].item() for p in own]
                if loader is not None:
                    say(samples=loader.indices)  # log first, because this step may end with a round
                inner.step()
                say(
                    t=time.monotonic(),
                    inner=diloco.local_step,
                    ok=True,
                    n=manager.num_participants(),
                    step=manager.current_step(),
                    begun=begun,
                    before=before,
                    after=[p[0].item() for p in own],
                )
                inner.zero_grad()
            say(done=True, step=manager.current_step(), hash=digest(*own))


if __name__ == "__main__":
    run(main)
