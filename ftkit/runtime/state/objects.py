"""Save and load the named objects that a script passes as `Manager(state=...)`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol, TypeAlias

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from ftkit.errors import ConfigError
from ftkit.runtime.state.generators import AnyGenerator, RandomGenerator, is_generator
from ftkit.runtime.state.layers import loading_all_entries
from ftkit.runtime.state.moments import Moments
from ftkit.runtime.state.optimizer_state import is_zero, load_optimizer_state, members_of, save_zero
from ftkit.runtime.state.structure.specs import join
from ftkit.runtime.state.torch_inside import buffers_of, has_custom_loading, non_persistent_of, parameters_of
from ftkit.runtime.state.tree import memory_of
from transport.state.tensors import is_ordinary

_METHODS = ("state_dict", "load_state_dict")
_HIDDEN = "ftkit schedulers"
_EXAMPLE = 'state={"model": model, "optimizer": optimizer}'


class Stateful(Protocol):
    """An object whose state can be saved and loaded, such as a module, an optimizer or a scheduler."""

    def state_dict(self) -> Any:
        """Return the live state."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Load what `state_dict` returned."""


StateObject: TypeAlias = Stateful | AnyGenerator | dict[Any, Any] | None
"""What a script may pass in `state`."""


class PlainDict:
    """Replicates a dict of the script's own values, such as its best loss."""

    def __init__(self, values: dict[Any, Any]) -> None:
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        """Return the values."""
        return dict(self._values)

    def load_state_dict(self, state: dict[Any, Any], /) -> None:
        """Replace the contents of the script's dict."""
        self._values.clear()
        self._values.update(state)


def _is_plain_dict(item: object) -> bool:
    """Return whether `item` is a dict of values, and neither a state dict nor a dict of objects."""
    if not isinstance(item, dict) or hasattr(item, "_metadata") or hasattr(item, "state_dict"):
        return False
    is_state = "param_groups" in item or "_last_lr" in item
    return not (is_state or any(hasattr(value, "state_dict") for value in item.values()))


def _stateful(item: Any) -> Any:
    if is_generator(item):
        return RandomGenerator(item)
    return PlainDict(item) if _is_plain_dict(item) else item


def check_objects(objects: object) -> dict[str, Stateful]:
    """Return a copy of `objects`, or raise a `ConfigError` if it does not map names to stateful objects.

    A random number generator or a plain dict is wrapped in an object with the two methods. None stands for
    an object that this rank does not have, and is left out.
    """
    if not isinstance(objects, Mapping):
        raise ConfigError(f"state must map names to objects, as in {_EXAMPLE}; got {type(objects).__name__}")
    objects = {name: _stateful(item) for name, item in objects.items() if item is not None}
    for name, item in objects.items():
        if not isinstance(name, str) or not name:
            raise ConfigError(f"the names in state must be non-empty strings; got {name!r}")
        if isinstance(item, type):
            raise ConfigError(f"state[{name!r}] is the class {item.__name__}; pass an instance of it")
        missing = [f"{m}()" for m in _METHODS if not callable(getattr(item, m, None))]
        if missing:
            raise ConfigError(
                f"state[{name!r}] is of type {type(item).__name__}, which has no {' and no '.join(missing)}. "
                f"Pass the objects themselves, as in {_EXAMPLE}, and not their state dicts. Put plain "
                "values into a dict, and pass that dict"
            )
    return objects


def save_object(item: Stateful) -> Any:
    """Return an object's state dict, and add the state of any ReduceLROnPlateau that it hides.

    For example, timm's PlateauLRScheduler wraps one, but does not save its count of bad epochs.
    """
    state = save_zero(item) if is_zero(item) else item.state_dict()
    if type(state) is not dict:
        return state
    inner = {name: scheduler.state_dict() for name, scheduler in _schedulers_in(item).items()}
    hidden = {name: part for name, part in inner.items() if name not in state and part.keys() - state.keys()}
    return {**state, _HIDDEN: hidden} if hidden else state


