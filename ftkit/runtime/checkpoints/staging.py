"""Copy a replica's share of the state without stalling training.

Large parameters and optimizer tensors normally change only in the optimizer step. They are copied in the
background during the forward and backward passes. Everything else, such as buffers, is copied at once.

Some scripts do change parameters within a step, for example those of a teacher model. Such a change spoils
the copy, so it is detected. The checkpoint is then taken again, and that tensor is copied at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

import torch

from ftkit.checkpoint.share import Share
from transport.state.tree import flatten

SMALL_BYTES = 64 << 10
"""The size up to which copying a tensor at once is as cheap as watching it for changes."""
_SAMPLES = 64
"""About how many elements of a tensor are compared to detect a change."""


class Staging:
    """The copy of one share, which begins on the training thread and ends on a background thread."""

    def __init__(self, share: Share, trained: Iterable[torch.Tensor], unstable: Set[str]) -> None:
        """Copy the share, except for large `trained` tensors whose names are not in `unstable`."""
        self._share = share
        memory = {leaf.tensor.untyped_storage().data_ptr() for leaf in flatten(list(trained))[1]}
        self._later = {
            part.entry.name: (tensor, _sample(tensor))
            for part in share.parts
            if (tensor := part.source) is not None
            and tensor.nbytes > SMALL_BYTES
            and part.entry.name not in unstable
            and tensor.untyped_storage().data_ptr() in memory
        }
        later = {id(tensor) for tensor, _ in self._later.values()}
        share.stage(lambda tensor: id(tensor) not in later)

    def finish(self) -> set[str]:
        """Copy the remaining tensors, and return the names of those that have changed meanwhile."""
        self._share.stage()
        later, self._later = self._later, {}
        sampled = {name for name, (tensor, before) in later.items() if not before.equal(_sample(tensor))}
        return sampled.union(self._share.changed)


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes of a few elements. Writes through `.data` do not change torch's version counter."""
    per_dim = max(2, round(_SAMPLES ** (1 / tensor.dim())))
    some = tensor.detach()[tuple(slice(None, None, -(-length // per_dim)) for length in tensor.shape)]
    return some.clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)
