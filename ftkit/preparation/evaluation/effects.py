"""Notice what evaluating a batch does to the script's objects, such as appending an output to a list."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from ftkit.algorithms.torch_inside import versions
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.hidden import attributes_of
from ftkit.runtime.state.objects import PlainDict
from ftkit.runtime.state.registry import StateRegistry

_LIBRARIES = ("ftkit.", "lightning.", "pytorch_lightning.", "accelerate.", "torch.optim.", "logging", "tqdm")
"""These packages hold clocks and the state of their loops, but no outputs of a script."""
MOST_VALUES = 1 << 20
"""A limit for callers that describe often, and can do without an answer. It takes about a second."""
_BYTES_PER_VALUE = 1024
"""Hashing this much of an array takes about as long as describing one value."""


def effects_on(
    roots: Iterable[object],
    *,
    skipped: Iterable[object] = (),
    uncounted: Iterable[object] = (),
    most: float = math.inf,
) -> list[object]:
    """Describe all that the roots hold. Two descriptions differ if the script has changed any of it.

    Args:
        roots: the objects to describe.
        skipped: objects that are left out.
        uncounted: objects whose integer attributes are left out.
        most: the number of values that may be read. With more, the description differs from every other.
    """
    found: list[object] = []
    seen = {id(one): one for one in skipped}
    without_counters = {*map(id, uncounted)}
    queue = deque(roots)
    size = 0
    while queue:
        value = queue.popleft()
        if value is None or isinstance(value, str | bytes | Number):
            found.append(value if isinstance(value, str | bytes | int) else repr(value))  # NaN equals no NaN.
        elif isinstance(value, torch.Tensor):
            # Torch does not count the writes to a tensor that was created in inference mode.
            marks = checksums([value]) if value.is_inference() else versions([value])
            found.append((id(value), *marks, value))  # Keep the id from being reused.
        elif id(value) not in seen:
            seen[id(value)] = value
            members = _members(value, has_counters=id(value) not in without_counters)
            is_array = isinstance(members, np.ndarray)
            size += members.nbytes // _BYTES_PER_VALUE if is_array else len(members)
            if size > most:
                return [object()]
            if is_array:
                found.append(crc32(members.ravel().view(np.uint8)))
            else:
                found.append(len(members))
                queue.extend(members)
    return found


def effects_on_state(state: StateRegistry) -> list[object]:
    """Describe the objects in the state. Of a model, only the buffers count, because FSDP2 swaps weights."""
    models = state.models()
    items = [
        one.state_dict() if isinstance(one, PlainDict) else one for one in state.objects.by_name.values()
    ]
    buffers = [buffer for model in models for buffer in model.buffers()]
    return effects_on([*items, buffers], skipped=models, most=MOST_VALUES)


def _members(value: object, *, has_counters: bool) -> Any:
    if isinstance(value, np.ndarray):
        return value.flat if value.dtype.hasobject else np.asarray(value)
    if isinstance(value, dict | list | tuple | set | deque):
        return value.values() if isinstance(value, dict) else value
    is_code = isinstance(value, type | ModuleType | FunctionType | MethodType)
    is_foreign = type(value).__module__.startswith(_LIBRARIES) and not isinstance(value, nn.Module)
    if is_code or is_foreign or isinstance(value, Dataset):
        return ()
    return [one for _, one in sorted(attributes_of(value).items()) if has_counters or type(one) is not int]
