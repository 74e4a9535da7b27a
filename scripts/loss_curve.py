"""Train a small language model through a trace of spot machines, and compare its held-out losses.

python scripts/loss_curve.py --trace p3-trace.csv --plot loss.svg

Each seed trains four times with dropout, from the same weights and on the same order of samples. ftkit's
loop is that of the README:

  ddp          torch's DDP with all replicas, and without faults
  undisturbed  ftkit with `planned_batch`, and without faults
  planned      the same job under the trace's faults
  shrinking    ftkit under the same faults, with the shrinking batch instead

The trace is compressed to the run's steps. A preempted replica is killed with its keeper, and an arriving
one is a new process. The text is that of Python's standard library. The learning rate is constant after a
warm-up, so that a loss can be compared at any number of steps or samples.

The trace is not replayed in real time, so the machine time is counted in passes. A step occupies each of its
replicas for as many passes as the busiest one runs. That counts idle passes, but no pause for a fault.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import random
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch
import torch.distributed as dist
from loss_chart import LINES, Curve, as_svg
from torch.utils.data import DataLoader, DistributedSampler, Subset

import ftkit
from examples.tiny_lm import LanguageModel, Windows, read_text
from ftkit.etcd.embedded import Embedded
from ftkit.lab.job import PATIENCE_S
from scripts.bench.comparison import trace
from scripts.bench.comparison.replay import signal_all
from scripts.bench.figures import Row, as_text, exit_with_parent, family_of
from scripts.bench.harness import scratch

SYSTEMS = ("ddp", "undisturbed", "planned", "shrinking")
WIDTH, LAYERS, CONTEXT = 64, 2, 32
BATCH, HELD_OUT = 8, 512
"""The samples per replica and step, and those that no run trains on."""
RATE, WARM_UP_STEPS = 3e-3, 30
DROPOUT = 0.1
EVALUATE_EVERY = 20
SLOW_STEP_S = 0.5
"""How long a step takes while a change is due. Otherwise a join would stand for many minutes of the trace."""


@dataclass(frozen=True, kw_only=True)
class Run:
    """One training run, as each of its processes sees it."""

    system: str
    seed: int
    replicas: int
    nodes: Sequence[frozenset[int]]
    """The nodes that should train, after each number of committed steps."""
    folder: Path
    etcd: str

    @property
    def journal(self) -> Path:
        """The file in which the replicas log their steps."""
        return self.folder / "journal.jsonl"


class Training:
    """The model, the optimizer and the data of one replica."""

    def __init__(self, run: Run) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(run.seed)
        self._run = run
        self.model = LanguageModel(WIDTH, LAYERS, CONTEXT)
        self.model.blocks = torch.nn.Sequential(
            *(one for block in self.model.blocks for one in (block, torch.nn.Dropout(DROPOUT)))
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), RATE, fused=True)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, 0.05, total_iters=WARM_UP_STEPS)
        windows = Windows(read_text(4_000_000), CONTEXT)
        indices = random.Random(0).sample(range(len(windows)), len(windows))
        self._held_out = torch.stack([windows[index] for index in indices[:HELD_OUT]])
        trained = indices[HELD_OUT:]
        random.Random(run.seed).shuffle(trained)
        self.data = Subset(windows, trained[: len(run.nodes) * run.replicas * BATCH])

    def log(self, step: int, samples: int, replicas: int, *, evaluates: bool) -> None:
        """Log a committed step, with the held-out loss if that is due."""
        entry: Row = {"step": step, "samples": samples, "replicas": replicas}
        if evaluates and (step % EVALUATE_EVERY == 0 or step == len(self._run.nodes)):
            with torch.no_grad():
                entry["loss"] = self.model.eval()(self._held_out).item()
            self.model.train()
        with self._run.journal.open("a") as journal:
            journal.write(json.dumps(entry) + "\n")


def train_with_ddp(run: Run, node: int) -> None:
    """Train as one rank of plain DDP."""
    own = Training(run)
    torch.manual_seed(run.seed * run.replicas + node)
    dist.init_process_group("gloo", f"file://{run.folder}/store", world_size=run.replicas, rank=node)
    model = torch.nn.parallel.DistributedDataParallel(own.model)
    loader = DataLoader(own.data, BATCH, sampler=DistributedSampler(own.data, shuffle=False))
    for step, batch in enumerate(loader, 1):
        own.optimizer.zero_grad()
        model(batch).backward()
        own.optimizer.step()
        own.scheduler.step()
        if node == 0:
            own.log(step, step * BATCH * run.replicas, run.replicas, evaluates=True)
    dist.barrier()


def train_with_ftkit(run: Run, node: int) -> None:
    """Train as one replica. The member that the trace keeps for longest measures the held-out loss."""
    own = Training(run)
    last_step = {other: step for step, nodes in enumerate(run.nodes) for other in nodes}
    manager = ftkit.Manager(
        etcd=run.etcd,
        job=f"{run.system}-{run.seed}",
        replica_id=str(node),
        expected_replicas=run.replicas,
        planned_batch=run.system != "shrinking",
        join_timeout=5 if len(run.nodes[0]) < run.replicas else None,  # The trace may begin with fewer nodes.
        keeper_log="ERROR",
    )
    loader = DataLoader(own.data, BATCH, sampler=DistributedSampler(own.data, 1, 0, shuffle=False))
    model, optimizer, loader, scheduler = ftkit.prepare(
        manager, own.model, own.optimizer, loader, own.scheduler
    )
    for _ in manager.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            for part in ftkit.parts(batch):
                model(part).backward()
            optimizer.step()
            scheduler.step()
            if not optimizer.committed:
                continue
            step, members = manager.current_step(), {int(name) for name in manager.members()}
            evaluates = node == max(sorted(members), key=last_step.__getitem__)
            own.log(step, manager.batches_committed() * BATCH, len(members), evaluates=evaluates)
            if step < len(run.nodes) and members != run.nodes[step]:
                time.sleep(SLOW_STEP_S)
    manager.shutdown()


def _replica(run: Run, node: int) -> None:
    exit_with_parent()
    # gloo's I/O thread spins if it preempts the holder of a lock, which is rare with a machine per replica.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    (train_with_ddp if run.system == "ddp" else train_with_ftkit)(run, node)


def _kill(process: BaseProcess) -> None:
    """Kill a replica and its keeper, so that neither can report the other's death."""
    assert process.pid is not None, "the process has started"
    family = family_of(process.pid)
    signal_all(family, signal.SIGSTOP)
    signal_all(family, signal.SIGKILL)


