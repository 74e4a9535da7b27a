"""Summarize a script's state as named numbers and checksums, including weight averages that it hides."""

from __future__ import annotations

import functools
import math
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from typing import Any

import torch

from ftkit.portcheck.records import Fingerprint, Update
from ftkit.portcheck.torch_inside import surround_builtin, without_modes
from ftkit.runtime.state.digest import checksums, plain_tensors
from ftkit.runtime.state.objects import PlainDict
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.tree import tensors_in

_OF_FTKIT = re.compile(r"ftkit|epoch\.|data\d*\.|.*\bparam_groups\.")
"""The values that are not compared: ftkit's bookkeeping, and the rates that a script sets within a step."""
_EPOCH = re.compile(r"(ftkit\.loops|data\d*)\.epoch")
_AVERAGING = re.compile(r"(_foreach_|__[ir]?)?(add|sub|lerp)_*|copy_")
_CHUNK = 1 << 18
_DIRECTIONS = 4


def describe(tensors: Iterable[torch.Tensor]) -> Fingerprint:
    """Return a checksum and a *sketch* of tensors, which do not depend on their order.

    The sketch holds the projections on a few fixed random directions. The distance between two sketches
    estimates the distance between the tensors, so it tells rounding errors from other differences.
    """
    total = 0
    rows = []
    for tensor in plain_tensors(tensors):
        with without_modes():
            total += checksums([tensor])[0]
            if tensor.is_floating_point() or tensor.is_complex():
                flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).reshape(-1)
                chunks = (chunk.double().nan_to_num(0, 0, 0) for chunk in torch.split(flat, _CHUNK))
                rows += torch.stack([one @ _directions(one.device)[: len(one)] for one in chunks]).tolist()
    sketch = map(math.fsum, zip(*rows, strict=True))
    return Fingerprint(f"{total:x}", tuple(filter(math.isfinite, sketch)))  # JSON has no infinity.


@functools.cache
def _directions(device: torch.device) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(_CHUNK, _DIRECTIONS, generator=generator, device="cpu").to(device, torch.float64)


def summarize(registry: StateRegistry, *, has_framework: bool) -> Update:
    """Return a record that holds only the registered state and the epoch. Call this between two steps."""
    found = Update()
    objects = f"{registry.objects_part}."
    dicts = tuple(f"{name}." for name, one in registry.objects.by_name.items() if isinstance(one, PlainDict))
    for path, value in _leaves(registry.save(), ""):
        name = path.removeprefix(objects)
        values = found.own if name.startswith(dicts) else found.state
        if _OF_FTKIT.match(path) or path.partition(".")[0] in registry.positions:
            found.epoch += value if _EPOCH.fullmatch(path) else 0
        elif isinstance(value, torch.Tensor) and value.ndim:
            values[name] = describe([value])
        elif isinstance(value, torch.Tensor | int | float):
            # A trainer's own numbers include failed attempts. Only their names are kept.
            is_of_trainer = has_framework and path.startswith(("user.", "trainer.")) and values is found.state
            values[name] = "" if is_of_trainer else f"{value:.12g}"
    return found


def _leaves(state: object, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(state, Mapping | list | tuple):
        for key, value in state.items() if isinstance(state, Mapping) else enumerate(state):
            yield from _leaves(value, f"{path}{key}.")
    else:
        yield path[:-1], state


class Averages:
    """Finds moving averages of the weights, in whatever container the script keeps them.

    Such a tensor has the shape of a weight matrix, is the result of an addition after an update, and still
    exists when the next step begins.
    """

    def __init__(self) -> None:
        self._shapes: set[torch.Size] | None = None
        self._written: MutableMapping[torch.UntypedStorage, torch.dtype] = weakref.WeakKeyDictionary()

    def watch(self, weights: Iterable[torch.Tensor]) -> None:
        """Look for new averages of these weights. The first call wraps torch's additions.

        A `TorchFunctionMode` would see them too, but it sends a script into its branches for subclasses.
        """
        is_wrapped = self._shapes is not None
        self._shapes = {one.shape for one in weights if one.ndim > 1}
        self._written.clear()
        if not is_wrapped:
            for owner in (torch, torch.Tensor):
                for name in filter(_AVERAGING.fullmatch, dir(owner)):
                    surround_builtin(owner, name, self._note)

    def _note(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        # A copy counts as in `average.copy_(0.9 * average + 0.1 * weight)`.
        if original.__name__ != "copy_" or any(one in self._written for one in self._storages(args[1:])):
            self._written.update(self._storages(args[0] if result is None else result))
        return result

    def _storages(self, result: object) -> dict[torch.UntypedStorage, torch.dtype]:
        matrices = (
            one for one in tensors_in(result) if not one.is_nested and one.shape in (self._shapes or ())
        )
        with suppress(RuntimeError):  # The tensors within `torch.vmap` have no storage.
            return {one.untyped_storage(): one.dtype for one in plain_tensors(matrices)}
        return {}

    def tensors(self) -> list[torch.Tensor]:
        """Return the tensors that were written and still exist."""
        return [
            torch.empty(0, dtype=dtype, device=one.device).set_(one) for one, dtype in self._written.items()
        ]
