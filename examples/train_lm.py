#!/usr/bin/env python3
"""Train a small byte-level language model in a plain PyTorch loop. Comments mark what ftkit adds.

    python examples/train_lm.py --planned-world-size 6                       one process runs six batches
    ftkit launch --groups 3 -- examples/train_lm.py --planned-world-size 6   three replicas run two each
    ftkit launch --groups 3 -- examples/train_lm.py --sync-every 50          DiLoCo, with rounds of 50 steps
    export FTKIT_ETCD=http://10.0.0.1:2379 FTKIT_REPLICA_ID=a FTKIT_TOKEN=…  one of four, under torchrun:
    torchrun --nproc-per-node 2 examples/train_lm.py --planned-world-size 8  (add --shard for FSDP2)

Read `train` first, which has the recommended loop. You can kill one of several replicas at any moment. The
others repeat the step in flight and take over its batches, so the job trains the same model. The replica
receives their weights when it restarts. The model and the text are in tiny_lm.py, which does not use ftkit.

Two further loops use `ftkit.DataLoader` instead of the planned batch. `train_locally` does so because
DiLoCo's replicas share no steps. `train_with_shrinking_batch` runs if no plan is set. It shows ftkit's
wrappers one by one, with a checkpoint of the script's own.
"""

import argparse
import hashlib
import itertools
import json
import logging
import math
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist
from tiny_lm import LanguageModel, Windows, read_text
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, Dataset, DistributedSampler, StackDataset

import ftkit
from ftkit.errors import ConfigError, Left

BACKENDS = {"cpu": "gloo", "cuda": "nccl"}