def _follow(run: Run) -> Iterator[Row | None]:
    """Yield each new entry of the journal, and None while there is none."""
    run.journal.touch()
    with run.journal.open() as journal:
        line = ""
        while True:
            line += journal.readline()
            if line.endswith("\n"):
                yield json.loads(line)
                line = ""
            else:
                yield None
                time.sleep(0.02)


def train(run: Run) -> list[Row]:
    """Start and kill replicas as the run's steps pass, and return one entry for each step."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["__main__", "torch._dynamo", "ftkit.preparation.prepare"])
    running: dict[int, BaseProcess] = {}
    steps: dict[int, Row] = {}
    step, heard_at = 0, time.monotonic()
    try:
        for entry in _follow(run):
            if entry is not None:
                steps.setdefault(entry["step"], {}).update(entry)
                step, heard_at = max(step, entry["step"]), time.monotonic()
                continue
            if "loss" in steps.get(len(run.nodes), ()):
                break
            wanted = run.nodes[min(step, len(run.nodes) - 1)]
            for node in running.keys() - wanted:
                _kill(running.pop(node))
            for node in wanted - running.keys():
                running[node] = context.Process(target=_replica, args=(run, node))
                running[node].start()
            if any(process.exitcode for process in running.values()):
                raise ftkit.FtkitError(f"a replica has failed after step {step}")
            if time.monotonic() > heard_at + PATIENCE_S:
                raise ftkit.FtkitError(f"the job has not trained for {PATIENCE_S:.0f} s after step {step}")
    finally:
        for process in running.values():
            if process.is_alive():
                _kill(process)
    passes = 0
    for number in sorted(steps):
        present = steps[number]["replicas"]
        passes += present * (1 if run.system == "shrinking" else math.ceil(run.replicas / present))
        steps[number]["passes"] = passes
    return [steps[number] for number in sorted(steps)]


def nodes_by_step(periods: Sequence[trace.Period], steps: int) -> list[frozenset[int]]:
    """Return the nodes of the trace at `steps` evenly spaced moments."""
    ends = np.cumsum([period.seconds for period in periods])
    at = np.searchsorted(ends, np.arange(steps) * ends[-1] / steps, side="right")
    return [frozenset(node.number for node in periods[index].nodes) for index in at]


def summary(
    runs: Sequence[list[Row]], curves: Sequence[Curve], undisturbed: Sequence[Curve], samples: float
) -> Row:
    """Return a system's figures. Each spread holds the mean, the minimum and the maximum of the seeds."""

    def spread(values: list[float]) -> list[float]:
        return [round(value, 4) or 0.0 for value in (fmean(values), min(values), max(values))]  # not -0.0

    at_samples = [curve.loss_at(samples) for curve in curves]
    pairs = [*zip(curves, undisturbed, strict=True)]
    return {
        "system": curves[0].system,
        "replicas": round(fmean(entry["replicas"] for run in runs for entry in run), 2),
        "samples": round(fmean(run[-1]["samples"] for run in runs)),
        "passes": round(fmean(run[-1]["passes"] for run in runs)),
        "loss": spread([curve.losses[-1] for curve in curves]),
        "difference": spread([own.losses[-1] - calm.losses[-1] for own, calm in pairs]),
        "equal_samples": round(samples),
        "loss_at_equal_samples": spread(at_samples),
        "steps_to_loss": spread([calm.steps_to(own.losses[-1]) for own, calm in pairs]),
    }


