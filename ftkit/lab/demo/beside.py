"""Train on one process without faults, and compare a job with that run.

A job with the planned batch must reach the same weights. For a job with DiLoCo, only the loss is compared.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from ftkit.errors import FtkitError
from ftkit.lab.collected import read
from ftkit.lab.job import LocalJob, environment, find_script

if TYPE_CHECKING:
    import torch

LIMIT_S = 120.0
TOLERANCE = 1e-6
"""By how much a weight may differ between two runs in float64, which add their gradients in other orders.

Rounding causes differences of about 1e-10 in some thousand steps, and a single wrong step about 1e-3.
"""


class WeightComparison(msgspec.Struct, frozen=True, kw_only=True):
    """How a job's final weights compare with those of an undisturbed run on one process."""

    ok: bool
    detail: str
    difference: float | None = None
    """The largest absolute difference of a weight, or None if the weights could not be compared."""
    tolerance: float = TOLERANCE


def compare_weights(job: LocalJob) -> WeightComparison:
    """Run the script of a stopped job again on one process, and compare the final checkpoints of both.

    The script must be `train_lm.py` with a plan and in float64, and the job must have a `checkpoint_dir`.
    """
    folder = job.setup.folder / "undisturbed"
    shutil.rmtree(folder, ignore_errors=True)
    steps = max((line.step for line in job.history.lineage()), default=0)
    words = (
        *(word for word in job.setup.script if word != "--shard"),
        *("--steps", steps, "--step-time", 0, "--hash-every", 0, "--eval-every", 0, "--log-jsonl", folder),
    )
    checkpoints = folder / "checkpoints"
    try:
        with ThreadPoolExecutor() as pool:  # The first read takes seconds, because it imports torch.
            reading = pool.submit(_weights, job.setup.settings["checkpoint_dir"], steps)
            _train_alone(words, job.logs / "undisturbed.log", LIMIT_S + steps, checkpoint_dir=checkpoints)
        ours = reading.result()
        theirs = _weights(checkpoints, steps)
    except (FtkitError, subprocess.SubprocessError) as error:
        return WeightComparison(ok=False, detail=f"could not compare: {error}; see {job.logs}")
    if ours.shape != theirs.shape:
        return WeightComparison(ok=False, detail="could not compare: the models have different sizes")
    difference = float((ours - theirs).abs().max())
    detail = (
        f"the largest difference among {len(ours):,} weights after {steps} steps is {difference:.1e}, "
        f"and the tolerance is {TOLERANCE:.0e}"
    )
    return WeightComparison(ok=difference <= TOLERANCE, detail=detail, difference=difference)


def _weights(directory: object, step: int) -> torch.Tensor:
    """Return all weights of the checkpoint of a step as one vector."""
    # These imports load torch, so they are deferred until the job has ended.
    import torch

    from ftkit.checkpoint.export import choose_model, find_models
    from ftkit.checkpoint.store import CheckpointStore

    store = CheckpointStore.for_reading(str(directory))
    checkpoint = next((one for one in store.checkpoints() if one.step == step), None)
    if checkpoint is None:
        raise FtkitError(f"{directory} has no checkpoint of the last step, {step}")
    reader = store.reader(checkpoint)
    models = find_models(reader.manifest)
    entries = models[choose_model(models, None)].weights.values()
    return torch.cat([reader.whole_tensor(rank, entry.name).flatten() for rank, entry in entries])


def train_in_step(
    job: LocalJob, steps: int, model: tuple[object, ...], batch_size: int, limit_s: float = LIMIT_S
) -> list[tuple[int, float]]:
    """Train a plain data parallel baseline for DiLoCo, and return (step, held-out loss) pairs.

    One process trains on the samples of all replicas. That gives the same result as averaging their
    gradients, and is much faster. Its logs go into the job's folder.
    """
    folder = job.setup.folder / "data-parallel"
    for old in folder.glob("*.jsonl"):
        old.unlink()
    words = (find_script(), "--steps", steps, "--batch-size", batch_size, *model, "--log-jsonl", folder)
    try:
        _train_alone(words, job.logs / "data-parallel.log", limit_s)
    except subprocess.SubprocessError as error:  # The baseline failed or timed out.
        job.trouble = f"the plain data parallel baseline failed: {error}; see {job.logs}"
        return []
    history = read(folder)
    return [(line.step, line.loss) for name in history.replicas for line in history.lines(name, "eval")]


def _train_alone(words: Iterable[object], log: Path, limit_s: float, **settings: object) -> None:
    with log.open("wb") as output:
        subprocess.run(
            [sys.executable, *map(str, words)],
            env=environment({"alone": True, **settings}),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            timeout=limit_s,
            check=True,
        )
