"""Notice what evaluating a batch does to the script's objects, such as appending an output to a list."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from ftkit.algorithms.torch_inside import versions
from ftkit.runtime.state.hidden import attributes_of

_LIBRARIES = ("ftkit.", "lightning.", "pytorch_lightning.", "accelerate.", "torch.optim.", "logging", "tqdm")
"""These packages hold clocks and the state of their loops, but no outputs of a script."""
_MOST_ITEMS = 4096
_MOST_DEPTH = 8


def effects_on(
    roots: Iterable[object], *, skipped: Iterable[object] = (), uncounted: Iterable[object] = ()
) -> list[object]:
    """Describe all that the roots hold. Two descriptions differ if the script has changed any of it.

    Args:
        roots: the objects to describe.
        skipped: objects that are left out.
        uncounted: objects whose integer attributes are left out.
    """
    found: list[object] = []
    seen = {id(one): one for one in skipped}
    without_counters = {*map(id, uncounted)}
    queue = deque((root, 0) for root in roots)
    while queue:
        value, depth = queue.popleft()
        if value is None or isinstance(value, str | bytes | Number):
            found.append(value if isinstance(value, str | bytes | int) else repr(value))  # NaN equals no NaN.
        elif isinstance(value, torch.Tensor):
            found.append((id(value), *versions([value]), value))  # Keep the id from being reused.
        elif isinstance(value, np.ndarray):
            found.append(crc32(value.flat[: 16 * _MOST_ITEMS].tobytes()))
        elif id(value) not in seen and depth < _MOST_DEPTH:
            seen[id(value)] = value
            members = _members(value, has_counters=id(value) not in without_counters)
            found.append(len(members))
            below = 0 if isinstance(value, nn.Module) else depth + 1
            queue.extend((member, below) for member in islice(members, _MOST_ITEMS))
    return found


def _members(value: object, *, has_counters: bool) -> Any:
    if isinstance(value, dict | list | tuple | set | deque):
        return value.values() if isinstance(value, dict) else value
    is_code = isinstance(value, type | ModuleType | FunctionType | MethodType)
    is_foreign = type(value).__module__.startswith(_LIBRARIES) and not isinstance(value, nn.Module)
    if is_code or is_foreign or isinstance(value, Dataset):
        return ()
    return [one for _, one in sorted(attributes_of(value).items()) if has_counters or type(one) is not int]
