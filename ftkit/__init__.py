"""Fault-tolerant PyTorch training with per-step recovery, coordinated through etcd alone."""

# Names are imported lazily, so that `ftkit status` does not have to import torch.

from __future__ import annotations

import gc
import importlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ftkit.algorithms.amp import GradScaler
    from ftkit.algorithms.clip import clip_grad_norm_
    from ftkit.algorithms.ddp import DistributedDataParallel
    from ftkit.algorithms.gather import all_gather
    from ftkit.algorithms.gradients import average_gradients
    from ftkit.algorithms.hsdp import fully_shard, replicate
    from ftkit.algorithms.optimizer import Optimizer
    from ftkit.data.counting import enumerate as enumerate  # `import *` must not replace Python's.
    from ftkit.data.lanes.dataset import Lanes
    from ftkit.data.samples.loader import DataLoader, DistributedSampler
    from ftkit.errors import FtkitError, Left
    from ftkit.groups.gloo import ProcessGroupGloo
    from ftkit.groups.nccl import ProcessGroupNCCL
    from ftkit.keeper.membership import Membership, Quorum
    from ftkit.local.diloco import DiLoCo
    from ftkit.local.local_sgd import LocalSGD
    from ftkit.loop.savepoint import Savepoint
    from ftkit.manager import Manager
    from ftkit.preparation.parts.planned_sum import PlannedSum
    from ftkit.preparation.parts.running import parts
    from ftkit.preparation.prepare import prepare

_HOMES = {
    "DataLoader": "ftkit.data.samples.loader",
    "DiLoCo": "ftkit.local.diloco",
    "DistributedDataParallel": "ftkit.algorithms.ddp",
    "DistributedSampler": "ftkit.data.samples.loader",
    "FtkitError": "ftkit.errors",
    "GradScaler": "ftkit.algorithms.amp",
    "Lanes": "ftkit.data.lanes.dataset",
    "Left": "ftkit.errors",
    "LocalSGD": "ftkit.local.local_sgd",
    "Manager": "ftkit.manager",
    "Membership": "ftkit.keeper.membership",
    "Optimizer": "ftkit.algorithms.optimizer",
    "ProcessGroupGloo": "ftkit.groups.gloo",
    "ProcessGroupNCCL": "ftkit.groups.nccl",
    "Quorum": "ftkit.keeper.membership",
    "Savepoint": "ftkit.loop.savepoint",
    "all_gather": "ftkit.algorithms.gather",
    "average_gradients": "ftkit.algorithms.gradients",
    "clip_grad_norm_": "ftkit.algorithms.clip",
    "enumerate": "ftkit.data.counting",
    "fully_shard": "ftkit.algorithms.hsdp",
    "parts": "ftkit.preparation.parts.running",
    "PlannedSum": "ftkit.preparation.parts.planned_sum",
    "prepare": "ftkit.preparation.prepare",
    "replicate": "ftkit.algorithms.hsdp",
}

__all__ = [
    "DataLoader",
    "DiLoCo",
    "DistributedDataParallel",
    "DistributedSampler",
    "FtkitError",
    "GradScaler",
    "Lanes",
    "Left",
    "LocalSGD",
    "Manager",
    "Membership",
    "Optimizer",
    "PlannedSum",
    "ProcessGroupGloo",
    "ProcessGroupNCCL",
    "Quorum",
    "Savepoint",
    "all_gather",
    "average_gradients",
    "clip_grad_norm_",
    "fully_shard",
    "parts",
    "prepare",
    "replicate",
]

# A launcher sets this variable. It is removed, so that the script's child processes start no keeper.
if os.environ.pop("FTKIT_KEEPER_AHEAD", ""):
    importlib.import_module("ftkit.keeper.spawn").spawn_ahead()
# A launcher's rank may start loader workers, or raise an exception, before it has a manager.
if "FTKIT_LAUNCH_NEWS" in os.environ:
    importlib.import_module("ftkit.process.loader_workers").shield_workers()
    importlib.import_module("ftkit.process.exit_code").report_exception_at_exit()


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module 'ftkit' has no attribute {name!r}")
    collects = gc.isenabled()
    gc.disable()  # otherwise the collector repeatedly scans the million objects that importing torch creates
    try:
        return getattr(importlib.import_module(_HOMES[name]), name)
    except (ImportError, AttributeError):  # The toolkit's parts do not otherwise import the runtime.
        with importlib.import_module("ftkit.process.private_names").explaining_imports():
            raise
    finally:
        if collects:
            gc.enable()


def __dir__() -> list[str]:
    return sorted(_HOMES)
