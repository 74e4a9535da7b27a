"""Copy and restore the small state that a script's loop changes outside of `optimizer.step()`.

This state consists of the schedulers, the values that they set in the optimizers, and the plain dicts in
`state=`. It is copied in every step.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import copy, deepcopy
from typing import Any

import torch

from ftkit.loop.savepoint import Savepoint, with_memory_of
from ftkit.runtime.state.objects import PlainDict, StateObjects, load_object, save_object

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""The keys of a parameter group that schedules change."""
_MANY_BYTES = 256 << 20
_MANY_COPIES = 5000
_SLOW = (
    "each step copies the dicts in `state`, so that it can be undone, and they now hold %d containers and "
    "tensors with %d MiB. To save that time and memory, keep a history as a list of numbers, and keep values "
    "that steps do not change, such as the best weights, in a module or another object with a state_dict()"
)


def steps_left(scheduler: Any) -> float:
    """Return how often a scheduler may still step if it declares its own plan, and otherwise infinity."""
    total = getattr(scheduler, "total_steps", None)
    taken = getattr(scheduler, "last_epoch", None)
    return total - taken if isinstance(total, int) and isinstance(taken, int) and total > 0 else math.inf


def is_scheduler(item: object) -> bool:
    """Return whether an object is a learning rate scheduler, of torch or of another library."""
    optimizer = getattr(item, "optimizer", None)
    is_larger = isinstance(item, torch.optim.Optimizer | torch.nn.Module) or hasattr(item, "model")
    return hasattr(optimizer, "param_groups") and hasattr(item, "step") and not is_larger


class SmallState:
    """The schedulers, learning rates and plain dicts of a script."""

    def __init__(
        self, objects: StateObjects, wrappers: Callable[[], list[Any]], warn: Callable[..., None]
    ) -> None:
        self._objects = objects
        self._wrappers = wrappers
        self._schedules: list[Any] = []
        self._warn = warn

    def add(self, schedule: Any) -> None:
        """Include a scheduler that is not replicated through `state=`, or a metric."""
        self._schedules.append(schedule)

    def holds(self, item: object) -> bool:
        """Return whether an object is a part of the small state."""
        return any(item is own for own in self._items().values())

    def schedules(self) -> list[Any]:
        """Return all schedulers."""
        return [item for item in self._items().values() if is_scheduler(item)]

    def _items(self) -> dict[str, Any]:
        named = self._objects.by_name.items()
        items = {name: item for name, item in named if isinstance(item, PlainDict) or is_scheduler(item)}
        others = [*self._schedules, *(one for owner in self._wrappers() for one in owner.schedulers)]
        return items | {f"/{number}": schedule for number, schedule in enumerate(others)}

    def _groups(self) -> list[dict[str, Any]]:
        return [group for wrapper in self._wrappers() for group in wrapper.param_groups]

    def _save(self, *, only_schedules: bool = False) -> dict[str, Any]:
        named = self._items().items()
        items = {name: save_object(item) for name, item in named if not only_schedules or is_scheduler(item)}
        groups = [{key: group[key] for key in _SCHEDULED if key in group} for group in self._groups()]
        return {"items": items, "groups": groups}

    def _load(self, state: dict[str, Any]) -> None:
        for name, item in self._items().items():
            if name in state["items"]:
                load_object(item, state["items"][name])
        for group, saved in zip(self._groups(), state["groups"], strict=False):
            for key, value in saved.items():
                if isinstance(group.get(key), torch.Tensor):  # A compiled update holds this tensor.
                    group[key].copy_(torch.as_tensor(value))
                else:
                    group[key] = value

    def savepoint(self, *, only_schedules: bool = False) -> Savepoint:
        """Return a savepoint of the state, and warn once if that slows the steps down."""
        state = self._save(only_schedules=only_schedules)
        found = Savepoint()
        for number, item in enumerate(self._schedules):
            if not is_scheduler(item):  # A metric replaces its totals, and its lists grow in each step.
                found.add(state["items"].get(f"/{number}"), below=0)
        found.add(state, self._load)
        if found.nbytes > _MANY_BYTES or len(found.copies) > _MANY_COPIES:
            self._warn(_SLOW, len(found.copies), found.nbytes >> 20)
        return found

    def has_changed(self, since: Savepoint) -> bool:
        """Return whether the state differs from a result of `savepoint`."""
        return not since.equals(self._save())

    def adopt(self, state: dict[str, Any]) -> None:
        """Load a savepoint that a peer has exported. The script's tensors and arrays are reused."""
        self._load(with_memory_of(self._save(), state, set()))

    def numbers(self) -> dict[str, dict[Any, Any]]:
        """Return a copy of the numbers and lists of numbers in the dicts, such as an early stop's count."""
        dicts = {name: item.state_dict() for name, item in self._items().items() if type(item) is PlainDict}
        return {name: {k: copy(v) for k, v in one.items() if _is_numeric(v)} for name, one in dicts.items()}

    def set_numbers(self, numbers: dict[str, dict[Any, Any]]) -> None:
        """Put a result of `numbers` into the dicts."""
        for name in numbers.keys() & (items := self._items()):
            items[name].load_state_dict(items[name].state_dict() | deepcopy(numbers[name]))


def _is_numeric(value: object) -> bool:
    return all(isinstance(one, int | float) for one in (value if type(value) is list else [value]))
