"""Find the models in a checkpoint, and write one of them as an ordinary safetensors file."""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ftkit.checkpoint.manifest import CheckpointManifest
from ftkit.checkpoint.reader import Reader
from ftkit.errors import CheckpointError, ConfigError
from transport.state import composite
from transport.state.dtypes import ITEMSIZES
from transport.state.encoded import safetensors_header
from transport.state.manifest import TensorEntry
from transport.state.tensors import memory_of, memory_view
from transport.state.tree import children, join_path

_COMPILED: Final = "_orig_mod"
"""The attribute under which `torch.compile` stores the original module.

The name can appear anywhere in a state dict key, because any submodule may be compiled.
"""
_WRAPPERS: Final = ("module.", "_forward_module.")
"""The prefixes that DistributedDataParallel and Fabric add to all keys."""
_AVERAGES: Final = {"n_averaged": "module.", "initted": "ema_model."}
"""A key that only torch's `AveragedModel` or ema-pytorch's `EMA` has, and the prefix of its network."""


@dataclass
class Model:
    """The state dict of one model in a checkpoint, gathered from all ranks."""

    is_certain: bool
    """Whether the dict is known to come from an `nn.Module`. If False, it may be any dict of tensors."""
    weights: dict[str, tuple[int, TensorEntry]] = field(default_factory=dict)
    """Maps each state dict key to a pair: a rank that saved the tensor, and the tensor's metadata.

    If several ranks hold the tensor or a shard of it, the lowest rank is recorded.
    """
    others: set[str] = field(default_factory=set)
    """The keys whose values are not dense tensors, and thus do not fit in a safetensors file."""
    sharded_subclasses: set[str] = field(default_factory=set)
    """The keys whose shards only their own class could merge."""


def find_models(manifest: CheckpointManifest) -> dict[str, Model]:
    """Return the models in a checkpoint, keyed by their paths in the saved state."""
    models: dict[str, Model] = {}
    for rank, state in enumerate(manifest.ranks):
        for path, items, is_module in _state_dicts(state.tree, ""):
            if _is_internal(path) and not is_module:
                continue
            is_certain = is_module or any(key.endswith(".weight") for key in items)
            model = models.setdefault(path or "model", Model(is_certain))
            for key, node in items.items():
                if _is_tensor(node):
                    model.weights.setdefault(key, (rank, state.tensors[node[1]]))
                elif _is_subclass(node):
                    model.sharded_subclasses.add(key)
                else:
                    model.others.add(key)
    return models


def _is_internal(path: str) -> bool:
    """Return whether a path in a checkpoint refers to ftkit's own data instead of the script's."""
    return path.startswith("ftkit")


def _is_tensor(node: object) -> bool:
    return isinstance(node, list) and node[:1] == ["T"]


def _is_subclass(node: object) -> bool:
    return isinstance(node, list) and node[:2] == [composite.TAG, composite.SUBCLASS]


