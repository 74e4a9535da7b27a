"""Run the unported script of a check on fewer GPUs than it has processes."""

from __future__ import annotations

import importlib
import importlib.util
import os
from collections.abc import Callable
from typing import Any

from ftkit.launcher.gpus import as_node_with_one_gpu
from ftkit.portcheck.records import RunPlan
from ftkit.portcheck.torch_inside import surround

_LIGHTNING = {"lightning": ("Trainer", "Fabric"), "pytorch_lightning": ("Trainer",)}


def pose_as_node(plan: RunPlan, process: int) -> None:
    """Make this process a node with one GPU, so that its script chooses that GPU by `LOCAL_RANK`."""
    nodes = len(plan.processes)
    os.environ.update(as_node_with_one_gpu(process, nodes, plan.shared_gpus))

    def create(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs | {"devices": 1, "num_nodes": nodes})

    for package, names in _LIGHTNING.items():  # Lightning takes the layout from its arguments.
        for name in names if plan.uses_lightning and importlib.util.find_spec(package) else ():
            surround(getattr(importlib.import_module(package), name), "__init__", create)