def main() -> None:
    """Print one row for each system, and draw the chart."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--trace", type=Path, required=True, help=f"a trace from {trace.SOURCE}")
    parser.add_argument("--replicas", type=int, default=8, help="nodes of the trace to follow (default: 8)")
    parser.add_argument("--steps", type=int, default=600, help="steps of each run (default: 600)")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each system (default: 3)")
    parser.add_argument("--plot", type=Path, help="write the chart to this SVG file")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args()
    if min(args.replicas, args.seeds) < 1 or args.steps <= EVALUATE_EVERY:
        parser.error(f"--replicas and --seeds must be positive, and --steps more than {EVALUATE_EVERY}")
    if (args.steps + 1) * args.replicas * BATCH + HELD_OUT > len(read_text(4_000_000)) // CONTEXT:
        parser.error("the text is too short for so many steps and replicas")
    try:
        nodes = nodes_by_step(trace.read(args.trace, args.replicas), args.steps)
    except ftkit.ConfigError as error:
        parser.error(str(error))
    if not all(before & after for before, after in pairwise(nodes)):
        parser.error("the trace loses all these nodes at once; raise --replicas or --steps")
    runs: dict[str, list[list[Row]]] = {system: [] for system in SYSTEMS}
    with Embedded() as etcd:
        for seed in range(args.seeds):
            for system in SYSTEMS:
                print(f"seed {seed}: {system}", file=sys.stderr)
                plan = [frozenset(range(args.replicas))] * args.steps if system in SYSTEMS[:2] else nodes
                with scratch() as folder:
                    place = {"folder": folder, "etcd": etcd.endpoints[0]}
                    run = Run(system=system, seed=seed, replicas=args.replicas, nodes=plan, **place)
                    runs[system].append(train(run))
    curves = {system: [Curve.of(system, run) for run in runs[system]] for system in SYSTEMS}
    samples = min(run[-1]["samples"] for run in runs["shrinking"])
    results = {
        "steps": args.steps,
        "kills": sum(len(before - after) for before, after in pairwise(nodes)),
        "joins": len(frozenset().union(*nodes) - nodes[0]),
        "rows": [summary(runs[system], curves[system], curves["undisturbed"], samples) for system in SYSTEMS],
        "each": [curve._asdict() for system in SYSTEMS for curve in curves[system]],
    }
    if args.plot:
        replicas = [entry["replicas"] for entry in runs["shrinking"][0]]
        args.plot.write_text(as_svg({system: curves[system] for system in LINES}, replicas), encoding="utf-8")
    print(json.dumps(results) if args.json else as_text(results))


if __name__ == "__main__":
    main()
