"""Let a joining replica repeat the hooks that build data from the values with which the job has run them.

A hook may count its calls to choose the next shard. A received state already holds the increased count, so
a repeated call would choose the shard after that.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from ftkit.lightning.lightning_inside import loaders_epoch
from ftkit.preparation.attributes import ChangedAttributes
from ftkit.runtime.state.registry import can_be_sent


class BeforeHooks:
    """The script's values before the latest `train_dataloader` ("loaders") and epoch start hooks ("head")."""

    def __init__(self, trainer: Any, attributes: ChangedAttributes) -> None:
        self._trainer = trainer
        self._attributes = attributes
        self._marks: dict[str, dict[str, Any]] = {}

    def _values(self) -> dict[str, Any]:
        data = self._trainer.datamodule
        state = {} if data is None else data.state_dict()
        return {
            "attributes": self._attributes.counters(),
            "data": copy.deepcopy(state) if can_be_sent(state) else {},
        }

    def _load(self, values: Mapping[str, Any]) -> None:
        if values["data"]:
            self._trainer.datamodule.load_state_dict(copy.deepcopy(values["data"]))
        self._attributes.load(values["attributes"])

    def set_up(self, setup_data: Callable[[], None], *, has_head: bool) -> None:
        """Call the method with which Lightning begins an epoch, and which may ask for new loaders."""
        before = self._values()
        epoch = loaders_epoch(self._trainer)
        setup_data()
        if loaders_epoch(self._trainer) != epoch:
            self._marks["loaders"] = before
        if has_head:
            self._marks["head"] = self._values()

    def _differing(self, values: dict[str, Any]) -> dict[str, Any]:
        """Leave out the attributes that still have these values. They may be constants of this replica."""
        now = self._attributes.counters()
        attributes = {
            name: {key: value for key, value in held.items() if now.get(name, {}).get(key, value) != value}
            for name, held in values["attributes"].items()
        }
        return values | {"attributes": attributes}

    def save(self, *, has_head: bool) -> dict[str, Any]:
        """Return the state. Without `has_head`, it continues in an epoch whose hooks have yet to run."""
        return {
            hook: self._differing(values)
            for hook, values in self._marks.items()
            if has_head or hook != "head"
        }

    @contextmanager
    def rewound(self, saved: Mapping[str, Any], hook: str) -> Iterator[None]:
        """Within the context, use the values that the job had before a hook, if it has saved them."""
        if hook not in saved:
            yield
            return
        present = self._values()
        self._load(saved[hook])
        self._marks[hook] = self._values()
        present = self._differing(present)
        yield
        self._load(present)
