"""Leave the optimizers' large tensors out of a state, and notice when anything reaches for them.

These tensors, such as Adam's two averages, are called moments. Only an update needs them, so a joiner can
receive them during its first passes (`joining/stream.py`). A script may still use them at any time. The
attribute `state` of each optimizer is therefore hidden meanwhile, and reading it waits for the transfer.
"""

from __future__ import annotations

import sys
import threading
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.torch_inside import has_state_dict_hooks, num_storage_users
from ftkit.runtime.state.tree import map_leaves, map_tensors

MIN_BYTES = 1 << 20
"""The size of a rank's moments below which a second transfer would cost more time than it saves."""

_READ = "ftkit read"
"""The key, in the `__dict__` of an optimizer with a hidden state, of the function that returns that state."""
_hidden: set[int] = set()
"""The ids of this process's optimizers with a hidden state."""
_hiding = threading.Lock()


class _HiddenState:
    """The class attribute `Optimizer.state`. Python uses it only for an optimizer that lacks its own."""

    def __get__(self, optimizer: object, owner: object = None) -> object:
        if not is_hidden(optimizer):
            raise AttributeError("state")
        return vars(optimizer)[_READ]()


def is_hidden(optimizer: object) -> bool:
    """Return whether reading an optimizer's `state` would wait for a transfer."""
    return id(optimizer) in _hidden


def is_stock(optimizer: Optimizer) -> bool:
    """Return whether torch's own code saves and loads an optimizer, which never reads a moment's values."""
    is_patched = not vars(optimizer).keys().isdisjoint(("state_dict", "load_state_dict"))
    is_from_torch = f"{type(optimizer).__module__}.".startswith("torch.optim.")  # Muon's has no submodule.
    return is_from_torch and not (is_patched or has_state_dict_hooks(optimizer))


class Moments:
    """The moments of one rank's optimizers, for the duration of one transfer."""

    def __init__(
        self,
        optimizers: Mapping[str, Optimizer],
        owners: Collection[object],
        in_callback: Callable[[], bool],
    ) -> None:
        """`owners` are the objects in the script's `state` that are these optimizers or wrap them."""
        self.optimizers = optimizers
        self._owners = set(map(id, owners))
        self._in_callback = in_callback
        self.tensors: dict[str, torch.Tensor] = {}
        """The moments by name. Each name is also the tensor's placeholder."""
        self._on_reveal: list[Callable[[], object]] = []
        self.is_left_out = False
        """Whether ftkit is saving or loading the state with placeholders; see `StateObjects.without`."""
        self.has_loaded = self._is_in_owner = False
        self._states: dict[Optimizer, Any] = {}
        """The hidden states."""

    def find(self) -> dict[str, torch.Tensor]:
        """Return the optimizers' tensors that are shaped like their parameters, or are factors of such."""
        return {
            f"ftkit moment {name}.{index}.{key}": value
            for name, optimizer in self.optimizers.items()
            for index, parameter in enumerate(parameters_of(optimizer))
            for key, value in sorted(
                _entry(optimizer.state.get(parameter)).items(), key=lambda item: str(item[0])
            )
            if torch.is_tensor(value) and 0 < value.dim() == parameter.dim()
        }

    def nbytes(self) -> int:
        """Return the size of this rank's moments, or 0 if they are too small for a transfer of their own."""
        nbytes = sum(tensor.nbytes for tensor in plain_tensors(self.find().values()))
        return nbytes if nbytes >= MIN_BYTES else 0

    def signature(self) -> int:
        """Return a positive number that is equal on two replicas if one can receive the other's moments."""
        layout = [(name, tensor.shape, tensor.dtype) for name, tensor in self.find().items()]
        return zlib.crc32(repr(layout).encode()) + 1

    def has_aliases(self) -> bool:
        """Return whether anything could reach a moment without the attribute `state`, by reference counts."""
        alone = _count_references({"state": {None: {"moment": torch.empty(1)}}})
        found = (_count_references(vars(optimizer)) for optimizer in self.optimizers.values())
        return any(count > least for counts in found for count, least in zip(counts, alone, strict=True))

    # -- a state without the moments ---------------------------------------------------------------------

    def save(self, save: Callable[[Any], object], item: object) -> object:
        """Return `save(item)` for an object in the script's `state`, with placeholders for the moments."""
        if id(item) not in self._owners:
            return save(item)
        with self._in_owner():
            self.tensors = self.tensors or self.find()
            names: dict[int, Any] = {id(tensor): name for name, tensor in self.tensors.items()}
            return map_tensors(save(item), lambda tensor: names.get(id(tensor), tensor))

    def load(self, load: Callable[[Any, object], None], item: object, saved: object) -> None:
        """Load a result of `save`. An optimizer keeps this rank's moments, whatever values they have."""
        if id(item) not in self._owners:
            load(item, saved)
            return
        with self._in_owner():
            load(item, map_leaves(saved, lambda one: self.tensors.get(one, one) if type(one) is str else one))
        self.has_loaded = True
        for optimizer, state in self._states.items():  # `load_state_dict` assigns a new, visible state.
            self._states[optimizer] = vars(optimizer).pop("state", state)

    @property
    def are_values_needed(self) -> bool:
        """Whether the running code may look at the moments. ftkit does not while it leaves them out."""
        return not self.is_left_out or (self._in_callback() and not self._is_in_owner)

    @contextmanager
    def _in_owner(self) -> Iterator[None]:
        self._is_in_owner = True
        try:
            yield
        finally:
            self._is_in_owner = False

    # -- hiding the states -------------------------------------------------------------------------------

    def hide(self, on_use: Callable[[], object]) -> None:
        """Call `on_use` before anything reads an optimizer's `state`, until `reveal` is called."""
        with _hiding:
            setattr(Optimizer, "state", _HiddenState())  # noqa: B010
            for optimizer in self.optimizers.values():
                _hidden.add(id(optimizer))
                vars(optimizer)[_READ] = partial(self._read, optimizer, on_use)
                self._states[optimizer] = vars(optimizer).pop("state")

    def _read(self, optimizer: Optimizer, on_use: Callable[[], object]) -> object:
        state = self._states[optimizer]
        if self.are_values_needed:
            on_use()
        return state

    def reveal(self) -> None:
        """Give each optimizer its state back, unless the script has assigned another one."""
        with _hiding:
            states = self._states
            self._states = {}
            for optimizer, state in states.items():
                vars(optimizer).setdefault("state", state)
                del vars(optimizer)[_READ]
                _hidden.remove(id(optimizer))
            if states and not _hidden:
                delattr(Optimizer, "state")
        for callback in self._on_reveal:
            callback()

    @contextmanager
    def when_revealed(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` if the states become visible within the block, before they can change."""
        self._on_reveal = [callback]
        try:
            yield
        finally:
            self._on_reveal = []


def _entry(value: object) -> Mapping[object, Any]:
    """Return a parameter's state. A script may also keep other values in `optimizer.state`."""
    return value if isinstance(value, Mapping) else {}


def _count_references(attributes: Mapping[str, Any]) -> list[int]:
    """Return the most references to an optimizer's state, to one of its dicts, to a tensor and to memory."""
    entries = [one for one in attributes["state"].values() if _entry(one)]
    tensors = [value for one in entries for value in one.values() if torch.is_tensor(value) and value.dim()]
    return [
        sys.getrefcount(attributes["state"]),
        max(map(sys.getrefcount, entries), default=0),
        max(map(sys.getrefcount, tensors), default=0),
        max(map(num_storage_users, plain_tensors(tensors)), default=0),
    ]