def load_object(item: Stateful, state: Any) -> None:
    """Load a result of `save_object`."""
    if isinstance(state, dict) and _HIDDEN in state:
        state = dict(state)
        hidden = state.pop(_HIDDEN)
        for name, scheduler in _schedulers_in(item).items():
            if name in hidden:
                scheduler.load_state_dict(dict(hidden[name]))
    if (loaded := _loaded_in_place(item, state)) is not None:
        torch.autograd.graph.increment_version(loaded)  # as `copy_` does
        return
    with loading_all_entries([item]):
        item.load_state_dict(state)


def _loaded_in_place(item: Stateful, state: object) -> list[torch.Tensor] | None:
    """Return a module's tensors if its `load_state_dict` would only copy each onto itself, or else None.

    That is usual after a heal. All members wait for the call, whose time grows with layers times tensors.
    """
    is_torch = getattr(item.load_state_dict, "__func__", None) is torch.nn.Module.load_state_dict
    if not (is_torch and isinstance(item, torch.nn.Module) and isinstance(state, dict)):
        return None
    found = []
    for path, module in item.named_modules(remove_duplicate=False):
        if has_custom_loading(module):
            return None
        for key, own in (*parameters_of(module).items(), *buffers_of(module).items()):
            if own is None or key in non_persistent_of(module):
                continue
            given: Any = state.get(join(path, key))
            if not (is_ordinary(given) and is_ordinary(own) and memory_of(given) == memory_of(own)):
                return None
            found.append(own)
    return found if len(found) == len(state) else None


def _schedulers_in(item: object) -> dict[str, ReduceLROnPlateau]:
    attributes = getattr(item, "__dict__", {})
    return {name: value for name, value in attributes.items() if isinstance(value, ReduceLROnPlateau)}


def _load(item: Stateful, saved: Any) -> None:
    if isinstance(item, torch.optim.Optimizer) and isinstance(saved, dict):
        load_optimizer_state(item, saved, adopts=True)
    else:
        load_object(item, saved)


class StateObjects:
    """The objects that a script passes as `Manager(state=...)`, such as its model and optimizer.

    They are saved and loaded together when a replica copies the training state from another one.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, Stateful] = {}
        self.own: set[str] = set()
        """The names of the objects that some ranks of this group lack, or have with other shapes.

        Each rank saves and loads these by itself, and ftkit neither compares nor restructures them.
        """
        self.moments: Moments | None = None
        """The optimizers' large tensors, while this rank sends or receives them during a step."""
        self._left_out: Moments | None = None

    @contextmanager
    def without(self, moments: Moments) -> Iterator[None]:
        """Save and load placeholders instead of these tensors in the block, and do not wait for them."""
        self._left_out = moments
        moments.is_left_out = True
        try:
            yield
        finally:
            self._left_out = None
            moments.is_left_out = False

    def add(self, objects: Mapping[str, Stateful]) -> None:
        """Add objects under names that are not in use yet."""
        if taken := sorted(self.by_name.keys() & objects.keys()):
            raise ConfigError(f"the state already has an object named {taken[0]!r}; choose another name")
        self.by_name.update(objects)

    def save(self) -> dict[str, Any]:
        """Return the state of each object under its name."""
        save = save_object if self._left_out is None else partial(self._left_out.save, save_object)
        return {name: save(item) for name, item in self.by_name.items()}

    def load(self, state: Any) -> None:
        """Load the state of each object, in the order in which the objects were added."""
        if set(state) != set(self.by_name):
            raise ValueError(
                f"the received state has the objects {sorted(state)}, but this replica has "
                f"{sorted(self.by_name)}; all replicas must register the same names in `state`"
            )
        load = _load if self._left_out is None else partial(self._left_out.load, _load)
        for name, item in self.by_name.items():
            load(item, state[name])

    def _common(self) -> dict[str, Stateful]:
        return {name: item for name, item in self.by_name.items() if name not in self.own}

    def modules(self) -> dict[str, torch.nn.Module]:
        """Return the objects that are modules, and that all ranks have."""
        return {name: item for name, item in self._common().items() if isinstance(item, torch.nn.Module)}

    def optimizers(self) -> Iterator[torch.optim.Optimizer]:
        """Yield all optimizers among the objects that all ranks have.

        Some objects wrap several optimizers, as in torchtitan. The wrapped optimizers are then yielded.
        """
        for item in self._common().values():
            if isinstance(item, torch.optim.Optimizer):
                yield from members_of(item)
