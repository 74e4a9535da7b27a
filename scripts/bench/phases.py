"""Time every phase of a job through every interface, as a ratio to the same script under torchrun.

Each script in `interfaces` runs twice per system. The first run trains, evaluates and saves. The second
resumes, and trains one more epoch with a slow loader. All times come from the ends of the steps.
"""

from __future__ import annotations

import importlib
import json
import os
import statistics
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from itertools import chain, pairwise
from pathlib import Path
from typing import NamedTuple

from ftkit.errors import FtkitError
from scripts.bench.figures import Progress, Row, median, write_flags
from scripts.bench.harness import python_path, scratch
from scripts.bench.interfaces.plan import EVALUATE_EVERY, SLOW_MARK, Plan

PLANS = {
    "small": Plan("", batch_size=16, epoch_steps=20, epochs=15, slow_batch_s=0.04),
    "large": Plan(
        "sentence-transformers/all-MiniLM-L6-v2", batch_size=4, epoch_steps=6, epochs=5, slow_batch_s=0.5
    ),
}
SYSTEMS = ("torchrun", "ftkit")
REPLICAS = 2
LIMIT_S = 600


class Step(NamedTuple):
    """What all ranks have done since the step before."""

    seconds: float
    """For a run's first step, the time counts from the start of the launcher."""
    trained: frozenset[int]
    evaluated: frozenset[int]
    peak_mib: float


def measure(args: Namespace, progress: Progress) -> Row:
    """Return a row of ratios for each chosen input and interface, and the figures of both systems."""
    rows: list[Row] = []
    each: list[Row] = []
    for size in args.inputs:
        for interface in args.interfaces:
            name = {"input": size, "interface": interface}
            try:
                pairs = [_pair(interface, PLANS[size], is_swapped=n % 2 == 1) for n in range(args.pairs)]
            except FtkitError as error:
                progress(f"{size} {interface}: {error}")
                rows.append(name | {"error": f"{size} {interface}: {error}"})
                continue
            rows.append(name | {phase: _ratio(pairs, phase) for phase in pairs[0]["ftkit"]})
            each += [name | pair for pair in pairs]
            for pair in pairs:
                for system in SYSTEMS:
                    progress(f"{size} {interface}, {system}, in seconds and MiB: {pair[system]}")
    return {"rows": rows, "each": each}


def _ratio(pairs: Sequence[Row], phase: str) -> float:
    return round(median([pair["ftkit"][phase] / pair["torchrun"][phase] for pair in pairs]), 2)


def _pair(interface: str, plan: Plan, *, is_swapped: bool) -> dict[str, dict[str, float]]:
    """Run a script under both systems, and return the figures of each."""
    if plan.model:  # A download or a request to the hub must not count as part of a start.
        hub = importlib.import_module("huggingface_hub")
        files = ["config.json", "model.safetensors"]
        plan = plan._replace(model=hub.snapshot_download(plan.model, allow_patterns=files))
    if interface == "fsdp2":
        plan = plan._replace(ranks=2 * REPLICAS)
    runs = {}
    for system in reversed(SYSTEMS) if is_swapped else SYSTEMS:
        with scratch() as folder:
            steps = _run(system, interface, plan, folder)
            (folder / SLOW_MARK).touch()
            runs[system] = steps, _run(system, interface, plan._replace(epochs=plan.epochs + 1), folder)
    theirs, ours = runs["torchrun"], runs["ftkit"]
    check_work(theirs[0], ours[0], plan.epochs * plan.epoch_steps, has_same_order=interface != "diloco")
    # After a resume under DDP, Lightning starts its workers before it sets the epoch, so they read epoch 0.
    check_work(theirs[1], ours[1], plan.epoch_steps, has_same_order=interface not in ("diloco", "lightning"))
    return {system: figures(plan, *runs[system]) for system in SYSTEMS}


def _command(system: str, plan: Plan, folder: Path) -> list[str]:
    """Return the command of a system's launcher, up to the script."""
    if system == "torchrun":
        return ["torch.distributed.run", "--standalone", f"--nproc-per-node={plan.ranks}"]
    return [
        *("ftkit", "launch", "--etcd=embedded", f"--groups={REPLICAS}", "--max-restarts=0", "--no-same-host"),
        *([f"--nproc-per-group={plan.ranks // REPLICAS}"] if plan.ranks > REPLICAS else []),
        *(f"--checkpoint-dir={folder / 'checkpoints'}", f"--checkpoint-every={plan.save_every}"),
        *(["--accept-changes"] if (folder / SLOW_MARK).exists() else []),  # The resume has another epoch.
        "--",
    ]


