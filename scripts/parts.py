"""Measure what a plan with several parts per replica costs, against DDP that accumulates as many batches.

python scripts/parts.py step       # two replicas train distilgpt2, with eight parts each
python scripts/parts.py part       # one replica trains a small model, so the difference is ftkit's own work
python scripts/parts.py memory     # the peak memory of one replica with 64 large parts, over that with 2
python scripts/parts.py uneven     # distilgpt2 on long-tailed lengths, which ftkit gets as `lengths`
python tests/emulator/run.py python scripts/parts.py memory --device cuda

For a time, both jobs stay alive and take turns with a block of steps, so that other load hits them equally.
With one replica, the baseline is the model without DDP. In `uneven`, the jobs take turns after each step.
DDP trains each block twice, once with its samples sorted by their lengths, which saves a third job's memory.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import ftkit
from ftkit.etcd.embedded import Embedded
from scripts.bench.figures import Row, as_text, exit_with_parent, memory, spread
from scripts.bench.harness import scratch

TOKENS = 32
LARGE = 1 << 18
"""The numbers in a sample of `memory`. A batch of 16 such samples has 16 MiB."""
BLOCK = 4
"""The steps whose samples `uneven` sorts together."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """One job of a measurement, as each of its processes sees it."""

    figure: str
    replicas: int
    parts: int
    """The batches of one replica in a step."""
    device: str
    etcd: str | None
    """None in the job of plain torch."""
    folder: Path
    lengths: tuple[int, ...] = ()
    """The tokens of each sample of `uneven`."""
    fixed: int = 0
    """What is added to each of them, for the cost that a pass has whatever its length."""


class Samples(Dataset[torch.Tensor]):
    """More samples than a measurement reads. Each is made when it is loaded."""

    def __init__(self, make: Callable[[], torch.Tensor]) -> None:
        self._make = make

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> torch.Tensor:
        return self._make()


def build(job: Job) -> tuple[nn.Module, DataLoader[torch.Tensor]]:
    """Return the model and the loader of a job."""
    if job.figure in ("step", "uneven"):
        import transformers  # The import takes seconds.

        model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()
        if job.lengths:
            samples: Any = [torch.randint(model.config.vocab_size, (length,)) for length in job.lengths]
            rank = dist.get_rank() if dist.is_initialized() else 0
            return model, DataLoader(samples, sampler=DistributedSampler(samples, job.replicas, rank, False))
        return model, DataLoader(Samples(lambda: torch.randint(model.config.vocab_size, (TOKENS,))))
    if job.figure == "memory":
        return nn.Linear(LARGE, 1), DataLoader(Samples(lambda: torch.ones(LARGE)), 16)
    blocks = [(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1)) for _ in range(24)]
    model = nn.Sequential(*(nn.Sequential(*block) for block in blocks))
    return model, DataLoader(Samples(lambda: torch.randn(64)), 16)


def loss_of(job: Job, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    """Run the forward pass."""
    batch = batch.to(job.device)
    return (
        model(batch, labels=batch).loss if job.figure in ("step", "uneven") else model(batch).square().mean()
    )


def steps_with_torch(job: Job, rank: int) -> Iterator[None]:
    """Accumulate the batches, and yield after each step."""
    if job.replicas > 1:
        dist.init_process_group("gloo", f"file://{job.folder}/store", world_size=job.replicas, rank=rank)
    model, loader = build(job)
    if job.replicas > 1:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    for index, batch in enumerate(loader, 1):
        is_last = index % job.parts == 0
        with nullcontext() if is_last or job.replicas == 1 else model.no_sync():
            (loss_of(job, model, batch) / job.parts).backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
            yield


def steps_with_ftkit(job: Job, rank: int) -> Iterator[None]:
    """Run the recommended loop, and yield after each step."""
    model, loader = build(job)
    optimizer = torch.optim.AdamW(model.to(job.device).parameters(), 1e-5, fused=True)
    manager = ftkit.Manager(
        etcd=job.etcd,
        job=f"parts-{job.parts}",
        replica_id=str(rank),
        expected_replicas=job.replicas,
        planned_world_size=job.replicas * job.parts,
        keeper_log="ERROR",
    )
    lengths = [job.fixed + one for one in job.lengths] or None
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader, lengths=lengths)
    for batch in loader:
        for part in ftkit.parts(batch):
            loss_of(job, model, part).backward()
        optimizer.step()
        optimizer.zero_grad()
        if not optimizer.committed or len(manager.members()) < job.replicas:
            raise ftkit.FtkitError("a step has failed or has lacked a replica; use an idle machine")
        yield


def serve(job: Job, rank: int, connection: Connection) -> None:
    """Train as many steps as each request names, and answer with their usual time and the peaks of memory."""
    exit_with_parent()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    steps = (steps_with_torch if job.etcd is None else steps_with_ftkit)(job, rank)
    while True:
        times = []
        for _ in range(connection.recv()):
            began = time.perf_counter()
            next(steps)
            times.append(time.perf_counter() - began)
        peaks = {"host": memory("VmHWM")}
        if job.device == "cuda":
            peaks["gpu"] = torch.cuda.max_memory_allocated()
        connection.send((1e3 * statistics.median(times), peaks))


@contextmanager
def started(job: Job) -> Iterator[Callable[[int], tuple[float, dict[str, int]]]]:
    """Start a job. Yield a function that trains some steps, and returns the answer of the first replica."""
    context = multiprocessing.get_context("spawn")
    connections = []

    def train(steps: int) -> tuple[float, dict[str, int]]:
        for connection in connections:
            connection.send(steps)
        first, *_ = [connection.recv() for connection in connections]
        return first

    with ExitStack() as stack:
        for rank in range(job.replicas):
            ours, theirs = context.Pipe()
            process = context.Process(target=serve, args=(job, rank, theirs))
            with theirs:  # A process that fails then ends the wait for its answer.
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            connections.append(ours)
        yield train


def compare_times(job: Job, pairs: int, block: int) -> Row:
    """Return ftkit's step over torch's, and the difference for each part."""
    with started(replace(job, etcd=None)) as plain, started(job) as ours:
        turns = [(plain(block)[0], ours(block)[0]) for _ in range(pairs + 1)][1:]  # The first is a warm-up.
    return {
        "torch_step_ms": round(statistics.median(theirs for theirs, _ in turns), 1),
        "over_torch": spread([own / theirs for theirs, own in turns]),
        "extra_per_part_ms": spread([(own - theirs) / job.parts for theirs, own in turns]),
    }


def compare_uneven(job: Job, blocks: int, median: int) -> Row:
    """Return each way's mean step on log-normal lengths, and its ratio to DDP's with the blocks' range."""
    torch.manual_seed(0)
    size = job.parts * job.replicas
    lengths = (torch.randn(blocks + 1, BLOCK * size).exp() * median).clamp(2, 1024).long()
    lengths[0] = 2  # The warm-up is not timed, so its samples are short.
    in_turn = torch.stack([lengths.view(-1, size), lengths.sort().values.view(-1, size)], 1)
    with (
        started(replace(job, etcd=None, lengths=tuple(in_turn.flatten().tolist()))) as plain,
        started(replace(job, lengths=tuple(lengths.flatten().tolist()))) as ours,
    ):
        ways = {"ddp": plain, "sorted_ddp": plain, "ftkit": ours}
        times = []
        for number in range(1, len(in_turn) + 1):
            times.append([train(1)[0] for train in ways.values()])
            print(f"step {number} of {len(in_turn)}: {[*map(round, times[-1])]} ms", file=sys.stderr)
    means = torch.tensor(times).view(-1, BLOCK, len(ways))[1:].mean(1).T
    rows = []
    for way, own in zip(ways, means, strict=True):
        _, lowest, highest = spread((own / means[0]).tolist())
        over_ddp = round(float(own.sum() / means[0].sum()), 3), lowest, highest
        rows.append({"way": way, "step_ms": round(float(own.mean())), "over_ddp": over_ddp})
    tokens = lengths[1:].view(-1, job.parts, job.replicas).sum(1).double()
    balance = float(tokens.mean() / tokens.amax(1).mean())
    return {"rows": rows, "mean_rank_over_busiest_in_tokens": round(balance, 3)}


