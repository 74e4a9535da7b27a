"""Check that ftkit works on the GPUs of this host, and measure its overhead.

The benchmark runs three layouts: DDP with one replica per GPU, HSDP with two ranks per replica, and two
unsharded copies per replica. It first compares the step time with plain torch. It then kills a replica during
a backward pass, and measures how long the other replicas pause. It also times the copy of the state to the
restarted replica. Finally, it injects the faults that NCCL handles worst, and times the steps during periodic
checkpoints (`gpu_faults`). It reports the memory of the first rank at the start and after each fault.

The same benchmark also runs on CPUs.
"""

from __future__ import annotations

import itertools
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch

from ftkit.config import child_environment
from ftkit.dashboard.text import count
from ftkit.errors import ConfigError, FtkitError
from ftkit.lab.job import LocalJob
from scripts.bench import gpu_faults
from scripts.bench.figures import Progress, Row, median
from scripts.bench.harness import on_call, worker_job
from scripts.bench.trials import commits, trial, wait_commits

RANKS = {"DDP": 1, "HSDP": 2, "COPIES": 2}
"""The number of ranks per replica group for each kind of parallelism."""

NO_GPU = "torch sees no GPU, so there is nothing to measure; `--device cpu` runs the benchmark over gloo"

NO_HARDWARE_ERROR = (
    "the network error is a closed TCP connection of NCCL's socket transport, with DDP only; "
    "an error of InfiniBand or NVLink cannot be caused safely without root"
)


class Variant(NamedTuple):
    """The job options that a fault requires. Faults that require the same options share one job."""

    own_collective: bool = False
    over_sockets: bool = False
    transport: str = "http"
    checkpoints: bool = False


