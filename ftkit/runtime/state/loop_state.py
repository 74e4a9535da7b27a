"""Copy and restore the small state that a script's loop changes outside of `optimizer.step()`.

This state consists of the schedulers, the values that they set in the optimizers, and the plain dicts in
`state=`. It is copied in every step, so large tensors are shared with the copy.
"""

from __future__ import annotations

import copy
from typing import Any, Protocol

import torch

from ftkit.runtime.state.objects import PlainDict, StateObjects, load_object, save_object
from transport.state.subclasses import clone

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""The keys of a parameter group that schedules change."""
_SMALL = 1024
"""The largest number of elements of a tensor that is cloned."""


class _HasWrappers(Protocol):
    @property
    def wrappers(self) -> list[Any]: ...


def is_scheduler(item: object) -> bool:
    """Return whether an object is a learning rate scheduler, of torch or of another library."""
    optimizer = getattr(item, "optimizer", None)
    is_larger = isinstance(item, torch.optim.Optimizer | torch.nn.Module) or hasattr(item, "model")
    return hasattr(optimizer, "param_groups") and hasattr(item, "step") and not is_larger


class LoopState:
    """The schedulers, learning rates and plain dicts of a script."""

    def __init__(self, objects: StateObjects, updates: _HasWrappers) -> None:
        self._objects, self._updates = objects, updates
        self._schedules: list[Any] = []

    def add(self, schedule: Any) -> None:
        """Include a scheduler that is not replicated through `state=`, or a metric."""
        self._schedules.append(schedule)

    def schedules(self) -> list[Any]:
        """Return all schedulers."""
        return [item for item in self._items().values() if is_scheduler(item)]

    def _items(self) -> dict[str, Any]:
        named = self._objects.by_name.items()
        items = {name: item for name, item in named if isinstance(item, PlainDict) or is_scheduler(item)}
        others = [*self._schedules, *(one for owner in self._updates.wrappers for one in owner.schedulers)]
        return items | {f"/{number}": schedule for number, schedule in enumerate(others)}

    def _groups(self) -> list[dict[str, Any]]:
        return [group for wrapper in self._updates.wrappers for group in wrapper.param_groups]

    def copy(self, *, only_schedules: bool = False) -> dict[str, Any]:
        """Return a copy of the state, which can also be sent to a peer."""
        named = self._items().items()
        items = {name: save_object(item) for name, item in named if not only_schedules or is_scheduler(item)}
        groups = [{key: group[key] for key in _SCHEDULED if key in group} for group in self._groups()]
        return {"items": _copied(items), "groups": _copied(groups)}

    def restore(self, state: dict[str, Any]) -> None:
        """Load a result of `copy`, which stays usable."""
        state = _copied(state)
        for name, item in self._items().items():
            if name in state["items"]:
                load_object(item, state["items"][name])
        for group, saved in zip(self._groups(), state["groups"], strict=False):
            for key, value in saved.items():
                if isinstance(group.get(key), torch.Tensor):  # A compiled update holds this tensor.
                    group[key].copy_(torch.as_tensor(value))
                else:
                    group[key] = value


def _copied(value: Any) -> Any:
    """Copy nested dicts and lists. The elements of a long list, such as a history of losses, are shared."""
    if isinstance(value, torch.Tensor):
        return clone(value) if value.numel() <= _SMALL else value
    if isinstance(value, list):
        return [*map(_copied, value)] if len(value) <= _SMALL else [*value]
    if isinstance(value, dict):
        found = copy.copy(value)
        for key, item in value.items():
            found[key] = _copied(item)
        return found
    return value
