"""Identify the samples behind a batch's indices without loading them, for the check of the order.

Equal indices prove little if a replica has built another dataset. Loading a sample may be slow, random or
possible only in a worker, so this module looks only at the tables that a dataset holds.
"""

from __future__ import annotations

import bisect
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from ftkit.data.proxy import length_of

_SAMPLES = 4
_DEPTH = 4
_TABLES = (list, tuple, range, np.ndarray, np.memmap, torch.Tensor)


def samples_at(dataset: Any, indices: Any) -> list[Any]:
    """Return the entries of the dataset's tables for the first of these indices, or none if that fails."""
    with suppress(Exception):  # A sampler may yield any kind of key.
        first = indices[:_SAMPLES] if isinstance(indices, list | tuple) else [indices]
        return [_entry(dataset, int(index), _DEPTH) for index in first]
    return []


def _entry(data: Any, index: int, depth: int) -> Any:
    if type(data) in _TABLES:
        return _without_folder(data[index])
    if isinstance(data, TensorDataset):
        return [tensor[index] for tensor in data.tensors]
    if isinstance(data, Subset):
        inner = int(data.indices[index])
        entry = _entry(data.dataset, inner, depth)
        return inner if isinstance(entry, dict) and not entry else entry
    if isinstance(data, ConcatDataset):
        part = bisect.bisect_right(data.cumulative_sizes, index)
        return _entry(data.datasets[part], index - [0, *data.cumulative_sizes][part], depth)
    if type(data).__module__ == "datasets.arrow_dataset":
        return data.with_format("arrow")[index].to_pylist()[0]
    attributes = getattr(data, "__dict__", {}) if depth else {}
    tables = {name: value for name, value in attributes.items() if length_of(value) == len(data)}
    return {name: _entry(table, index, depth - 1) for name, table in tables.items()}


def _without_folder(entry: Any) -> Any:
    """Shorten the paths in an entry, because nodes may keep the same file in different folders."""
    if type(entry) is tuple:
        return tuple(map(_without_folder, entry))
    return str(entry).rpartition("/")[2] if isinstance(entry, str | PurePath) else entry