FAULTS: dict[str, tuple[Variant, Callable[[LocalJob], list[Row]]]] = {
    "planned": (Variant(), gpu_faults.planned_change),
    "first-bucket": (
        Variant(),
        partial(
            gpu_faults.joiner_dies, method="die_before_first_bucket", title="death before the first bucket"
        ),
    ),
    "init": (
        Variant(),
        partial(gpu_faults.joiner_dies, method="die_in_init", title="death during initialization"),
    ),
    "freeze": (Variant(), gpu_faults.freeze),
    "own-collective": (
        Variant(own_collective=True),
        partial(
            gpu_faults.joiner_dies,
            method="die_before_first_bucket",
            title="death before the first bucket, script has used NCCL",
        ),
    ),
    "network": (Variant(over_sockets=True), gpu_faults.network_error),
    "pg-heal": (Variant(transport="pg"), gpu_faults.heal_over_group),
    "checkpoint": (Variant(checkpoints=True), gpu_faults.periodic_checkpoints),
}
"""Maps each value of `--faults` to the required job options and the function that injects the fault."""


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the benchmark for the parallelism in `args.model`, or by default for each one.

    The result has one row per parallelism under "rows", and one row per parallelism and fault under "faults".
    If a run fails, its row has the message under the key "error".
    """
    device = args.device
    groups = args.groups
    steps = args.steps
    if groups > 4 or steps < 2:
        raise ConfigError("--groups must be between 2 and 4, and --steps must be at least 2")
    faults = _chosen_faults(args.faults)
    models = [args.model.upper()] if args.model else [*RANKS]
    state_mib = args.state_mib or (4 if device == "cpu" else 1024)
    gpus = torch.cuda.device_count() if device == "cuda" else 0
    result: Row = {"bench": "gpu", "device": device, "gpus": gpus, "replicas": groups, "state_mib": state_mib}
    if device == "cuda" and not gpus:
        return {**result, "rows": [], "faults": [], "note": NO_GPU}
    result |= {"hardware": torch.cuda.get_device_name() if gpus else "CPU", "torch": torch.__version__}
    notes = []
    if not gpus and "pg-heal" in faults:
        faults.remove("pg-heal")
        notes.append("pg-heal is skipped, because replicas on one host do not heal over gloo")
    rows = []
    fault_rows = []
    for name in models:
        ranks = RANKS[name]
        row: Row = {"model": f"{name}, {groups} x {ranks}"}
        flags: dict[str, Any] = {
            "device": device,
            "groups": groups,
            "ranks": ranks,
            "model_mib": state_mib,
            "width": 4096 if state_mib >= 256 else 512,
            "backend": "nccl" if gpus else "gloo",
            "shards": ranks if name == "HSDP" else 1,
        }
        # Broken sockets inside a group would end the script's own communicators.
        todo = [fault for fault in faults if ranks == 1 or fault != "network"]
        found: list[Row] = []

        def tell(text: str, name: str = name) -> None:
            progress(f"{name}: {text}")

        try:
            tell("timing plain torch")
            row |= _torch_alone(flags, steps)
            tell("timing ftkit, then killing a replica in backward and timing its heal")
            with _job(flags, Variant()) as job:
                row |= _steps_and_kill(job, steps, counts_syncs=bool(gpus))
                row["ratio"] = round(row["step_ms"] / row["torch_ms"], 3)
                found += _inject(job, Variant(), todo, tell)
            while todo:
                variant = FAULTS[todo[0]][0]
                tell(f"starting a job for the fault {todo[0]}")
                with _job(flags, variant) as job:
                    found += _inject(job, variant, todo, tell)
        except FtkitError as error:
            row["error"] = str(error)
        rows.append(row)
        fault_rows += [{"model": row["model"], **each} for each in found]
    if gpus and "EMULATED_NETWORK" in child_environment():
        notes.append("the GPUs and NCCL are emulated")
    if gpus and gpus < groups * max(RANKS[name] for name in models):
        shared = count(gpus, "GPU")
        notes.append(f"the ranks share {shared}, so the run shows whether ftkit works, but not how fast")
    if gpus and "network" in faults:
        notes.append(NO_HARDWARE_ERROR)
    return {**result, "rows": rows, "faults": fault_rows, "note": "; ".join(notes)}


def _chosen_faults(text: str) -> list[str]:
    names = {"all": [*FAULTS], "none": []}.get(text, text.split(","))
    if not set(names) <= FAULTS.keys():
        raise ConfigError(f"--faults {text}: must be all, none, or a list of {', '.join(FAULTS)}")
    return [name for name in FAULTS if name in names]


def _torch_alone(flags: dict[str, Any], steps: int) -> Row:
    """Return the milliseconds per step and the memory when all ranks run as one plain torch job."""
    ranks = flags["groups"] * flags["ranks"]
    with on_call("with_torch", flags | {"groups": 1, "ranks": ranks}, ranks=ranks) as (_, call):
        found = {"ms": round(float(call("cost_of_step", steps)[0]["ms"]), 3), **call("memory")[0]}
    return {f"torch_{name}": value for name, value in found.items()}


@contextmanager
def _job(flags: dict[str, Any], variant: Variant) -> Iterator[LocalJob]:
    """Start a job, and wait until all its replicas train."""
    with worker_job(
        LocalJob,
        "with_faults",
        flags | variant._asdict(),
        groups=flags["groups"],
        ranks=flags["ranks"],
        lease_ttl=5,
        timeout=15.0,
        restart_delay_s=1.0,  # Let the survivors train without the victim first.
        settings={"transport": variant.transport},
    ) as job:
        job.start()
        wait_commits(job, job.names, 2, 0.0, len(job.names))
        yield job


def _steps_and_kill(job: LocalJob, steps: int, *, counts_syncs: bool) -> Row:
    groups = len(job.names)
    begun = time.monotonic()
    wait_commits(job, job.names, steps, begun, groups)
    times = commits(job, job.names[0], begun, groups)
    row: Row = {"step_ms": median([1e3 * (after - before) for before, after in itertools.pairwise(times)])}
    row |= gpu_faults.ask(job, 0, "memory")
    if counts_syncs:
        row["host_syncs"] = gpu_faults.ask(job, 0, "count_syncs")
    result = trial(job, job.names[-1], "backward")
    heal, rate = gpu_faults.heal_of(job)
    return {
        **row,
        "pause_ms": round(1e3 * max(result["pause_s"]), 1),
        "failed_steps": result["failed_steps"],
        "rejoin_s": round(result["rejoin_s"], 2),
        "healed_mib": round(heal.bytes / 2**20, 1),
        "heal_gb_s": rate,
    }


def _inject(job: LocalJob, variant: Variant, todo: list[str], progress: Progress) -> list[Row]:
    """Inject the faults in `todo` that this job is set up for, and remove them from `todo`.

    Stop if the job does not recover from a fault. The remaining faults then need a new job.
    """
    rows: list[Row] = []
    for name in [name for name in todo if FAULTS[name][0] == variant]:
        todo.remove(name)
        progress(f"injecting the fault {name}")
        try:
            found = FAULTS[name][1](job)
            found[-1] |= gpu_faults.ask(job, 0, "memory")
        except FtkitError as error:
            return [*rows, {"fault": name, "error": f"{name}: {error}"}]
        for row in found:
            progress(f"{row['fault']}: {row.get('note') or 'a pause of {pause_ms} ms'.format(**row)}")
        rows += found
    return rows
