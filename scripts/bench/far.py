"""Compare DiLoCo with DDP on a slow network link, for `local --link 100mbit --delay 50ms`.

Each replica group runs on its own simulated host (a network namespace). All traffic between hosts uses the
slow link: parameter averages, gradients, commit votes and etcd requests. Both methods use the same model of
ten million parameters, the same batches and the same optimizer.

The link affects DDP's speed, but not its loss. To save time, a single process therefore computes DDP's loss,
by training on the samples of all groups.
"""

from __future__ import annotations

import itertools
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path

from ftkit.errors import ConfigError, FtkitError
from ftkit.lab.demo.beside import train_in_step
from ftkit.lab.faults.netns import missing
from ftkit.lab.history import History
from ftkit.lab.job import PATIENCE_S, LocalJob, Setup, find_script
from scripts.bench.figures import Progress, Row, chosen, median
from scripts.bench.harness import OVER_SOCKETS, scratch
from scripts.chaos_job import ChaosJob

CONTEXT = 64
BATCH = 2
MODEL = ("--width", 320, "--layers", 8, "--context", CONTEXT, "--lr", 1e-3, "--warmup", 50)
"""The `train_lm.py` arguments for a model of ten million parameters."""
DDP_STEPS = 10


def measure(args: Namespace, progress: Progress) -> Row:
    """Train with DiLoCo for `args.steps` steps per group, and compare speed and loss with DDP.

    DDP runs over the slow link for only a few steps, which is enough to measure its speed.
    """
    groups = args.groups
    steps = args.steps
    if not 2 <= args.sync_every <= steps:
        raise ConfigError(
            f"--steps {steps}: must be at least --sync-every {args.sync_every}, "
            "and --sync-every must be at least 2"
        )
    if why_not := missing():
        raise ConfigError(f"--link needs network namespaces: {why_not}")
    model = (*MODEL, "--decay-steps", steps)
    each = ("--batch-size", BATCH, *model)
    local = (
        *("--sync-every", args.sync_every, "--sync-delay", "any", "--eval-every", steps),
        *(("--quantize", args.quantize) if args.quantize else ()),
    )
    with scratch() as folder:
        _, ddp_step_s = _train(
            args,
            folder / "ddp",
            ("--eval-every", 0, *each),
            lambda history: len(history.lineage()) > DDP_STEPS + 1,
            60.0 * DDP_STEPS,
        )
        progress(f"data parallel: {ddp_step_s:.3f} s per step")
        job, step_s = _train(args, folder / "local", (*local, *each), _evals, 2.0 * steps)
        made, loss = _evals(job.history)[-1]
        progress(f"local training: {step_s:.3f} s per step; held-out loss {loss:.3f} after {made} steps")
        baseline = train_in_step(job, made, model, groups * BATCH, limit_s=4.0 * steps)
        if not baseline:
            raise FtkitError(job.trouble)
        ddp_loss = baseline[-1][1]
        progress(f"data parallel: held-out loss {ddp_loss:.3f}")
    tokens = groups * BATCH * CONTEXT
    return {
        "link_mbit": args.link,
        "delay_ms": args.delay,
        **chosen(args, "groups", "sync_every", "quantize"),
        "steps": made,
        "tokens_per_step": tokens,
        "tokens_per_s": round(tokens / step_s, 1),
        "tokens_per_s_ddp": round(tokens / ddp_step_s, 1),
        "times_ddp": round(ddp_step_s / step_s, 2),
        "held_out_loss": loss,
        "held_out_loss_ddp": ddp_loss,
        "loss_over_ddp": round(loss / ddp_loss, 4),
    }


def _evals(history: History) -> list[tuple[int, float]]:
    """Return (steps per group, held-out loss) for each logged evaluation.

    The evaluation after DiLoCo's first synchronization is left out, because that synchronization only assigns
    samples to the groups.
    """
    lines = [line for name in history.replicas for line in history.lines(name, "eval")]
    return [(round(line.shared), line.loss) for line in lines if line.shared]


def _train(
    args: Namespace, folder: Path, words: Sequence[object], until: Callable[[History], object], limit_s: float
) -> tuple[LocalJob, float]:
    """Train over the simulated slow link until `until(history)` is true.

    Return the finished job, and the median seconds per step of its first replica group.
    """
    setup = Setup(
        folder=folder,
        script=(find_script(), "--steps", 10_000_000, "--log-jsonl", folder / "journal", *words),
        groups=args.groups,
        min_replicas=args.groups,
        lease_ttl=10,
        settings={"timeout": 120.0, **OVER_SOCKETS},
    )
    with ChaosJob(setup, machines=True, bytes_per_s=args.link * 1e6 / 8, delay_s=args.delay / 1e3) as job:
        job.start()
        job.wait_for(lambda: bool(until(job.history)), f"training: {job.logs}", PATIENCE_S + limit_s)
    # Skip the first commit, which includes loading and warming up torch.
    commits = job.history.commits(job.names[0])[1:]
    return job, median(
        [
            (after.monotonic - before.monotonic) / ((after.shared - before.shared) or 1.0)
            for before, after in itertools.pairwise(commits)
        ]
    )