def _unwrapped(items: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
    """Replace each unsharded tensor subclass with its inner tensors, under keys such as `weight.scale`."""
    for key, node in items.items():
        if _is_subclass(node) and "sharding" not in node[2]:
            yield from _unwrapped({f"{key}.{name}": part for name, part in node[3].items()})
        else:
            yield key, node


def _state_dicts(node: Any, path: str) -> Iterator[tuple[str, dict[str, Any], bool]]:
    """Search a saved state recursively for dicts of tensors, which may be models.

    Yield `(path, items, is_module)` for each dict. `is_module` is True if `nn.Module.state_dict` created the
    dict.
    """
    items = dict(_unwrapped(children(node)))
    if "param_groups" in items:
        return  # This is an optimizer.
    is_module = isinstance(node, list) and node[:1] == ["od"] and node[1] is not None  # It has `_metadata`.
    tensors = [_is_tensor(item) or _is_subclass(item) for item in items.values()]
    if any(tensors) and (is_module or all(tensors)) and all(isinstance(key, str) for key in items):
        yield path, items, is_module
        return
    for key, item in items.items():
        yield from _state_dicts(item, join_path(path, key))


def choose_model(models: dict[str, Model], wanted: str | None) -> str:
    """Choose the model to export, and return its path in the saved state.

    `wanted` is a full path or the last components of a path. If `wanted` is None, the checkpoint must contain
    only one model.
    """
    if wanted is None:
        found: list[str] = []
        likely = [path for path, model in models.items() if model.is_certain] or models
        # ftkit's own parts come last, so the global weights of local training win over a replica's copy.
        for path in sorted(likely, key=lambda path: (_is_internal(path), -len(models[path].weights))):
            if not any(_repeats(models[path], models[other], by_keys=_is_internal(path)) for other in found):
                found.append(path)
    else:
        found = [wanted] if wanted in models else [path for path in models if path.endswith(f"/{wanted}")]
    if len(found) == 1:
        return found[0]
    if not models:
        raise CheckpointError("the checkpoint contains no state dict of a model")
    problem = "several models" if found else f"no model {wanted!r}"
    raise ConfigError(f"the checkpoint contains {problem}; choose one of {', '.join(models)} with --model")


def _repeats(model: Model, other: Model, *, by_keys: bool) -> bool:
    """Return whether `model` is a duplicate of `other`, or of a part of `other`.

    Normally, the two models must refer to the same stored tensors. With `by_keys`, only the names of the
    weights are compared.
    """

    def content(one: Model) -> set[object]:
        if by_keys:  # The global weights of local training lack BatchNorm's counters.
            return {key for key in plain_keys(list(one.weights)) if not key.endswith("num_batches_tracked")}
        return {(rank, entry.block) for rank, entry in one.weights.values() if 0 not in entry.shape}

    return content(model) <= content(other)


def plain_keys(keys: list[str]) -> list[str]:
    """Remove the names that wrappers such as DDP and `torch.compile` add to state dict keys.

    For example, `module.fc.weight` becomes `fc.weight`.
    """
    keys = [".".join(name for name in key.split(".") if name != _COMPILED) for key in keys]
    while prefix := next((p for p in _WRAPPERS if keys and all(key.startswith(p) for key in keys)), None):
        keys = [key.removeprefix(prefix) for key in keys]
    return keys


def plain_weights(model: Model) -> dict[str, tuple[int, TensorEntry]]:
    """Return a model's weights under the keys of the plain network, also if it is a moving average."""
    weights = model.weights
    for counter, prefix in _AVERAGES.items():
        inner = {key.removeprefix(prefix): one for key, one in weights.items() if key.startswith(prefix)}
        weights = inner if inner and counter in weights else weights
    return dict(zip(plain_keys(list(weights)), weights.values(), strict=True))


def export(reader: Reader, model: Model, path: Path, *, keep_prefixes: bool = False) -> int:
    """Write a model to a safetensors file, which appears only once it is complete. Return the tensor count.

    Only one tensor is in memory at a time. Tied weights are written under each of their keys.
    """
    if model.sharded_subclasses:
        raise CheckpointError(
            f"cannot export the model, because {min(model.sharded_subclasses)} is a sharded tensor subclass. "
            "Resume with the same sharding, and gather and save the model in the script. For a PEFT model, "
            "use --adapter"
        )
    weights = model.weights if keep_prefixes else plain_weights(model)
    entries = {key: entry for key, (_, entry) in weights.items()}
    keys = sorted(weights, key=lambda key: -ITEMSIZES[entries[key].dtype])  # This aligns every tensor.
    header = safetensors_header((key, entries[key].dtype, entries[key].whole_shape) for key in keys)
    partial = path.with_name(f".{path.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        with partial.open("xb") as file:
            file.write(header)
            for key in keys:
                rank, entry = weights[key]
                file.write(memory_view(memory_of(reader.whole_tensor(rank, entry.name))))
            file.flush()
            os.fsync(file.fileno())
        try:
            partial.replace(path)
        except OSError as error:
            if error.errno not in (errno.ENOSYS, errno.ENOTSUP):
                raise
            shutil.copyfile(partial, path)  # A mounted bucket may be unable to rename a file.
    finally:
        partial.unlink(missing_ok=True)
    return len(keys)
