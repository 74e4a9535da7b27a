"""Compare ftkit's checkpoints with those of torch.

Torch's methods are `torch.save` and `torch.distributed.checkpoint`. The benchmark does the following for each
size of the training state:

1. A single process saves and loads the tensors with each of torch's methods.
2. A real ftkit job writes checkpoints of the same tensors, and exits abruptly. It has the shrinking batch,
   `planned_batch=False`.
3. A second job starts with an empty etcd, and resumes from the newest checkpoint.

Finally, a small job is killed and resumed many times. Its result is compared with that of an uninterrupted
run.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from scripts.bench import checkpoint_kills
from scripts.bench.figures import Progress, Row, chosen, median
from scripts.bench.harness import on_call, scratch

_TORCH = ("torch.save", "dcp.save", "dcp.async_save")


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the benchmark and return its results.

    Times are in seconds, and memory is in MiB. The times for saving are medians over `args.reps` checkpoints.
    """
    rows: list[Row] = []
    goals: list[Row] = []
    for mib in args.sizes:
        flags = {"workload": "synthetic:Ballast", "ballast_mib": mib, "period_ms": args.period_ms}
        start = partial(on_call, flags=flags, limit_s=120 + args.reps * (mib / 5 + args.period_ms / 100))
        with scratch(args.dir) as folder:
            progress(f"{mib} MiB with torch")
            with start("torch_saves") as (_, call):
                [found] = call("time_saves", args.reps, str(folder))
            progress(f"{mib} MiB with ftkit")
            found["ftkit"] = _with_ftkit(args, start, folder / "checkpoints")
        rows += [{"mib": mib, "method": method, **figures} for method, figures in found.items()]
        goals.append({"mib": mib, **_ratios(found, mib / args.groups)})
    result = {
        **chosen(args, "groups", "period_ms", "reps"),
        "rows": rows,
        "ratios": goals,
    }
    if args.rounds:
        progress(f"{args.rounds} rounds of killing all replicas")
        with scratch(args.dir) as folder:
            result |= checkpoint_kills.measure(args, folder, progress)
    return result


def _ratios(found: Row, share_mib: float) -> Row:
    """Return ftkit's checkpoint costs, each divided by a baseline. Lower is better.

    - The pause in training is divided by that of `dcp.async_save`.
    - The time until the checkpoint is on disk is divided by that of torch's fastest method.
    - The time to resume is divided by that of `dcp.load`.
    - The extra memory is divided by `share_mib`, the size of the state divided by the number of replicas.
    """
    own = found["ftkit"]
    ratios = {
        "stall_to_async_save": own["stall_s"] / found["dcp.async_save"]["stall_s"],
        "durable_to_fastest": own["durable_s"] / min(found[method]["durable_s"] for method in _TORCH),
        "resume_to_dcp_load": own["resume_s"] / found["dcp.save"]["resume_s"],
    }
    if own["extra_mib"] is not None:
        ratios["memory_to_share"] = own["extra_mib"] / share_mib
    return {name: round(ratio, 3) for name, ratio in ratios.items()}


def _with_ftkit(args: Namespace, start: Callable[..., Any], folder: Path) -> Row:
    """Measure one ftkit job that saves checkpoints and two jobs that resume from them.

    Each figure is the worst value among the replicas. `resume_s` is measured with a single replica, to match
    torch's methods, which load in one process. `resume_all_s` is measured while all replicas read at once.
    """
    start = partial(start, "ftkit_saves", checkpoint_dir=str(folder), checkpoint_keep=1)
    with start(groups=args.groups) as (_, call):
        saves = call("time_saves", args.reps)

    def resume_s(groups: int) -> float:
        for shard in folder.glob("*/*.safetensors"):
            shard.read_bytes()  # torch's methods also load files that are in the page cache.
        with start(groups=groups) as (job, call):
            call("step")
        return round(float(max(line.seconds for line in job.history.events("resumed"))), 4)

    def slowest(name: str) -> float:
        return median([max(times) for times in zip(*(one[name] for one in saves), strict=True)])

    extra = [one["extra_mib"] for one in saves]
    return {
        "stall_s": slowest("stall_s"),
        "first_stall_s": round(max(one["stall_s"][0] for one in saves), 4),
        "durable_s": slowest("durable_s"),
        "extra_mib": None if None in extra else max(extra),
        "resume_s": resume_s(1),
        "resume_all_s": resume_s(args.groups),
    }