def compare_memory(job: Job) -> Row:
    """Return the peaks of a job over those of the same job with two parts."""
    peaks = []
    for one in (replace(job, parts=2), job):
        with started(one) as train:
            peaks.append(train(4)[1])
    few, many = peaks
    sizes = {f"{place}_with_2_parts_mib": few[place] >> 20 for place in few}
    return sizes | {f"{place}_over_2_parts": round(many[place] / few[place], 3) for place in few}


def main() -> None:
    """Print one figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("figure", choices=("step", "part", "memory", "uneven"))
    parser.add_argument("--pairs", type=int, default=10, help="turns of both jobs (default: 10)")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="the device of `memory`")
    parser.add_argument("--replicas", type=int, default=2, help="the replicas of `uneven` (default: 2)")
    parser.add_argument("--parts", type=int, default=4, help="each one's parts per step (default: 4)")
    parser.add_argument("--median", type=int, default=64, help="its samples' median tokens (default: 64)")
    parser.add_argument("--fixed", type=int, default=0, help="a pass's fixed cost in tokens (default: 0)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args()
    if min(args.pairs, args.replicas, args.parts, args.median) < 1 or (
        args.device == "cuda" and args.figure != "memory"
    ):
        parser.error("all sizes must be positive, and only `memory` runs on a GPU")
    size = {"replicas": 2 if args.figure == "step" else 1, "parts": 64 if args.figure == "memory" else 8}
    if args.figure == "uneven":
        size = {"replicas": args.replicas, "parts": args.parts}
    with Embedded() as etcd, scratch() as folder:
        job = Job(figure=args.figure, device=args.device, etcd=etcd.endpoints[0], folder=folder, **size)
        if args.figure == "memory":
            results = size | compare_memory(job)
        elif args.figure == "uneven":
            results = size | compare_uneven(replace(job, fixed=args.fixed), args.pairs, args.median)
        else:
            results = size | compare_times(job, args.pairs, 3 if args.figure == "step" else 20)
    print(json.dumps(results) if args.json else as_text(results))


if __name__ == "__main__":
    main()
