"""Track which parameters may differ between replicas, and name the tensors that differ unexpectedly."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch

from ftkit.runtime.state.digest import checksum, state_tensors

Highest = Callable[[Sequence[int]], list[int]]
"""A function that all-reduces a list of integers over the replicas, with the operation MAX."""

_ABSENT = -(1 << 62)
"""The placeholder that an outdated replica sends instead of its checksums.

It is smaller than any real value, so it does not affect an all-reduce with MAX.
"""

_MAX_VALUES = 60_000
"""How many integers are all-reduced at once. The connection allows at most 65,535."""

_MAX_NAMES = 8


class Divergence:
    """Finds out which tensors differ when the replicas' states do not match.

    It also remembers the parameters that are allowed to differ.
    """

    def __init__(self) -> None:
        self.exempt: set[torch.Tensor] = set()
        """The parameters that are allowed to differ between replicas.

        The hash that the replicas compare leaves out these parameters and their optimizer state.
        """
        self.suspects: set[torch.Tensor] = set()
        """The parameters that have differed between replicas.

        Model wrappers check whether the forward pass modifies these parameters.
        """
        self.members: Sequence[str] = ()
        """The ids of the replicas whose final state is not the trained one. They write no checkpoint."""
        self._differing: list[str] = []

    def excuse(self, parameter: torch.Tensor) -> None:
        """Allow a parameter to differ between the replicas from now on."""
        self.exempt.add(parameter)
        self.suspects.discard(parameter)

    def forget(self, parameters: set[torch.Tensor]) -> None:
        """Drop the references to parameters that are no longer part of a model."""
        self.exempt -= parameters

    def report(self) -> str:
        """Return the names of the tensors that last differed between replicas, or "" if they are unknown."""
        return first_few(self._differing)

    def examine(
        self,
        models: Mapping[str, torch.nn.Module],
        optimizers: Sequence[torch.optim.Optimizer],
        highest: Highest,
        *,
        is_up_to_date: bool,
    ) -> None:
        """Find the parameters that differ between replicas. All replicas must call this method together.

        If any replica allows a parameter to differ, all replicas allow it from then on.
        """
        names = _names(models, optimizers)
        most, fewest = highest([len(names), -len(names)] if is_up_to_date else [_ABSENT] * 2)
        self._differing = []
        if most != -fewest:
            self._differing = [f"the number of parameters ({-fewest} and {most})"]
            return
        own = [_ABSENT] * 5 * most
        if is_up_to_date:
            own = [number for parameter in names for number in self._describe(parameter, optimizers)]
        found = highest_of_many(highest, own)
        if len(names) != most:  # this member is behind, and its model has another structure
            return
        for index, (parameter, name) in enumerate(names.items()):
            exempt, value_max, value_min, state_max, state_min = found[5 * index : 5 * index + 5]
            if exempt:
                self.excuse(parameter)
                continue
            if value_max != -value_min:
                self._differing.append(name)
                self.suspects.add(parameter)
            if state_max != -state_min:
                self._differing.append(f"the optimizer state of {name}")

    def _describe(self, parameter: torch.Tensor, optimizers: Sequence[torch.optim.Optimizer]) -> list[int]:
        value = checksum([parameter])
        state = checksum(t for optimizer in optimizers for t in state_tensors(optimizer, parameter))
        return [int(parameter in self.exempt), value, -value, state, -state]


def first_few(names: Sequence[str]) -> str:
    """Join the first few names for a message, and say how many more there are."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def highest_of_many(highest: Highest, values: Sequence[int]) -> list[int]:
    """All-reduce a list of integers with MAX, in several pieces if it is too long for one call."""
    starts = range(0, len(values), _MAX_VALUES)
    return [number for start in starts for number in highest(values[start : start + _MAX_VALUES])]


def _names(
    models: Mapping[str, torch.nn.Module], optimizers: Sequence[torch.optim.Optimizer]
) -> dict[torch.Tensor, str]:
    names: dict[torch.Tensor, str] = {}
    for prefix, model in models.items():
        for name, parameter in model.named_parameters(prefix if len(models) > 1 else ""):
            names.setdefault(parameter, name)
    for optimizer in optimizers:
        for index, parameter in enumerate(p for group in optimizer.param_groups for p in group["params"]):
            names.setdefault(parameter, f"parameter {index} of {type(optimizer).__name__}")
    return names
