"""`ftkit bench checkpoint`: compare ftkit's checkpoints with those of torch.

Torch's methods are `torch.save` and `torch.distributed.checkpoint`. The benchmark does the following for each
size of the training state:

1. A single process saves and loads the tensors with each of torch's methods.
2. A real ftkit job writes checkpoints of the same tensors, and exits abruptly.
3. A second job starts with an empty etcd, and resumes from the newest checkpoint.

Finally, a small job is killed and resumed many times. Its result is compared with that of an uninterrupted
run.
"""

from __future__ import annotations

import json
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any

from ftkit.errors import FtkitError
from ftkit.etcd.embedded import EtcdServer
from ftkit.lab.bench.figures import Progress, Row, chosen, median, write_flags
from ftkit.lab.bench.harness import launch, results, scratch
from ftkit.lab.job import environment

_WORKER = "ftkit.lab.bench.checkpoint_worker"
_TORCH = ("torch.save", "dcp.save", "dcp.async_save")


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the benchmark and return its results.

    Times are in seconds, and memory is in MiB. The times for saving are medians over `args.reps` checkpoints.
    """
    rows: list[Row] = []
    goals: list[Row] = []
    for mib in args.sizes:
        with scratch(args.dir) as folder:
            progress(f"{mib} MiB with torch")
            found = _run(_WORKER, kind="torch", mib=mib, reps=args.reps, out=folder)
            progress(f"{mib} MiB with ftkit")
            found["ftkit"] = _with_ftkit(args, mib, folder)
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
            result |= _run(
                "ftkit.lab.bench.checkpoint_kills", out=folder, **chosen(args, "groups", "rounds", "seed")
            )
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


def _run(module: str, **flags: object) -> Any:
    """Run a Python module in a subprocess, and return the JSON that it prints.

    The subprocess does not inherit the user's ftkit settings from the environment.
    """
    command = [sys.executable, "-m", module, write_flags(**flags)]
    with subprocess.Popen(
        command,
        env=environment({}),
        text=True,
        start_new_session=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        try:
            output, errors = process.communicate()
        finally:
            process.terminate()  # After Ctrl-C, this lets the module stop the processes that it has started.
    if process.returncode:
        raise FtkitError(f"{module} exited with code {process.returncode}: {errors[-3000:]}")
    return json.loads(output)


def _with_ftkit(args: Namespace, mib: int, folder: Path) -> Row:
    """Measure one ftkit job that saves checkpoints and two jobs that resume from them.

    Each figure is the worst value among the replicas. `resume_s` is measured with a single replica, to match
    torch's methods, which load in one process. `resume_all_s` is measured while all replicas read at once.
    """
    found = {}
    for kind, groups in (("save", args.groups), ("resume", 1), ("resume_all", args.groups)):
        for shard in folder.glob("checkpoints/*/*.safetensors"):
            shard.read_bytes()  # torch's methods also load files that are in the page cache.
        with EtcdServer(data_dir=folder / f"etcd-{kind}") as etcd:
            words = ("--etcd", etcd.url, "--checkpoint-dir", folder / "checkpoints", "--checkpoint-keep", 1)
            flags = {"kind": kind, "mib": mib, "groups": groups, **chosen(args, "period_ms", "reps")}
            with launch(_WORKER, folder, groups, 1, *words, **flags) as job:
                job.wait(120 + args.reps * (mib / 20 + args.period_ms / 100))
        found[kind] = results(folder, f"{kind}.*.json")

    def slowest(name: str) -> float:
        return median([max(times) for times in zip(*(one[name] for one in found["save"]), strict=True)])

    extra = [one["extra_mib"] for one in found["save"]]
    return {
        "stall_s": slowest("stall_s"),
        "first_stall_s": round(max(one["stall_s"][0] for one in found["save"]), 4),
        "durable_s": slowest("durable_s"),
        "extra_mib": None if None in extra else max(extra),
        "resume_s": round(found["resume"][0]["resume_s"], 4),
        "resume_all_s": round(max(one["resume_s"] for one in found["resume_all"]), 4),
    }