def arguments(argv: list[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    examples = __doc__.split("\n\n")
    parser = argparse.ArgumentParser(
        description=examples[0], epilog=examples[1], formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--steps", type=int, default=2000, help="train until this many steps are committed (default: 2000)")
    add("--epochs", type=int, help="stop after this many passes over the text (default: no limit)")
    add("--batch-size", type=int, default=16, help="samples per rank and step (default: 16)")
    add(
        "--planned-world-size",
        type=int,
        metavar="N",
        help="batches per step; recommended (default: FTKIT_PLANNED_WORLD_SIZE, or else the shrinking batch)",
    )
    add("--width", type=int, default=128, help="size of the hidden states (default: 128)")
    add("--layers", type=int, default=4, help="number of transformer blocks (default: 4)")
    add("--context", type=int, default=64, help="context length in bytes (default: 64)")
    add("--text-bytes", type=int, default=4_000_000, help="bytes of text to read (default: 4000000)")
    add("--lr", type=float, default=2e-3, help="peak learning rate (default: 2e-3)")
    add("--warmup", type=int, default=20, help="warmup steps before the cosine decay (default: 20)")
    add("--decay-steps", type=int, help="step at which the cosine decay ends (default: --steps)")
    add("--seed", type=int, default=0, help="seed of weights and data, equal on all replicas (default: 0)")
    add("--min-replicas", type=int, help="fewest replicas that may commit [FTKIT_MIN_REPLICAS]")
    add("--shard", action="store_true", help="split the model over the ranks of its replica (FSDP2)")
    add("--device", choices=("cpu", "cuda"), default="cpu", help="cuda uses GPU LOCAL_RANK (default: cpu)")
    add("--fp16", action="store_true", help="compute in float16, with loss scaling")
    add("--float64", action="store_true", help="compute in float64, to compare the weights of two runs")
    add("--threads", type=int, default=1, help="torch threads; replicas share a host's cores (default: 1)")
    add(
        "--checkpoint",
        type=Path,
        metavar="DIR",
        help="save to DIR/latest.pt and resume from it, with the shrinking batch; with the planned batch, "
        "use `ftkit launch --checkpoint-dir` or FTKIT_CHECKPOINT_DIR instead",
    )
    add("--checkpoint-every", type=int, default=200, metavar="N", help="save every N steps (default: 200)")
    add(
        "--eval-every",
        type=int,
        default=100,
        metavar="N",
        help="evaluate every N steps and at the end (default: 100; 0: never)",
    )
    add(
        "--log-jsonl", type=Path, metavar="DIR", help="append a JSON line per step and event to a file in DIR"
    )
    add("--log-samples", action="store_true", help="also log the indices of the samples of each step")
    add("--hash", action="store_true", help="print a SHA-256 of parameters and optimizer state at the end")
    add("--hash-every", type=int, default=0, metavar="N", help="log a SHA-256 every N steps (default: never)")
    add("--sync-every", type=int, metavar="H", help="train locally for H steps between averages (DiLoCo)")
    add("--fragments", type=int, default=1, metavar="P", help="average 1/P of the model at a time")
    add("--sync-delay", default="0", metavar="STEPS", help="steps to train during an average, or `any`")
    add("--quantize", choices=("int8", "int4"), help="wire format of averages (default: float32)")
    add("--step-time", type=float, default=0.0, metavar="S", help="minimum seconds per step")
    args = parser.parse_args(argv)
    if args.shard and args.checkpoint:
        parser.error("--checkpoint writes whole models; use FTKIT_CHECKPOINT_DIR to save shards")
    if args.fp16 and (args.shard or args.sync_every or args.checkpoint or args.float64):
        parser.error("--fp16 cannot be combined with --shard, --sync-every, --checkpoint or --float64")
    if is_planned(args) and (args.sync_every or args.checkpoint):
        parser.error("a planned world size cannot be combined with --sync-every or --checkpoint")
    return args


def is_planned(args: argparse.Namespace) -> bool:
    """Return whether the script's flag or the launcher has set a plan."""
    return args.planned_world_size is not None or bool(os.environ.get("FTKIT_PLANNED_WORLD_SIZE"))


def train(args: argparse.Namespace, model: nn.Module, training: Dataset, held_out: torch.Tensor) -> None:
    """Train with the planned batch. The weights depend neither on faults nor on the number of replicas."""
    # ftkit: the manager finds the other replicas. Each step trains on one batch for each planned rank.
    manager = ftkit.Manager(
        planned_world_size=args.planned_world_size,
        min_replicas=args.min_replicas,
        etcd=which_etcd(),
    )
    rank, ranks = manager.settings.group_rank, manager.settings.group_world_size
    if args.shard:  # ftkit: torch's fully_shard, plus gradient averaging over the replicas
        dist.init_process_group(BACKENDS[args.device])  # It spans only this replica.
        ftkit.fully_shard(manager, model, units=model.blocks, mesh=init_device_mesh(args.device, (ranks,)))
    adam, schedule = optimizer_of(args, model)
    scaler = torch.amp.GradScaler(args.device, enabled=args.fp16)
    numbered = StackDataset(range(len(training)), training)  # The journal lists the samples' numbers.
    sampler = DistributedSampler(numbered, ranks, rank, seed=args.seed, drop_last=True)
    loader = DataLoader(numbered, args.batch_size, sampler=sampler, drop_last=True)
    # ftkit: a replica that joins receives the state of these objects
    replica, optimizer, schedule, scaler, loader = ftkit.prepare(
        manager, model, adam, schedule, scaler, loader
    )

    global_batch = args.batch_size * manager.planned_world_size
    if len(training) < global_batch:
        raise ConfigError(f"a step needs {global_batch} samples, but the text has only {len(training)}")
    total = args.steps if args.epochs is None else min(args.steps, args.epochs * len(loader))
    batches = (batch for _ in itertools.count() for batch in loader)
    log = Steps(args, manager, model, adam, held_out)
    log.begin(training=len(training), global_batch=global_batch)
    try:
        for _ in manager.steps(total):  # ftkit: begins at the job's step, and repeats a step that has failed
            batch = next(batches)
            optimizer.zero_grad()
            samples = []
            for numbers, text in ftkit.parts(batch):  # ftkit: this rank's share of the planned batches
                with torch.autocast(args.device, torch.float16, enabled=args.fp16):
                    loss = replica(text.to(args.device))
                scaler.scale(loss).backward()
                if manager.iteration_counts():  # ftkit: the first step tries out an extra batch
                    samples += numbers.tolist()
            log.drew(samples)
            scaler.unscale_(optimizer)
            ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)  # ftkit: one norm for all shards
            scaler.step(optimizer)
            scaler.update()
            schedule.step()
            log.end_step(loss.item(), committed=optimizer.committed)
    finally:  # This also runs when the replica is asked to leave, by `ftkit drain` or SIGTERM.
        log.end()


class Journal:
    """A file of JSON lines that stays readable if its writer is killed, because each line is one write."""

    def __init__(self, folder: Path | None, manager: ftkit.Manager, rank: int) -> None:
        self.file = -1
        self.head: dict[str, object] = {"replica": manager.replica_id, "rank": rank, "pid": os.getpid()}
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
            path = folder / f"{manager.replica_id}.{rank}.jsonl"
            self.file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            os.write(self.file, b"\n")  # The previous process may have been killed in the middle of a line.

    def write(self, type: str, **content: object) -> None:
        """Append a line, timestamped with the monotonic clock that all processes of a host share."""
        if self.file >= 0:
            line = {"type": type, "monotonic": time.monotonic(), **self.head, **content}
            os.write(self.file, json.dumps(line).encode() + b"\n")


def digest(optimizer: torch.optim.Optimizer, *, moments: bool = True, whole: bool = False) -> str:
    """Return the SHA-256 of this rank's parameters and optimizer state, which is equal on all replicas.

    With `whole`, shards are gathered first, so that the hash does not depend on the number of ranks.
    All ranks of a replica must then call this function together.
    """
    sha = hashlib.sha256()
    for parameter in optimizer.param_groups[0]["params"]:
        state = optimizer.state.get(parameter, {}) if moments else {}
        for tensor in (parameter.detach(), *(state[key] for key in sorted(state))):
            if isinstance(tensor, DTensor):
                tensor = tensor.full_tensor() if whole else tensor.to_local()
            sha.update(tensor.flatten().view(torch.uint8).cpu().numpy())
    return sha.hexdigest()


def which_etcd() -> str | None:
    """Return "embedded" if etcd is needed but none is configured or listening at the default address."""
    if any(os.environ.get(name, "").strip() for name in ("FTKIT_ETCD", "ETCDCTL_ENDPOINTS", "FTKIT_ALONE")):
        return None
    try:
        socket.create_connection(("127.0.0.1", 2379), timeout=1.0).close()
    except OSError:
        print("FTKIT_ETCD is not set and no etcd answers on this machine: starting one (embedded)")
        return "embedded"
    return None


def optimizer_of(
    args: argparse.Namespace, model: nn.Module
) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    """Return the optimizer and its learning rate schedule: a linear warmup followed by cosine decay."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, weight_decay=0.05, fused=True)
    decay = max(args.decay_steps or args.steps, args.warmup + 1)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer,
        lambda step: (
            min(1.0, (step + 1) / args.warmup)
            if step < args.warmup
            else 0.55 + 0.45 * math.cos(math.pi * min(1.0, (step - args.warmup) / (decay - args.warmup)))
        ),
    )
    return optimizer, schedule


def average_over_ranks(model: nn.Module, ranks: int) -> None:
    """Average the gradients over the ranks of this replica."""
    for gradient in (p.grad for p in model.parameters() if ranks > 1 and p.grad is not None):
        dist.all_reduce(gradient)
        gradient.div_(ranks)


class Steps:
    """A logger that records each step for `ftkit verify`, and evaluates the model from time to time."""

    def __init__(
        self,
        args: argparse.Namespace,
        manager: ftkit.Manager,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        held_out: torch.Tensor,
    ) -> None:
        self.args = args
        self.manager = manager
        self.model = model
        self.optimizer = optimizer
        self.held_out = held_out
        self.journal = journal = Journal(args.log_jsonl, manager, manager.settings.group_rank)
        manager.on_event(
            lambda e: journal.write("event", kind=e.kind, epoch=e.epoch, step=e.step, **e.detail)
        )
        self.attempt = 0
        self.begun = time.monotonic()

    def begin(self, **sizes: int) -> None:
        """Log the start of this process."""
        self.journal.write(
            "start", **sizes, seed=self.args.seed, context=self.args.context,
            ranks=self.manager.settings.group_world_size, version=str(self.manager.version),
        )  # fmt: skip
        self.begun = time.monotonic()

    def drew(self, samples: Sequence[int]) -> None:
        """Log the samples that this rank has for the running step."""
        self.attempt = self.manager.current_step() + 1
        if self.args.log_samples:
            self.journal.write("draw", epoch=self.manager.quorum_id, step=self.attempt, samples=samples)

    def end_step(self, loss: float, *, committed: bool) -> None:
        """Log the result of a step, and wait until `--step-time` has passed."""
        args = self.args
        manager = self.manager
        step = self.attempt
        self.journal.write(
            "step", epoch=manager.quorum_id, step=step, committed=committed, members=manager.members(),
            loss=loss, version=str(manager.version),
        )  # fmt: skip
        time.sleep(max(0.0, self.begun + args.step_time - time.monotonic()))
        self.begun = time.monotonic()
        if not committed:
            return
        if args.hash_every and step % args.hash_every == 0:
            self.journal.write(
                "hash", version=str(manager.version), sha256=digest(self.optimizer, whole=True)
            )
        if args.eval_every and (step % args.eval_every == 0 or step >= args.steps):
            with torch.no_grad():
                held_out_loss = self.model(self.held_out).item()
            self.journal.write("eval", epoch=manager.quorum_id, step=step, loss=held_out_loss)
            print(f"step {step}: loss {loss:.3f}, held out {held_out_loss:.3f}")

    def end(self, **place: object) -> None:
        """Log the end of training, and leave the job."""
        cause = sys.exc_info()[1]
        error = "" if cause is None or isinstance(cause, Left) else repr(cause)
        version = str(self.manager.version)
        # After an error, the other ranks of this replica may never reach the collective in `digest`.
        sha256 = "" if error and self.args.shard else digest(self.optimizer, whole=True)
        self.journal.write(
            "end", step=self.manager.current_step(), version=version, sha256=sha256, error=error, **place
        )
        if self.args.hash:
            print(f"version {version} sha256 {sha256}")
        self.manager.shutdown()
        if dist.is_initialized():
            dist.destroy_process_group()


class Rounds:
    """A logger for local training that records each inner step, and the agreed state after each round.

    `made` counts the inner steps. It is averaged like the weights, so the log shows whether any step was lost
    or counted twice.
    """

    def __init__(self, args: argparse.Namespace, model: nn.Module, held_out: torch.Tensor) -> None:
        self.made = torch.zeros(1, device=args.device)
        model.register_buffer("made", self.made)
        self.args, self.model, self.held_out = args, model, held_out
        self.loss = self.shared = 0.0

    def begin(self, journal: Journal, local: ftkit.DiLoCo, optimizer: torch.optim.Optimizer) -> None:
        """Start logging, after this replica has joined the job."""
        self.journal, self.local, self.optimizer = journal, local, optimizer
        self.shared = self.made.item()

    def end_step(self, loss: float) -> None:
        """Log the end of an inner step, which may have included a merge."""
        self.loss = loss
        self.journal.write(
            "inner", step=self.local.local_step, learnt=self.made.item(), shared=self.shared,
            version=str(self.local.last_round.version),
        )  # fmt: skip

    def merged(self, number: int) -> None:
        """Log a round after its result has been merged, and evaluate the model if that is due."""
        last, args = self.local.last_round, self.args
        every = args.eval_every * args.fragments // args.sync_every or 1
        evaluates, held_out_loss = args.eval_every > 0 and number % every == 0, 0.0
        with self.local.global_parameters(), torch.no_grad():
            self.shared = self.made.item()
            sha256 = digest(self.optimizer, moments=False) if args.hash_every else ""
            # The first round only assigns samples, so there is no training loss yet.
            if evaluates or not self.loss:
                held_out_loss = self.model(self.held_out).item()
        # This replica missed the round and only received its result.
        if self.journal.head["replica"] not in last.members:
            return
        self.journal.write(
            "step", epoch=last.version.epoch, step=number, committed=True, members=last.members,
            loss=self.loss or held_out_loss, version=str(last.version), shared=self.shared, sha256=sha256,
        )  # fmt: skip
        if evaluates:
            self.journal.write(
                "eval", epoch=last.version.epoch, step=number, loss=held_out_loss, shared=self.shared
            )
            print(f"round {number}: loss {self.loss:.3f}, held out {held_out_loss:.3f}")

    def end(self) -> None:
        """Log the end of training, which also happens when this replica is asked to leave."""
        cause, last = sys.exc_info()[1], self.local.last_round
        error = "" if cause is None or isinstance(cause, Left) else repr(cause)
        self.journal.write("end", step=last.number, version=str(last.version), error=error)


def train_locally(
    args: argparse.Namespace,
    model: nn.Module,
    training: Dataset,
    held_out: torch.Tensor,
) -> None:
    """Train with DiLoCo. The loop is plain PyTorch, and everything that ftkit adds is outside it."""
    with ExitStack() as ends:
        manager = ends.enter_context(ftkit.Manager(min_replicas=args.min_replicas, etcd=which_etcd()))
        rank, ranks = manager.settings.group_rank, manager.settings.group_world_size
        if ranks > 1:  # This process group spans only this replica, as in any PyTorch script.
            dist.init_process_group(BACKENDS[args.device])
            ends.callback(dist.destroy_process_group)
        rounds = Rounds(args, model, held_out)
        for part in (*model.blocks, model) if args.shard else ():
            fully_shard(part, mesh=init_device_mesh(args.device, (ranks,)))  # plain torch FSDP2
        optimizer, schedule = optimizer_of(args, model)
        journal = Journal(args.log_jsonl, manager, rank)
        journal.write("start", training=len(training), seed=args.seed, context=args.context, ranks=ranks)
        manager.on_event(
            lambda e: journal.write("event", kind=e.kind, epoch=e.epoch, step=e.step, **e.detail)
        )
        local = ends.enter_context(
            ftkit.DiLoCo(
                manager, model, optimizer, sync_every=args.sync_every, schedulers=[schedule],
                num_fragments=args.fragments, should_quantize=args.quantize or False,
                fragment_sync_delay=None if args.sync_delay == "any" else int(args.sync_delay),
            )
        )  # fmt: skip
        rounds.begin(journal, local, optimizer)
        manager.on_commit(rounds.merged)
        loader = ftkit.DataLoader(
            manager, training, args.batch_size, seed=args.seed, epochs=args.epochs,
            group_rank=rank, group_world_size=ranks,
        )  # fmt: skip
        try:
            for batch in loader:
                begun = time.monotonic()
                rounds.made.add_(1.0)
                optimizer.zero_grad()
                loss = model(batch.to(args.device))
                (loss * loader.loss_scale).backward()
                if not args.shard:
                    average_over_ranks(model, ranks)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                rounds.end_step(loss.item())
                time.sleep(max(0.0, begun + args.step_time - time.monotonic()))
                # Unlike `local_step`, this count is the same on all replicas, so they stop together.
                if local.last_round.inner_steps >= args.steps:
                    break
        finally:
            rounds.end()


def train_with_shrinking_batch(
    args: argparse.Namespace, model: nn.Module, training: Dataset, held_out: torch.Tensor
) -> None:
    """Train on one batch per rank that is present. An absent replica's samples come in later steps."""

    def state_dict() -> dict[str, object]:
        return {"model": model.state_dict(), "optimizer": steps.state_dict()}

    def load_state_dict(state: dict[str, dict[str, object]]) -> None:
        model.load_state_dict(state["model"])
        steps.load_state_dict(state["optimizer"])

    # ftkit: the manager finds the other replicas. A replica that joins receives the state registered here.
    manager = ftkit.Manager(
        load_state_dict=load_state_dict,
        state_dict=state_dict,
        planned_batch=False,
        min_replicas=args.min_replicas,
        etcd=which_etcd(),
    )
    rank, ranks = manager.settings.group_rank, manager.settings.group_world_size
    if ranks > 1 or args.shard:  # This process group spans only this replica, as in any PyTorch script.
        dist.init_process_group(BACKENDS[args.device])
    if args.shard:  # ftkit: torch's fully_shard, plus gradient averaging over the replicas
        ftkit.fully_shard(manager, model, units=model.blocks, mesh=init_device_mesh(args.device, (ranks,)))
        replica = model
    else:
        replica = ftkit.DistributedDataParallel(manager, model)  # ftkit: averages gradients over the replicas
    optimizer, schedule = optimizer_of(args, model)
    # ftkit: step() votes on whether to commit, and steps the schedule if so
    steps = ftkit.Optimizer(manager, optimizer, [schedule])
    # ftkit: all replicas have the same loss scale
    scaler = ftkit.GradScaler(manager, args.device) if args.fp16 else torch.amp.GradScaler(enabled=False)
    loader = ftkit.DataLoader(  # ftkit: uses each sample once, even as replicas join and leave
        manager, training, args.batch_size, seed=args.seed, epochs=args.epochs,
        group_rank=rank, group_world_size=ranks,
    )  # fmt: skip
    log = Steps(args, manager, model, optimizer, held_out)

    checkpoint = args.checkpoint and args.checkpoint / "latest.pt"
    if checkpoint and checkpoint.exists():
        saved = torch.load(checkpoint, map_location="cpu", weights_only=True)
        load_state_dict(saved)
        schedule.load_state_dict(saved["schedule"])
        loader.load_state_dict(saved["data"])
        manager.load_state_dict(saved["manager"])
        print(f"resumed at step {manager.current_step()} from {checkpoint}")

    def save() -> None:
        if not checkpoint or not manager.writer:  # ftkit: only one rank of the job writes
            return
        checkpoint.parent.mkdir(parents=True, exist_ok=True)
        progress = {
            "schedule": schedule.state_dict(),
            "data": loader.state_dict(),
            "manager": manager.state_dict(),
        }
        draft = checkpoint.with_name(f"{manager.replica_id}.tmp")
        torch.save({**state_dict(), **progress}, draft)
        draft.replace(checkpoint)  # The rename is atomic, so a reader never sees a partial checkpoint.

    def train_step(batch: torch.Tensor) -> float:
        """Run one training step, which looks the same as without ftkit."""
        steps.zero_grad()
        with torch.autocast(args.device, torch.float16, enabled=args.fp16):
            loss = replica(batch.to(args.device))
        scaler.scale(loss * loader.loss_scale).backward()
        if args.shard:
            ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)  # ftkit: one norm for all shards
        else:
            average_over_ranks(model, ranks)
            scaler.unscale_(steps)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(steps)
        scaler.update()
        return loss.item()

    log.begin(training=len(training))
    try:
        if manager.current_step() < args.steps:
            for batch in loader:
                log.drew(loader.indices)
                loss = train_step(batch)
                log.end_step(loss, committed=steps.committed)
                # ftkit: a member was lost; the remaining members get the same samples again
                if not steps.committed:
                    continue
                if log.attempt % args.checkpoint_every == 0:
                    save()
                if log.attempt >= args.steps:
                    break
        save()
    finally:  # This also runs when the replica is asked to leave, by `ftkit drain` or SIGTERM.
        loader.close()
        log.end(data=loader.state_dict())


def main(argv: list[str] | None = None) -> None:
    """Parse the command line and train the model."""
    args = arguments(argv)
    if args.shard and not args.sync_every and "RANK" not in os.environ:
        raise ConfigError("--shard needs a torch.distributed environment (ftkit launch --nproc-per-group)")
    torch.set_num_threads(args.threads)
    torch.manual_seed(args.seed)
    if args.device == "cuda":
        torch.cuda.set_device(dist.get_node_local_rank(0))
    pieces = Windows(read_text(args.text_bytes), args.context)
    held_out, training = torch.utils.data.random_split(
        pieces, [64, len(pieces) - 64], torch.Generator().manual_seed(0)
    )
    held_out_batch = torch.stack([pieces[i] for i in held_out.indices]).to(args.device)
    model = LanguageModel(args.width, args.layers, args.context).to(args.device)
    if args.float64:
        model.double()

    if args.sync_every:
        train_locally(args, model, training, held_out_batch)
    elif is_planned(args):
        train(args, model, training, held_out_batch)
    else:
        train_with_shrinking_batch(args, model, training, held_out_batch)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    try:
        main()
    except ConfigError as error:
        print(f"train_lm: {error}", file=sys.stderr)
        sys.exit(2)  # `ftkit launch` does not restart after exit code 2, because the error would recur.
