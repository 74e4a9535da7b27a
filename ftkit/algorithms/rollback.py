"""Undo the step of an optimizer that changes the parameters between several calls of its closure."""

from __future__ import annotations

import copy
from typing import Any

import torch

from ftkit.runtime.optimizer_state import nested_optimizers, parameters_of


class Rollback:
    """A copy of the parameters, the state and the group settings of an optimizer and of those within it."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._values = [(p, p.detach().clone()) for p in parameters_of(optimizer)]
        self._dicts: list[tuple[dict[Any, Any], dict[Any, Any]]] = []
        """Each live dict, with the content that it has now."""
        for part in (optimizer, *nested_optimizers(optimizer).values()):
            self._dicts.append((part.state, _copy(part.state)))
            for group in part.param_groups:
                self._dicts.append((group, {k: v if k == "params" else _copy(v) for k, v in group.items()}))

    def restore(self) -> None:
        """Put everything back in place."""
        with torch.no_grad():
            for parameter, value in self._values:
                parameter.copy_(value)
        for live, before in self._dicts:
            live.clear()
            live.update(before)


def _copy(value: Any) -> Any:
    """Copy nested containers and their tensors, but not the keys, which may be parameters."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if isinstance(value, dict):
        return {key: _copy(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_copy(item) for item in value)
    return copy.deepcopy(value)
