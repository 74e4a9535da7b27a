"""Count a steady step's waits for the emulated GPU and its copied bytes, under ftkit and under DDP."""

from __future__ import annotations

import json
import os
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median_high

import torch
from torch.optim.optimizer import _global_optimizer_post_hooks, register_optimizer_step_post_hook

from tests.emulator.control import costs
from tests.generated import render
from tests.generated.job import Job, Torchrun
from tests.generated.spec import Spec

_PROLOGUE = "from tests.generated.costs import start_counting\nstart_counting()\n"
_WARM_UP = 11
"""DDP waits for its own timers in its first ten steps."""


def start_counting() -> None:
    """Record the counters after each step of the first optimizer. This runs in the script's process."""

    def record(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if isinstance(optimizer, torch.optim.SGD | torch.optim.AdamW):
            with Path(f"{os.getpid()}.costs").open("a") as file:
                print(json.dumps(costs()), file=file)

    if os.environ.get("FTKIT_EXPECTED_REPLICAS") == "1":  # No collective lets the GPU catch up.
        torch.cuda.Event.query = lambda _: False
    # The hooks of host.py read from the device in each step.
    torch.nn.modules.module._global_forward_hooks.clear()
    _global_optimizer_post_hooks.clear()
    register_optimizer_step_post_hook(record)


def _steady(folder: Path) -> Counter[str]:
    """Return the costs of the median step, for the rank that pays the most."""
    most: Counter[str] = Counter()
    for path in folder.glob("*.costs"):
        totals = [*map(json.loads, path.read_text().splitlines())][_WARM_UP:]
        most |= {name: median_high(b[name] - a[name] for a, b in pairwise(totals)) for name in totals[0]}
    assert most["to device"], "each step must have copied its batch"
    return most


def measure(spec: Spec, folder: Path, etcd: str) -> tuple[Counter[str], Counter[str]]:
    """Return the costs of a step of the port, and of the original."""
    with Job(spec, folder / "ftkit", _PROLOGUE + render.port(spec)) as job:
        job.run(etcd)
    spec = replace(spec, planned_batch=False)  # The original has no parts.
    with Torchrun(spec, folder / "torch", _PROLOGUE + render.original(spec)) as oracle:
        oracle.run(0, [], {}, [])
    return _steady(job.folder), _steady(oracle.folder)
