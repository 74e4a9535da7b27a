"""Find the objects of a fit whose changed attributes a joining replica receives."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from torch.utils.data import Dataset

from ftkit.lightning.lightning_inside import OWN_ATTRIBUTES, combined_loader
from ftkit.loop.iterations import is_undone
from ftkit.manager import adapter_interface
from ftkit.preparation.attribute_data import ChangedData
from ftkit.preparation.attributes import LAYER, ChangedAttributes, layers_of
from ftkit.runtime.state.hidden import attributes_of, walk


def attributes_of_fit(trainer: Any) -> tuple[ChangedAttributes, ChangedData]:
    """Track the LightningModule, its layers and the callbacks, and the numbers of the data's objects."""

    def declared() -> Iterable[object]:
        manager = trainer.strategy.manager
        return () if manager is None else adapter_interface(manager).objects().values()

    def holders(*declared: object) -> Iterator[tuple[str, Any]]:
        return (
            one
            for one in _owners(trainer, *declared)
            if one[0].startswith((LAYER, "callback")) or one[0] == "module"
        )

    numbers = ChangedAttributes(partial(_owners, trainer), OWN_ATTRIBUTES, declared)
    return numbers, ChangedData(holders, OWN_ATTRIBUTES, declared)


def _owners(trainer: Any, *declared: object) -> Iterator[tuple[str, Any]]:
    module = trainer.lightning_module
    owners = walk({"module": module, "datamodule": trainer.datamodule}, _datasets_in, declared=declared)
    combined = combined_loader(trainer)
    for number, loader in enumerate(() if combined is None else combined.flattened):
        outermost = dict(_inner_dataset(f"loader{number}", loader))
        owners |= walk(outermost, _inner_dataset, declared=declared)
    for number, callback in enumerate(trainer.callbacks):
        if not is_from_lightning(callback):  # Lightning's callbacks hold clocks and progress bars
            owners |= walk({f"callback{number} {type(callback).__name__}": callback}, declared=declared)
    owners |= layers_of(module)
    return ((name, owner) for name, owner in owners.items() if hasattr(owner, "__dict__"))


def stateful_objects(trainer: Any) -> list[Any]:
    """Return the module, and each object with a `state_dict` that it or a script's callback holds."""
    module = trainer.lightning_module
    owners = [module, *(one for one in trainer.callbacks if not is_from_lightning(one))]
    held = (one for owner in owners for one in vars(owner).values())
    return [module, *(one for one in held if hasattr(type(one), "load_state_dict") and is_undone(one))]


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
