"""Copy the Python attributes that have changed during training to a replica that joins.

Hooks often set attributes that no `state_dict` holds: a loss weight, a dropout rate, a dataset's augmentation
flag, or `track_running_stats` of a layer that was unfrozen. Only values that differ from those at the start
of the fit are sent, so constants that are specific to a replica stay as they are.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import Dataset

from ftkit.lightning.lightning_inside import OWN_ATTRIBUTES, combined_loader
from ftkit.manager import adapter_interface
from ftkit.runtime.state.hidden import attributes_of, report, walk

_SCALARS = (bool, int, float, str, type(None))
_LAYER = "layer "
_MISSING = object()


class ChangedAttributes:
    """Finds the plain Python attributes that have changed during training, such as a loss weight.

    It looks at the LightningModule, its layers, the callbacks, the datamodule and the datasets.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._initial: dict[str, tuple[int, dict[str, Any]]] = {}
        """The initial attributes of each tracked object, keyed by a name for the object.

        Each value is a pair of `id(object)` and the result of `_summary`. The id reveals whether the object
        was replaced.
        """

    def observe(self) -> None:
        """Record the initial attributes of the objects that have not been seen yet."""
        for name, owner in self._owners():
            if name not in self._initial or self._initial[name][0] != id(owner):
                self._initial[name] = id(owner), _summary(owner)

    def save(self) -> dict[str, dict[str, Any]]:
        """Return the attributes that have changed since `observe` recorded them, grouped by object name.

        The objects in the manager's `state` carry their own state, and are not searched.
        """
        manager = self._trainer.strategy.manager
        declared = () if manager is None else adapter_interface(manager).objects().values()
        found = {}
        for name, owner in self._owners(*declared):
            known, before = self._initial.get(name, (0, {}))
            if known == id(owner) and (changes := _changes(owner, before, is_layer=name.startswith(_LAYER))):
                found[name] = changes
        report("replicates the attributes", (f"{name}.{key}" for name in found for key in found[name]))
        return found

    def counters(self) -> dict[str, dict[str, Any]]:
        """Return the numbers and strings of all objects but the layers, in the form that `load` takes."""
        return {
            name: {key: value for key, value in _summary(owner).items() if type(value) in (int, float, str)}
            for name, owner in self._owners()
            if not name.startswith(_LAYER)
        }

    def load(self, state: Mapping[str, Mapping[str, Any]], *, layers: bool = True) -> None:
        """Set the attributes that a peer has sent. Skip the attributes of submodules if `layers` is False."""
        for name, owner in self._owners():
            if name in state and (layers or not name.startswith(_LAYER)):
                vars(owner).update(state[name])

    def _owners(self, *declared: object) -> Iterator[tuple[str, Any]]:
        trainer = self._trainer
        module = trainer.lightning_module
        owners = walk({"module": module, "datamodule": trainer.datamodule}, _datasets_in, declared=declared)
        combined = combined_loader(trainer)
        for number, loader in enumerate(() if combined is None else combined.flattened):
            outermost = dict(_inner_dataset(f"loader{number}", loader))
            owners |= walk(outermost, _inner_dataset, declared=declared)
        for number, callback in enumerate(trainer.callbacks):
            if not is_from_lightning(callback):  # Lightning's callbacks hold clocks and progress bars
                owners |= walk({f"callback{number} {type(callback).__name__}": callback}, declared=declared)
        for name, layer in module.named_modules():
            if name and not hasattr(layer, "distributed_available_fn"):  # a metric counts its own batches
                owners[_LAYER + name] = layer
        return ((name, owner) for name, owner in owners.items() if hasattr(owner, "__dict__"))


def _datasets_in(path: str, holder: Any) -> Iterator[tuple[str, Any]]:
    if not isinstance(holder, Dataset):
        yield from (
            (f"{path}.{key}", one) for key, one in attributes_of(holder).items() if isinstance(one, Dataset)
        )


def _inner_dataset(path: str, holder: Any) -> Iterator[tuple[str, Any]]:
    """Yield the dataset of a loader, or of a wrapper such as `Subset`."""
    if (dataset := getattr(holder, "dataset", None)) is not None:
        yield f"{path}.dataset", dataset


def is_from_lightning(callback: Any) -> bool:
    """Return whether a callback derives from a built-in Lightning callback, such as a progress bar.

    The base classes `Callback` and `BaseFinetuning` do not count.
    """
    packages = ("lightning.", "pytorch_lightning.")
    shipped = {kind.__name__ for kind in type(callback).__mro__ if kind.__module__.startswith(packages)}
    return bool(shipped - {"Callback", "BaseFinetuning"})


def _is_plain(value: Any) -> bool:
    return all(map(_is_plain, value)) if type(value) is tuple else type(value) in _SCALARS


def _summary(owner: Any) -> dict[str, Any]:
    """Return an object's attributes in a form that is cheap to compare.

    Scalars and tuples of them are kept. Any other value is replaced by `[id(value)]`.
    """
    attributes = ((key, value) for key, value in attributes_of(owner).items() if key not in OWN_ATTRIBUTES)
    return {key: value if _is_plain(value) else [id(value)] for key, value in attributes}


def _changes(owner: Any, before: Mapping[str, Any], *, is_layer: bool) -> dict[str, Any]:
    """Return the scalar and tuple attributes that have changed on an object, to send to a joining replica.

    The result is `{}` if the scalars may depend on another changed attribute that cannot be sent. For
    example, a layer may build a cache on demand and store the cache's length. A replica that received only
    the length would never build the cache.
    """
    changed = {key: value for key, value in _summary(owner).items() if before.get(key, _MISSING) != value}
    for key, value in changed.items():
        if _is_plain(value):
            continue
        is_output = isinstance(vars(owner)[key], torch.Tensor | list | dict)
        if is_layer or (before.get(key) is None and not is_output):
            return {}
    return {key: value for key, value in changed.items() if _is_plain(value)}
