"""Read the script's own variables, so that the check can name those that a fault has changed."""

from __future__ import annotations

import functools
import gc
import inspect
import itertools
import re
import sys
import traceback
import weakref
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftkit.portcheck.records import Value, Values
from ftkit.portcheck.state import describe

LIBRARY = re.compile(rf"^<|/lib/python\d|^{re.escape(str(Path(__file__).parents[2]))}/(ftkit|transport)/")
"""The paths of the code that is not the user's."""
_DEPTH = 2
_MOST_ITEMS = 500
_MOST_ELEMENTS = 4096
"""What lies beyond these limits is still found by its effects, but gets no advice."""


def callers() -> list[FrameType]:
    """Return the running frames, from the innermost one that is not the check's."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return [frame for frame in frames if frame.f_globals.get("__package__") != __package__]


def is_called_from(path: str) -> bool:
    """Return whether a running function is in a file whose path contains `path`."""
    return any(path in frame.f_code.co_filename for frame in callers())


def all_objects() -> list[object]:
    """Return all objects that the garbage collector tracks."""
    return gc.get_objects()


def is_script(frame: FrameType) -> bool:
    """Return whether a frame runs the user's code."""
    return not LIBRARY.search(frame.f_code.co_filename)


def script_variables() -> Values:
    """Return the numbers, small tensors and modules that the script's running functions can reach."""
    scopes = (scope for one in filter(is_script, callers()) for scope in (one.f_locals, one.f_globals))
    seen: dict[int, object] = {}
    return dict(pair for scope in scopes for pair in _values(scope, "", seen))


def script_objects() -> list[weakref.ref[object]]:
    """Return the objects of the script's classes, also if only a framework holds them, as with a callback.

    A class with many objects describes samples, and is left out.
    """
    heap = all_objects()
    counts = Counter(map(id, map(type, heap)))
    few = (one for one in heap if counts[id(type(one))] <= _MOST_ITEMS and type(one).__weakrefoffset__)
    return [weakref.ref(one) for one in few if _is_of_script(type(one))]


def attributes_of(references: list[weakref.ref[object]]) -> Values:
    """Return the values in these objects by the names of their classes. The order of objects is ignored."""
    objects = [one for reference in references if (one := reference()) is not None]
    seen: dict[int, object] = {id(vars(one)): one for one in objects}
    found = (_values({**vars(one)}, f"{type(one).__name__}.", seen, type(one)) for one in objects)
    return dict(sorted(itertools.chain.from_iterable(found), key=str))


def _values(
    scope: Mapping[Any, Any], path: str, seen: dict[int, object], owner: type = object
) -> Iterator[tuple[str, Value]]:
    if id(scope) in seen or path.count(".") > _DEPTH:
        return
    seen[id(scope)] = scope
    for key, value in [*itertools.islice(scope.items(), _MOST_ITEMS)]:
        if key in _private_names(owner):
            continue
        name = f"{path}{key}"
        kind = type(value)
        if issubclass(kind, int | np.integer | float | np.floating):
            yield name, str(float(value) if issubclass(kind, float | np.floating) else int(value))
        elif value is None:
            yield name, "nan"
        elif kind is list:
            yield f"len({name})", str(len(value))
        elif kind is torch.Tensor and value.numel() <= _MOST_ELEMENTS and not value.requires_grad:
            yield name, describe([value])
        elif kind is dict and not str(key).startswith("_"):
            yield from _values(value, f"{name}.", seen)
        elif kind in (Namespace, SimpleNamespace) or _is_of_script(kind):
            yield from _values(vars(value), f"{name}.", seen, kind)
        if issubclass(kind, torch.nn.Module):
            weights = [one for one in value.parameters() if type(one) is torch.nn.Parameter]
            yield name, describe(one.detach().flatten()[:_MOST_ELEMENTS] for one in weights[-1:])


@functools.cache
def _private_names(kind: type) -> set[str]:
    """Return the private names that a class inherits from a library, as from `Trainer`."""
    members = (one for base in kind.__mro__ if not _is_of_script(base) for one in vars(base).values())
    codes = (getattr(inspect.unwrap(one), "__code__", None) for one in filter(inspect.isfunction, members))
    return {name for code in filter(None, codes) for name in code.co_names if name.startswith("_")}


def _is_of_script(kind: type) -> bool:
    path = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return bool(path and kind.__dictoffset__ and not LIBRARY.search(path))
