"""Undo a trial reading of a loader, and recognize the loaders for which that is impossible.

A reading may change the loader's objects, and those that the script's functions use. Effects on files and on
other processes stay. No variable is ever rewritten, so a stream or a sampler is not read for a trial if its
functions assign outer variables. Only their bytecode tells such a counter from a constant.
"""

from __future__ import annotations

import copy
import dis
import logging
import sysconfig
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from ftkit.data.sources import sharding
from ftkit.data.walk import members, walk
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.state.generators import RandomGenerator, find_generators, is_generator
from ftkit.runtime.state.hidden import attributes_of

MOST_BYTES = 2**27
"""A stream or a sampler with a larger array is not read for a trial, so its first real batches decide."""
_RUNNING = ("queue", "threading", "socket", "multiprocessing.queues", "multiprocessing.connection")
"""The modules whose objects deliver each item only once."""
_ARRAYS = (np.ndarray, torch.Tensor)
_PYTHON = (sysconfig.get_path("stdlib"), "<frozen")
_KNOWN = ("ftkit", "torch", "torchdata", "numpy", "datasets", "webdataset")
"""The packages that keep no position in their own variables."""
_CONSTANT = (
    tuple,
    frozenset,
    type(None),
    logging.Logger,
    FunctionType,
    BuiltinFunctionType,
    ModuleType,
    type,
    int,
    float,
    str,
    bytes,
)


def _is_foreign(function: object) -> bool:
    """Return whether this is a function of the script, or of a package about which nothing is known."""
    if type(function) is not FunctionType or str(function.__module__).partition(".")[0] in _KNOWN:
        return False
    path = function.__code__.co_filename
    return "-packages/" in path or not path.startswith(_PYTHON)


def _is_of_script(function: Any) -> bool:
    return _is_foreign(function) and "-packages/" not in function.__code__.co_filename


def _names(code: CodeType, operation: str) -> Iterator[str]:
    """Yield the variables to which a function, or one within it, applies a bytecode operation."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == operation:
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _names(instruction.argval, operation)


def _cells(function: FunctionType) -> dict[str, Any]:
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def _held(holder: Any, follows: Callable[[Any], bool] = _is_of_script) -> Iterator[tuple[object, Any]]:
    """Yield the outer variables of a function, or an object's members and the methods that it `follows`."""
    if type(holder) is FunctionType:
        if follows(holder):
            yield from (
                (name, holder.__globals__.get(name)) for name in _names(holder.__code__, "LOAD_GLOBAL")
            )
        for name, cell in _cells(holder).items():
            with suppress(ValueError):  # The variable has no value yet.
                yield name, cell.cell_contents
    elif type(holder).__module__ != "logging":
        yield from members(holder)
        attributes = attributes_of(holder, with_class=True).items()
        yield from ((name, one) for name, one in attributes if name != "__init__" and follows(one))


def _changeable(part: Any) -> list[Any]:
    """Return the values in an object or a function that a reading may change in place."""
    if type(part) is FunctionType:
        return [value for _, value in _held(part)] if _is_of_script(part) else []
    if not hasattr(part, "__dict__") or isinstance(part, torch.nn.Module):
        return []
    values = [vars(part), *vars(part).values()]
    if isinstance(part, Iterable) and not type(part).__module__.startswith("torch."):
        return values
    # Neither an indexed dataset nor one of torch's classes shuffles its arrays in place.
    has_items = isinstance(part, Iterable) or hasattr(type(part), "__getitem__")
    return [one for one in values if has_items and not isinstance(one, np.ndarray | torch.Tensor)]


def _cannot_copy(value: Any) -> bool:
    if type(value) not in _ARRAYS:
        return False
    return bool(
        np.prod(value.shape) * value.itemsize > MOST_BYTES or getattr(value.dtype, "hasobject", False)
    )


def _has_outer_state(part: Any) -> bool:
    """Return whether this function assigns outer variables, or may change an installed package's objects."""
    if not _is_foreign(part):
        return False
    code = part.__code__
    if {*_names(code, "STORE_GLOBAL"), *(_cells(part).keys() & _names(code, "STORE_DEREF"))}:
        return True
    return not (_is_of_script(part) or all(isinstance(one, _CONSTANT) for _, one in _held(part, _is_foreign)))


def can_repeat(loader: Any) -> bool:
    """Return whether a loader holds nothing that a reading would use up, such as a generator or a file."""
    stream = loader
    indexed = None
    if sharding.has_indices(loader):
        stream = sharding.samplers_of(loader)
        indexed = loader.dataset
    elif type(loader) is DataLoader:
        stream = loader.dataset
    return not any(
        type(part).__module__ in _RUNNING
        or (isinstance(part, Iterator) and not isinstance(type(part).__next__, FunctionType))
        or any(one is not indexed and _cannot_copy(one) for one in _changeable(part))
        or _has_outer_state(part)
        for _, part in walk({"": stream}, lambda one: () if one is indexed else _held(one, _is_foreign))
    )


@contextmanager
def undone(loader: Any) -> Iterator[list[RandomGenerator]]:
    """Undo what a reading does within the context. Yield the random generators that it may draw from."""
    held = [part for _, part in walk({"": loader}, _held)]
    generators = [
        *find_generators({}, lambda: None).values(),
        *map(RandomGenerator, filter(is_generator, held)),
    ]
    before = Savepoint(on_host=True)
    for generator in generators:
        before.add(generator.get(), generator.set)
    for value in (value for part in held for value in _changeable(part)):
        if type(value) in (list, deque, dict, set):  # `add` would also copy the samples in it.
            before.copies[id(value)] = value, copy.copy(value)
        elif type(value) in _ARRAYS and not _cannot_copy(value):
            before.add(value)
    try:
        yield generators
    finally:
        before.restore()