def _run(system: str, interface: str, plan: Plan, folder: Path) -> list[Step]:
    """Run a script to its end, and return its steps."""
    flags = write_flags(system=system, plan=plan, folder=folder)
    script = Path(__file__).parent / "interfaces" / f"with_{interface}.py"
    command = [sys.executable, "-m", *_command(system, plan, folder), str(script), flags]
    variables = os.environ | {"PYTHONPATH": python_path(), "OMP_NUM_THREADS": "1"}
    log = folder / "output.log"
    began = time.monotonic()
    with (
        log.open("w") as output,
        subprocess.Popen(command, env=variables, cwd=folder, stdout=output, stderr=output) as launcher,
    ):
        try:
            launcher.wait(LIMIT_S)
        except subprocess.TimeoutExpired:
            print(f"The run has not ended within {LIMIT_S} s.", file=output, flush=True)
        finally:
            launcher.terminate()  # Unlike a kill, this lets the launcher stop its processes.
    if launcher.returncode:
        raise FtkitError(f"the run under {system} has failed:\n{log.read_text()[-6000:]}")
    return _take_steps(folder, began)


def _take_steps(folder: Path, began: float) -> list[Step]:
    """Merge the ranks' journals, and delete them. A step ends when its last rank has updated."""
    journals = []
    for path in folder.glob("*.jsonl"):
        journals.append([json.loads(line) for line in path.read_text().splitlines()])
        path.unlink()
    if len({len(journal) for journal in journals}) > 1:
        raise FtkitError(f"the ranks have made different numbers of steps: {[*map(len, journals)]}")
    steps = [*zip(*journals, strict=True)]
    ends = [began, *(max(line["at"] for line in lines) for lines in steps)]
    return [
        Step(
            seconds=end - start,
            trained=frozenset(chain.from_iterable(line["trained"] for line in lines)),
            evaluated=frozenset(chain.from_iterable(line["evaluated"] for line in lines)),
            peak_mib=max(line["peak_kib"] for line in lines) / 1024,
        )
        for lines, (start, end) in zip(steps, pairwise(ends), strict=True)
    ]


def check_work(theirs: Sequence[Step], ours: Sequence[Step], steps: int, *, has_same_order: bool) -> None:
    """Raise an error unless both runs have made `steps` steps, on the same samples."""
    if not len(theirs) == len(ours) == steps:
        raise FtkitError(f"torchrun has made {len(theirs)} steps and ftkit {len(ours)}, instead of {steps}")
    for number, (other, own) in enumerate(zip(theirs, ours, strict=True), start=1):
        if other.evaluated != own.evaluated:
            raise FtkitError(f"the systems have evaluated different samples before step {number}")
        if has_same_order and other.trained != own.trained:
            raise FtkitError(f"the systems have trained on different samples in step {number}")
    totals = [sorted(chain.from_iterable(step.trained for step in run)) for run in (theirs, ours)]
    if totals[0] != totals[1]:
        raise FtkitError("the systems have trained on different samples")


def figures(plan: Plan, first: Sequence[Step], resumed: Sequence[Step]) -> dict[str, float]:
    """Return the seconds of each phase, and the peak of memory in MiB.

    A phase between two steps is timed together with the step that follows it.
    """
    seconds = [step.seconds for step in first]
    found: dict[str, list[float]] = {"step": [], "epoch": [], "evaluation": [], "checkpoint": []}
    for epoch in range(1, plan.epochs):  # The first epoch is a warm-up.
        start = epoch * plan.epoch_steps
        middle = start + plan.epoch_steps // 2
        if start % plan.save_every == 0:
            continue  # A checkpoint between two epochs disturbs both the change and the steps.
        found["epoch" if epoch % EVALUATE_EVERY else "evaluation"].append(seconds[start])
        if middle % plan.save_every == 0:
            found["checkpoint"].append(max(seconds[middle - 1 : middle + 3]))
        else:
            found["step"].append(statistics.mean(seconds[start + 1 : start + plan.epoch_steps]))
    return {
        "start": round(seconds[0], 3),
        "step": median(found["step"]),
        "slow_loader": round(statistics.mean(step.seconds for step in resumed[1:]), 4),
        **{phase: median(found[phase]) for phase in ("epoch", "evaluation", "checkpoint")},
        "resume": round(resumed[0].seconds, 3),
        "memory": round(max(step.peak_mib for step in (*first, *resumed))),
    }
