"""A plain script that accumulates, validates and reports its samples; see test_loops_live."""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import ftkit

NUM_SAMPLES = 44


class Stream(IterableDataset):
    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        return iter(range(NUM_SAMPLES)[info.id :: info.num_workers])


def say(**row: object) -> None:
    print(json.dumps(row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path)
    parser.add_argument("--data")
    parser.add_argument("--die-in-validation", type=int)
    parser.add_argument("--outlive-in-validation", type=int)
    args = parser.parse_args()
    torch.manual_seed(os.getpid())
    model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    samples, sampler = range(NUM_SAMPLES), DistributedSampler(range(NUM_SAMPLES), 1, 0)
    loader = {
        "shuffled": DataLoader(samples, 2, shuffle=True),
        "distributed": DataLoader(samples, 1, sampler=sampler),
        "stream": DataLoader(Stream(), 2, num_workers=2),
    }[args.data]
    stats = {"ended": [], "losses": []}
    manager = ftkit.Manager(state={"stats": stats})
    model, optimizer, loader, schedule = ftkit.prepare(manager, model, optimizer, loader, schedule)

    for epoch in manager.epochs(10**6):
        sampler.set_epoch(epoch)
        pending = []
        for batch in loader:
            pending.append(batch[:0] if loader.batches.stands_in else batch)
            is_last = len(pending) == 2 or loader.is_at_end
            with nullcontext() if is_last else model.no_sync():
                model(batch[:, None] / NUM_SAMPLES).square().mean().backward()
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
                if optimizer.committed and manager.is_participating():
                    say(epoch=epoch, samples=torch.cat(pending).tolist(), n=manager.num_participants())
                pending = []
                time.sleep(0.02)
        schedule.step()
        if epoch == args.die_in_validation:
            os.kill(os.getpid(), signal.SIGKILL)
        if epoch == args.outlive_in_validation:
            while manager.settings.group_rank == 0 and not manager.is_checkpoint_writer():
                time.sleep(0.01)
            while manager.errored() is None:  # The validation lasts until each rank knows of the death.
                time.sleep(0.01)
            say(event="survived", writes=manager.is_checkpoint_writer(), group=manager.is_checkpoint_group())
        metrics = manager.average_metrics({"loss": torch.rand(()), "stop": args.until.exists()})
        stats["ended"].append(epoch)
        stats["losses"].append(metrics["loss"])
        if metrics["stop"]:
            break
    say(done=True, weights=[p.item() for p in model.parameters()], schedule=schedule.last_epoch, **stats)


if __name__ == "__main__":
    main()
