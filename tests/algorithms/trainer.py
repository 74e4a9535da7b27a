"""A training script for test_whole that prints the samples it draws and the steps it commits."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import torch
from torch import nn

import ftkit


def build(length: int) -> tuple[nn.Module, torch.optim.Optimizer, list[torch.Tensor]]:
    """Return the model, optimizer and data, in double precision to keep rounding errors small."""
    torch.manual_seed(5)
    model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1)).double()
    data = [torch.full((4,), i / length, dtype=torch.float64) for i in range(length)]
    return model, torch.optim.AdamW(model.parameters(), lr=1e-2), data


def loss_of(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    """Return the mean loss of learning a fixed function of the samples."""
    return (model(x) - (9 * x[:, :1]).sin()).square().mean()


class Samples(torch.utils.data.Dataset[torch.Tensor]):
    """A dataset in which some samples fail to load."""

    def __init__(self, data: list[torch.Tensor], bad_every: int) -> None:
        self.data, self.bad_every = data, bad_every

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> torch.Tensor:
        if self.bad_every and index % self.bad_every == 0:
            raise ValueError(index)
        return self.data[index]


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("--etcd", "--job", "--replica-id", "--hurry"):
        parser.add_argument(name)
    for name in ("--length", "--workers", "--epochs", "--accumulate", "--global-batch-size"):
        parser.add_argument(name, type=int)
    parser.add_argument("--fails-every", type=int, help="iterations, of which one ends with an exception")
    parser.add_argument("--bad-every", type=int, default=0, help="samples, of which one cannot be loaded")
    args = parser.parse_args()

    def say(**row: object) -> None:
        print(json.dumps(row), flush=True)

    torch.set_num_threads(1)
    model, inner, data = build(args.length)

    def save() -> object:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def load(state: object) -> None:
        assert isinstance(state, dict)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    with ftkit.Manager(
        state_dict=save,
        load_state_dict=load,
        min_replicas=2,
        etcd=args.etcd,
        job=args.job,
        replica_id=args.replica_id,
    ) as manager:
        net = ftkit.DistributedDataParallel(manager, model, bucket_cap_mb=0.0001)
        schedule = torch.optim.lr_scheduler.LambdaLR(inner, lambda n: 1 / (1 + n / 100))
        optimizer = ftkit.Optimizer(manager, inner, [schedule])
        with ftkit.DataLoader(
            manager,
            Samples(data, args.bad_every),
            2,
            epochs=args.epochs,
            num_workers=args.workers,
            accumulate=args.accumulate,
            global_batch_size=args.global_batch_size,
        ) as loader:
            for count, batches in enumerate(loader, 1):
                fails = args.fails_every and count % args.fails_every == int(args.replica_id[1:])
                say(drawn=loader.indices)
                try:
                    optimizer.zero_grad()
                    for i, x in enumerate(batches):
                        loss = loss_of(net, x) * loader.loss_scale
                        if fails and i == count % 2:
                            raise MemoryError
                        loss.backward()
                except MemoryError:
                    continue
                except ValueError:
                    say(unloaded=loader.indices)
                    continue
                if not Path(args.hurry).exists():
                    # The long pause keeps the data from running out while a replica is starting.
                    time.sleep(0.02 if len(manager.members()) == 3 else 0.7)
                optimizer.step()
                if optimizer.committed:
                    say(
                        committed=loader.indices,
                        step=manager.current_step(),
                        members=len(manager.members()),
                        loss=loss_of(model, torch.stack(data)).item(),
                    )
            say(
                finished=loader.num_trained,
                skipped=loader.num_skipped,
                step=manager.current_step(),
                rounds=schedule.last_epoch,
                bits=[[x.hex() for x in p.detach().flatten().tolist()] for p in model.parameters()],
            )


if __name__ == "__main__":
    main()
