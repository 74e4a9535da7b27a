"""Carry the objects that an optimizer keeps in its state, such as GaLore's projectors, without pickle.

An object is stored as the name of its class and its attributes. The receiver looks that name up among the
plain classes of its own optimizers' packages. It imports nothing, and calls no method of the class.

A function among the options, such as a filter for the weight decay, is stored as its name. The receiver uses
the function of that name from its own optimizers' options.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType
from typing import Any

import torch

from ftkit.errors import JobMismatch
from ftkit.runtime.state.optimizer_state import nested_optimizers
from ftkit.runtime.state.tree import map_leaves, walk
from transport.state.tensors import is_ordinary

_CLASS = "ftkit class"
_TENSOR = "ftkit tensor"
_FUNCTION = "ftkit function"
_NOT_PLAIN = ("__slots__", "__setstate__", "__del__")


def pack_objects(state: dict[str, object], optimizers: Iterable[torch.optim.Optimizer]) -> dict[str, object]:
    """Return `state` with a dict in place of each of the optimizers' objects. Tensors are not copied."""
    custom = _custom(optimizers)
    names = {kind: name for name, kind in _classes(custom).items()}
    values = walk([[*one.state.values()] for one in custom] if names else [])
    objects = {id(value) for value in values if type(value) in names}
    functions = {id(function): name for name, function in _functions(custom).items()}

    def pack(value: object) -> object:
        if id(value) in functions:
            return {_FUNCTION: functions[id(value)]}
        if id(value) not in objects:
            return value
        return {_CLASS: names[type(value)], "attributes": map_leaves(vars(value), _pack_tensor)}

    return {name: map_leaves(part, pack) for name, part in state.items()} if objects or functions else state


def unpack_objects(
    state: object, optimizers: Iterable[torch.optim.Optimizer], gpu: Callable[[], torch.device | None]
) -> Any:
    """Undo `pack_objects`. The tensors that were on a GPU move to `gpu()`.

    Raises:
        JobMismatch: the state names a class or a function that these optimizers do not have.
    """
    custom = _custom(optimizers)
    dicts = (value for value in walk(state) if isinstance(value, dict))
    if not custom or not any(_CLASS in value or _FUNCTION in value for value in dicts):
        return state
    return _unpack(state, _classes(custom), _functions(custom), gpu())


def _custom(optimizers: Iterable[torch.optim.Optimizer]) -> list[torch.optim.Optimizer]:
    """Return the optimizers that are not torch's, including nested ones."""
    found = (one for outer in optimizers for one in (outer, *nested_optimizers(outer).values()))
    return [one for one in found if _package(type(one)) != "torch"]


def _package(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _classes(optimizers: Iterable[torch.optim.Optimizer]) -> dict[str, type]:
    """Return the plain classes that the optimizers' modules define, or import from their own package."""
    bases = (base for one in optimizers for base in type(one).__mro__[:-1] if _package(base) != "torch")
    return {
        f"{kind.__module__}.{kind.__qualname__}": kind
        for base in bases
        for kind in [*getattr(sys.modules.get(base.__module__), "__dict__", {}).values()]
        if isinstance(kind, type) and _package(kind) == _package(base) and _is_plain(kind)
    }


def _functions(optimizers: Iterable[torch.optim.Optimizer]) -> dict[str, object]:
    """Return the functions among the optimizers' options. Those with one name, like lambdas, are numbered."""
    groups = (group for one in optimizers for group in (getattr(one, "defaults", {}), *one.param_groups))
    by_name: dict[str, dict[object, None]] = {}
    for value in walk([{**group, "params": None} for group in groups]):
        function = value.func if isinstance(value, partial) else value
        if isinstance(function, FunctionType | BuiltinFunctionType):
            by_name.setdefault(function.__name__, {})[value] = None
    return {
        f"{name} ({number} of {len(found)})" if len(found) > 1 else name: value
        for name, found in by_name.items()
        for number, value in enumerate(found, 1)
    }


def _is_plain(kind: Any) -> bool:
    """Return whether the instances of a class consist of nothing but their `__dict__`."""
    return kind.__new__ is object.__new__ and not any(getattr(kind, name, None) for name in _NOT_PLAIN)


def _pack_tensor(value: Any) -> object:
    """Add what a transfer loses. With other strides, a product could round otherwise than on the peers."""
    if not is_ordinary(value):
        return value
    return {_TENSOR: value, "strides": value.stride(), "is_on_gpu": value.is_cuda}


def _unpack(
    value: Any, classes: Mapping[str, type], functions: Mapping[str, object], gpu: torch.device | None
) -> Any:
    if type(value) in (list, tuple):
        return type(value)(_unpack(item, classes, functions, gpu) for item in value)
    if not isinstance(value, dict):
        return value
    if _TENSOR in value:
        tensor = value[_TENSOR]
        strides = value["strides"]
        device = gpu if value["is_on_gpu"] and gpu else torch.device("cpu")
        if 0 in strides:  # An expanded tensor cannot be written to.
            return tensor.to(device, copy=True)
        return tensor.new_empty_strided(tensor.shape, strides, device=device).copy_(tensor)
    if _FUNCTION in value:
        if value[_FUNCTION] not in functions:
            raise JobMismatch(
                f"the received state has the function {value[_FUNCTION]!r} among an optimizer's options, but "
                f"this replica has {sorted(functions)}; create the optimizer with the same functions"
            )
        return functions[value[_FUNCTION]]
    if _CLASS in value:
        if value[_CLASS] not in classes:
            raise JobMismatch(
                f"the received state has an object of the class {value[_CLASS]!r}, which is not in the "
                "package of this replica's optimizer; use the optimizer that has created this state"
            )
        found: object = object.__new__(classes[value[_CLASS]])
        vars(found).update(_unpack(value["attributes"], classes, functions, gpu))
        return found
    copied = copy.copy(value)  # keeps the `_metadata` of a module's state dict
    for key, item in value.items():
        copied[key] = _unpack(item, classes, functions, gpu)
    return copied
