"""The base class of all workloads, with the training step that they share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn


class Workload:
    """One rank's model, optimizer and data. A subclass builds them from the flags of its trainer."""

    model: Any
    optimizer: torch.optim.Optimizer
    dataset: Any = None
    """The samples that the system must distribute, or None if `loss` makes up its own batch."""
    mesh: Any = None
    """The mesh over which the workload has sharded its model, if it has done so itself."""
    more_state: Mapping[str, Any] = {}
    """What a joining replica must receive besides the model and the optimizer."""

    def loss(self, model: nn.Module, batch: Any) -> Any:
        """Run the forward pass."""
        return model(batch)

    def train(self, model: nn.Module, optimizer: Any, batch: Any) -> None:
        """Run one step. The model and the optimizer may be wrapped, for example by DDP."""
        optimizer.zero_grad()
        self.loss(model, batch).backward()
        optimizer.step()

    def after_commit(self) -> dict[str, Any]:
        """Complete a committed step, and return further fields for its line in the journal."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the model and the optimizer."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a result of `state_dict`."""
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
