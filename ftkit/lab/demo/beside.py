"""Train a plain data parallel baseline, whose loss the demo compares with the loss of DiLoCo.

The baseline trains for as many steps as the demo. It runs in a single process that trains on the samples of
all replicas. That gives the same result as averaging their gradients, and is much faster.
"""

from __future__ import annotations

import subprocess
import sys

from ftkit.lab.collected import read
from ftkit.lab.job import LocalJob, environment, find_script

LIMIT_S = 120.0


def train_in_step(
    job: LocalJob, steps: int, model: tuple[object, ...], batch_size: int, limit_s: float = LIMIT_S
) -> list[tuple[int, float]]:
    """Train the baseline and return (step, held-out loss) pairs. Its logs go into the job's folder."""
    folder = job.setup.folder / "data-parallel"
    for old in folder.glob("*.jsonl"):
        old.unlink()
    words = (sys.executable, find_script(), "--steps", steps, "--batch-size", batch_size, *model)
    try:
        with (job.logs / "data-parallel.log").open("wb") as log:
            subprocess.run(
                [*map(str, words), "--log-jsonl", str(folder)],
                env=environment({"alone": True}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=limit_s,
                check=True,
            )
    except subprocess.SubprocessError as error:  # The baseline failed or timed out.
        job.trouble = f"the plain data parallel baseline failed: {error}; see {job.logs}"
        return []
    history = read(folder)
    return [(line.step, line.loss) for name in history.replicas for line in history.lines(name, "eval")]
