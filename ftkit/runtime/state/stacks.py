"""Stack small tensors of the same shape, so that one operator can sum or measure many of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch

from transport.state.tensors import is_ordinary

_SMALL = 1 << 16
"""The size in bytes below which copying a tensor costs less than an operator of its own."""

_STACK_BYTES = 1 << 22
"""The most memory that one stack takes."""


class Stacks:
    """A division of tensors into stacks, which holds no copy and stays valid while the shapes do."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self.rest: list[torch.Tensor] = []
        """The tensors that are in no stack."""
        alike: dict[object, list[torch.Tensor]] = defaultdict(list)
        for tensor in tensors:
            if is_ordinary(tensor) and 0 < tensor.nbytes < _SMALL:
                alike[tensor.device, tensor.dtype, tensor.shape].append(tensor)
            else:
                self.rest.append(tensor)
        self._groups: list[list[torch.Tensor]] = []
        for group in alike.values():
            height = _STACK_BYTES // group[0].nbytes
            if len(group) == 1:
                self.rest += group
            else:
                self._groups += (group[start : start + height] for start in range(0, len(group), height))

    def __iter__(self) -> Iterator[tuple[list[torch.Tensor], torch.Tensor]]:
        """Yield the tensors of each stack, and a matrix with their present values in one row each."""
        for group in self._groups:
            with torch.no_grad(), torch.autocast("cpu", enabled=False):  # Autocast refuses some dtypes.
                rows = torch.stack(group).contiguous().view(len(group), -1)
            yield group, rows
