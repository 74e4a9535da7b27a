"""Undo the step of an optimizer that changes the parameters between several calls of its closure."""

from __future__ import annotations

import copy
from typing import Any

import torch

from ftkit.runtime.state.optimizer_state import nested_optimizers, parameters_of
from ftkit.runtime.state.tree import map_leaves
from transport.state.subclasses import clone


class Rollback:
    """A backup of an optimizer, from which a step can be undone.

    The backup holds the parameter values, the optimizer's state and the settings in `param_groups`. It also
    covers nested optimizers, such as the base optimizer of SAM.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._values = [(p, p.detach().clone()) for p in parameters_of(optimizer)]
        self._dicts: list[tuple[dict[Any, Any], dict[Any, Any]]] = []
        """Backups of the optimizer's `state` and of each parameter group, as (live dict, copy) pairs.

        `restore` refills each live dict from its copy.
        """
        for part in (optimizer, *nested_optimizers(optimizer).values()):
            self._dicts.append((part.state, _copy(part.state)))
            for group in part.param_groups:
                self._dicts.append((group, {k: v if k == "params" else _copy(v) for k, v in group.items()}))

    def restore(self) -> None:
        """Restore the parameters, the optimizer's state and its settings from the backup, in place."""
        with torch.no_grad():
            for parameter, value in self._values:
                parameter.copy_(value)
        for live, before in self._dicts:
            live.clear()
            live.update(before)


def _copy(value: Any) -> Any:
    """Return a deep copy of `value` in which dict keys remain the same objects.

    An optimizer's state uses parameters as keys. A copied key would no longer match the model's parameter.
    """
    return map_leaves(value, _copy_leaf)


def _copy_leaf(value: object) -> object:
    return clone(value) if isinstance(value, torch.Tensor) else copy.deepcopy(value)
