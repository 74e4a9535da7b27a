"""Hash the optimizers' hyperparameters, such as the learning rate, and name those that differ.

A hyperparameter is a number, or a sequence of numbers, that an optimizer declares in its `defaults`. Other
entries of a parameter group are not compared, because scripts also keep local statistics there.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence, Set
from functools import cache

import numpy as np
import torch

from ftkit.runtime.state.digest import WRAP

_KERNEL_CHOICES = {"foreach", "fused", "capturable", "differentiable"}
"""The options that only select a kernel. They may depend on a replica's hardware."""
_LONGEST = 60
_NUMBERS = (float, int, np.floating, np.integer)


class Hyperparameters:
    """The hyperparameters of one rank, as they were when they were last hashed."""

    def __init__(self) -> None:
        self._groups: list[tuple[int, str, int, tuple[str, ...]]] = []
        """For each parameter group: its optimizer's index and class, its own index, and the compared keys."""
        self._values: list[tuple[object, ...]] = []

    def hash(
        self, optimizers: Sequence[torch.optim.Optimizer], exempt: Set[torch.Tensor], *, may_wait: bool
    ) -> int:
        """Hash the hyperparameters of all groups, except those that have only parameters in `exempt`.

        A tensor on a GPU is read only if `may_wait` is set, because the CPU must wait for its value.
        """
        self._groups = []
        self._values = []
        for number, optimizer in enumerate(optimizers):
            keys = compared_keys(tuple(getattr(optimizer, "defaults", ())))
            for index, group in enumerate(optimizer.param_groups):
                if not (exempt and all(parameter in exempt for parameter in group["params"])):
                    self._groups.append((number, type(optimizer).__name__, index, keys))
                    self._values.append(_plain(map(group.get, keys), may_wait))
        return hash(tuple(self._values)) % WRAP  # The hash of numbers is the same in all processes.

    def named(self) -> dict[str, str]:
        """Return the names and values of the hyperparameters that were hashed last, as text."""
        return {
            f"{key} of parameter group {index} of {kind}{f' (optimizer {number})' if number else ''}": (
                "no number" if value == () else str(value)
            )
            for (number, kind, index, keys), values in zip(self._groups, self._values, strict=True)
            for key, value in zip(keys, values, strict=True)
        }


def as_constructed(optimizers: Sequence[torch.optim.Optimizer]) -> dict[str, str]:
    """Return the names and values of the hyperparameters that a script has chosen, before any schedule."""
    found = {}
    for number, optimizer in enumerate(optimizers):
        defaults = getattr(optimizer, "defaults", {})
        name = type(optimizer).__name__ + (f" (optimizer {number})" if number else "")
        # An optimizer with state may come from the script's own checkpoint, which has changed its groups.
        for kind, groups in (
            ("", () if optimizer.state else optimizer.param_groups),
            ("default ", [defaults]),
        ):
            if groups:
                for key in compared_keys(tuple(defaults)):
                    values = _plain((group.get(f"initial_{key}", group.get(key)) for group in groups), True)
                    found[f"{kind}{key} of {name}"] = _short(", ".join(map(str, dict.fromkeys(values))))
    return found


def differences(members: Iterable[tuple[str, Mapping[str, str]]]) -> list[str]:
    """Describe each hyperparameter that differs, given the members' ids and their results of `named`."""
    holders: dict[str, dict[str, str]] = {}
    for member, values in members:
        for name, value in values.items():
            holders.setdefault(name, {}).setdefault(value, member)
    return [
        f"{name} ({', '.join(f'{value} on {member}' for value, member in [*found.items()][:3])})"
        for name, found in holders.items()
        if len(found) > 1
    ]


def _short(text: str) -> str:
    digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]}... ({digest})"


@cache
def compared_keys(defaults: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names of an optimizer's hyperparameters, given the keys of its `defaults`."""
    return tuple(sorted({"lr", *defaults} - _KERNEL_CHOICES))


def _plain(values: Iterable[object], may_wait: bool) -> tuple[object, ...]:
    """Convert numbers to floats and sequences to tuples, and replace anything else with an empty tuple.

    Strings, None and NaN must be replaced, because their hashes differ between processes.
    """
    found: list[object] = []
    for value in values:
        if isinstance(value, _NUMBERS):
            found.append(float(value) if value == value else ())
        elif isinstance(value, (tuple, list)):
            found.append(_plain(value, may_wait))
        elif isinstance(value, torch.Tensor) and value.numel() == 1 and (may_wait or value.is_cpu):
            found += _plain([value.item()], may_wait)
        else:
            found.append(())
    return tuple(found)
