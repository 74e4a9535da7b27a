"""Refuse the known optimizers that compute their update from other values than the averaged gradients."""

from __future__ import annotations

import re

import torch

from ftkit.errors import ConfigError
from ftkit.manager import Manager
from ftkit.runtime.state.optimizer_state import nested_optimizers

_REASONS = {
    r"DPOptimizer": "builds the gradients from this replica's per-sample gradients",
    r"(Ada)?LOMO": "updates the weights in the backward pass",
    r"AdaHessian|SophiaH": "estimates the Hessian from this replica's batch",
    r"E?KFAC(Optimizer)?": "estimates the curvature from this replica's activations",
}
"""Several libraries have their own copy of these classes, so only the names identify them."""


def refuse_own_gradients(manager: Manager, optimizer: torch.optim.Optimizer) -> None:
    """Raise `ConfigError` if this optimizer, or one inside it, would make the planned replicas diverge."""
    for part in (optimizer, *nested_optimizers(optimizer).values()):
        for pattern, reason in _REASONS.items():
            is_known = any(re.fullmatch(pattern, kind.__name__, re.IGNORECASE) for kind in type(part).__mro__)
            # Opacus also lacks torch's step hooks, which even a single replica needs.
            if is_known and (pattern == "DPOptimizer" or manager.planned_replicas() > 1):
                raise ConfigError(
                    f"ftkit does not support the optimizer {type(part).__name__}: it {reason}, so the "
                    "replicas would diverge. Use an optimizer that reads only `.grad` or its closure's loss"
                )
