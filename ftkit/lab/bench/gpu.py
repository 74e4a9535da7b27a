"""`ftkit bench gpu`: check that ftkit works on the GPUs of this host, and measure its overhead.

The benchmark runs DDP with one rank per replica, and HSDP with two. It first compares the step time with
plain torch. It then kills a replica during a backward pass, and measures how long the other replicas pause.
Finally, it times the device-to-device copy of the state to the restarted replica.

The same benchmark also runs on CPUs.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch

from ftkit.errors import ConfigError, FtkitError
from ftkit.lab.bench.figures import Progress, Row, median, write_flags
from ftkit.lab.bench.recovery import TRAINER, commits, trial, wait_commits
from ftkit.lab.bench.steady import run_workers
from ftkit.lab.job import PATIENCE_S, LocalJob, Setup

RANKS = {"DDP": 1, "HSDP": 2}
"""The number of ranks per replica group for each kind of parallelism."""

NO_GPU = "torch sees no GPU, so there is nothing to measure; `--device cpu` runs the benchmark over gloo"


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the benchmark for the parallelism in `args.model` (DDP or HSDP), or by default for both.

    The result has one row per parallelism. If a run fails, its row has the message under the key "error".
    """
    device, groups, steps = args.device, args.groups, args.steps
    if groups > 4 or steps < 2:
        raise ConfigError("ftkit bench gpu takes 2 to 4 --groups, and at least 2 --steps")
    models = [args.model.upper()] if args.model else [*RANKS]
    state_mib = args.state_mib or (4 if device == "cpu" else 1024)
    gpus = torch.cuda.device_count() if device == "cuda" else 0
    result: Row = {"bench": "gpu", "device": device, "gpus": gpus, "replicas": groups, "state_mib": state_mib}
    if device == "cuda" and not gpus:
        return {**result, "rows": [], "note": NO_GPU}
    result |= {"hardware": torch.cuda.get_device_name() if gpus else "CPU", "torch": torch.__version__}
    rows = []
    for name in models:
        ranks = RANKS[name]
        row: Row = {"model": f"{name}, {groups} x {ranks}"}
        flags: dict[str, Any] = {"device": device, "groups": groups, "ranks": ranks, "model_mib": state_mib}
        flags |= {"width": 4096 if state_mib >= 256 else 512, "backend": "nccl" if gpus else "gloo"}
        with tempfile.TemporaryDirectory(prefix="ftkit-bench-") as folder:
            try:
                progress(f"{name}: plain torch")
                row["torch_ms"] = _torch_alone(flags, steps)
                progress(f"{name}: ftkit, a kill in backward, and a heal")
                row |= _with_ftkit(Path(folder), flags, steps)
                row["ratio"] = round(row["step_ms"] / row["torch_ms"], 3)
            except FtkitError as error:
                row["error"] = str(error)
        rows.append(row)
    note = ""
    if gpus and gpus < groups * max(RANKS[name] for name in models):
        note = f"ranks share {gpus} GPUs: this shows whether ftkit works, but the times mean little"
    return {**result, "rows": rows, "note": note}


def _torch_alone(flags: dict[str, Any], steps: int) -> float:
    """Return the milliseconds per step when all ranks run as one plain torch job."""
    num = flags["groups"] * flags["ranks"]
    [result] = run_workers("ftkit.lab.bench.trainer", 1, PATIENCE_S, num, how="torch", steps=steps, **flags)
    return round(float(result["step_ms"]), 3)


def _with_ftkit(folder: Path, flags: dict[str, Any], steps: int) -> Row:
    groups = flags["groups"]
    encoded = write_flags(how="ftkit", journal=folder / "journal", state_mib=0, period_ms=0, **flags)
    setup = Setup(
        folder=folder,
        script=(TRAINER, encoded),
        groups=groups,
        ranks=flags["ranks"],
        lease_ttl=5,
        restart_delay_s=1.0,  # Let the survivors train without the victim first.
    )
    with LocalJob(setup) as job:
        job.start()
        begun = time.monotonic()
        wait_commits(job, job.names, steps, begun, groups)
        times = commits(job, job.names[0], begun, groups)
        result = trial(job, job.names[-1], "backward")
        heals = [line for line in job.history.lines(job.names[-1], "event") if line.kind == "healed"]
    if not heals:
        raise FtkitError("the restarted group received no state")
    heal = heals[-1]
    return {
        "step_ms": median([1e3 * (after - before) for before, after in itertools.pairwise(times)]),
        "pause_ms": round(1e3 * max(result["pause_s"]), 1),
        "failed_steps": result["failed_steps"],
        "rejoin_s": round(result["rejoin_s"], 2),
        "healed_mib": round(heal.bytes / 2**20, 1),
        "heal_gb_s": round(heal.bytes / 1e9 / max(heal.seconds, 1e-9), 2),
    }
