"""Training loops of each kind for the tests of checkpoints. They contain no code for saving or resuming.

Each prints one JSON line per step and event, and its weights at the end.
"""

from __future__ import annotations

import argparse
import logging
import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from hung_mount import hang
from trainer import run, say

import ftkit
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import StorageError
from ftkit.runtime.checkpoints import probe

SAMPLES, BATCH = 96, 12


def build(args: argparse.Namespace) -> tuple[torch.nn.Module, torch.Tensor]:
    torch.manual_seed(0)
    layers = [torch.nn.Linear(8, args.width), torch.nn.Tanh(), torch.nn.Linear(args.width, 8)]
    return torch.nn.Sequential(*layers).double(), torch.randn(SAMPLES, 8).double()


def group_mesh() -> dist.DeviceMesh:
    dist.init_process_group("gloo")
    return dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))


def pace(args: argparse.Namespace, step: int) -> None:
    """Train slowly from the step `--slow-from`, and stop at `--hold-at`, so that the test can act."""
    time.sleep(args.period_ms / 1000 * (step >= args.slow_from))
    while step == args.hold_at and not Path(args.until).with_name("go").exists():
        time.sleep(0.1)


def disturb(args: argparse.Namespace) -> None:
    """Let the disk be full while `full` or `full-REPLICA-RANK` exists, and stall a write or a commit."""
    folder, write = Path(args.until).parent, Storage.write

    def write_unless_full(*given: Any, **options: Any) -> None:
        if (folder / "full").exists() or (folder / f"full-{args.place}").exists():
            raise StorageError("No space left on device")
        write(*given, **options)

    Storage.write = write_unless_full
    if args.mount and int(os.environ.get("RANK", 0)) == int(os.environ.get("WORLD_SIZE", 1)) - 1:
        Storage._full = lambda self, path: os.path.join(args.mount, path).rstrip("/")
    replica_id, _, method = args.stall.partition(":")
    if replica_id == os.environ["FTKIT_REPLICA_ID"]:
        real = getattr(CheckpointStore, method)

        def stalled(*given: Any, **options: Any) -> Any:
            say(event="stalled")
            while not os.path.exists(args.until):
                time.sleep(0.02)
            say(event="returned", detail={"allowed": options.get("allowed", bool)()})
            return real(*given, **options)

        setattr(CheckpointStore, method, stalled)


def synchronous(args: argparse.Namespace, model: torch.nn.Module, data: torch.Tensor) -> None:
    with ftkit.Manager() as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step, detail=event.detail))
        mesh, net = None, model
        if args.kind == "hsdp":
            mesh = group_mesh()
            ftkit.fully_shard(manager, model, mesh=mesh)
        else:
            net = ftkit.DistributedDataParallel(manager, model)
        inner = torch.optim.AdamW(model.parameters(), lr=1e-2)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.98)
        optimizer = ftkit.Optimizer(manager, inner, [scheduler])
        scaler = ftkit.GradScaler(manager, "cpu", init_scale=4.0, growth_interval=7, enabled=mesh is None)
        manager.register_state({"model": model, "optimizer": inner})
        epochs = {} if args.validate else {"epochs": args.epochs}
        loader = ftkit.DataLoader(manager, data, BATCH, global_batch_size=BATCH, mesh=mesh, **epochs)

        def with_validations() -> Any:
            name, _, last = args.validate.partition(":")
            for _ in manager.epochs(args.epochs):
                yield from loader
                while last == str(manager.current_step()) and manager.replica_id.startswith(name):
                    with torch.no_grad():
                        net(data)
                    say(event="validating")
                    time.sleep(0.05)

        for batches in with_validations() if args.validate else loader:
            optimizer.zero_grad()
            for batch in batches:
                scaler.scale((net(batch) - batch).square().mean() * loader.loss_scale).backward()
            pace(args, manager.current_step())
            scaler.step(optimizer)
            scaler.update()
            step = manager.current_step()
            say(ok=optimizer.committed, step=step, n=manager.num_participants(), t=time.monotonic())
            if optimizer.committed and step == args.save_at:
                say(saved=manager.save_checkpoint(), step=step)
        whole = [p.full_tensor() if mesh else p for p in model.parameters()]
        say_done(whole, manager.current_step(), inner, scale=scaler.get_scale(), samples=loader.num_trained)


def local(args: argparse.Namespace, model: torch.nn.Module, data: torch.Tensor) -> None:
    """All replicas train on the same batches, so their inner optimizers are equal and a resume is exact."""
    is_sharded = args.kind == "sharded-diloco"
    if is_sharded:
        from torch.distributed.fsdp import fully_shard  # The import is slow.

        fully_shard(model, mesh=group_mesh())
    inner = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.98)
    with ftkit.Manager(state={"optimizer": inner}) as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step, detail=event.detail))
        manager.on_commit(lambda step: say(ok=True, step=step, n=len(manager.members()), t=time.monotonic()))
        if args.kind != "localsgd":
            training = ftkit.DiLoCo(manager, model, inner, sync_every=2, schedulers=[scheduler])
        else:
            training = ftkit.LocalSGD(manager, model, inner, sync_every=2)
        with training:
            while training.local_step < 2 * args.epochs * SAMPLES // BATCH:
                batch = data.split(BATCH)[training.local_step % (SAMPLES // BATCH)].float()
                inner.zero_grad()
                (model(batch) - batch).square().mean().backward()
                pace(args, manager.current_step())
                inner.step()
        say_done(
            [p.full_tensor() if is_sharded else p for p in model.parameters()], manager.current_step(), inner
        )


def say_done(
    weights: list[torch.Tensor], step: int, optimizer: torch.optim.Optimizer, **more: object
) -> None:
    values = torch.cat([weight.detach().flatten()[:16] for weight in weights]).tolist()
    say(done=True, step=step, weights=values, lr=optimizer.param_groups[0]["lr"], **more)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "--kind", choices=["plain", "hsdp", "diloco", "localsgd", "sharded-diloco"], default="plain"
    )
    parser.add_argument("--epochs", type=int, default=4, help="each has 8 steps or rounds")
    parser.add_argument("--width", type=int, default=16)
    parser.add_argument("--period-ms", type=float, default=0)
    parser.add_argument("--slow-from", type=int, default=0)
    parser.add_argument("--save-at", type=int, default=-1)
    parser.add_argument("--validate", default="", help="who validates forever, after which step, as in a:8")
    parser.add_argument("--hold-at", type=int, default=-1)
    parser.add_argument("--stall", default="", help="replica id and method of the store, as in a:write")
    parser.add_argument("--until", help="a stalled method continues when this file exists")
    parser.add_argument("--visible-s", type=float, default=probe.VISIBLE_S)
    parser.add_argument("--mount", help="what the last rank really finds under the path of checkpoint_dir")
    parser.add_argument("--hang", help="a directory whose mount never answers")
    args = parser.parse_args()
    if args.hang:
        hang(args.hang)
    args.place = f"{os.environ['FTKIT_REPLICA_ID']}-{os.environ.get('RANK', 0)}"
    probe.VISIBLE_S = args.visible_s
    logging.basicConfig(level=logging.INFO)
    torch.set_num_threads(1)
    disturb(args)
    model, data = build(args)
    if args.kind in ("plain", "hsdp"):
        synchronous(args, model, data)
    else:
        local(args, model.float(), data)


if __name__ == "__main__":
    run(main)
