"""Leave a parameter without a gradient if no replica has used it, as one process and FSDP2 do.

Averaging gives such a parameter a gradient of zeros, so weight decay and momentum would change it. The vote
shows whether all replicas lack the same gradients, so no further collective is needed. If they lack different
ones, which torch's DDP and HSDP do not support by default, the job is refused.
"""

from __future__ import annotations

import zlib

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.step.passes import Passes
from ftkit.runtime.step.refusals import Refusals

_NONE = Numbers(plane=(0, 0))
_DIFFERENT = (
    "the replicas have left different parameters unused, such as %s on this one. A parameter that none of "
    "them has used then gets a gradient of zeros, and weight decay changes it; wrap the model with "
    "find_unused_parameters=True"
)


class UnusedGradients(Feature):
    """Removes the gradients in `Passes.unused` before the optimizer steps."""

    def __init__(self, passes: Passes, refusals: Refusals, num_ranks: int) -> None:
        self._passes = passes
        self._refusals = refusals
        self._num_ranks = num_ranks
        self._has_refused = False

    def ballot(self) -> Numbers:
        """Return a hash of the parameters' names and its negative, whose maxima show any difference."""
        if not self._passes.unused:
            return _NONE
        names = sorted(name for name, _ in self._passes.unused.values())
        own = zlib.crc32("\n".join(names).encode()) + 1
        return Numbers(plane=(own, -own))

    def approves(self, reduced: Numbers) -> bool:
        """Stop the job if every replica lacks some gradient, and they lack different ones."""
        if self._has_refused or reduced.plane[0] == -reduced.plane[1] or not reduced.plane[1]:
            return True
        self._has_refused = True
        reason = _DIFFERENT % min(name for name, _ in self._passes.unused.values())
        if self._num_ranks == 1:
            return not self._refusals.stop(reason)
        self._refusals.add(reason)  # The group's other ranks may not see it before the next vote.
        return True

    def read_ballot(self, reduced: Numbers) -> None:
        """Remove the zeros, unless the script has assigned a gradient of its own."""
        if reduced.plane[0] == -reduced.plane[1]:
            for parameter, (_, zeros) in self._passes.unused.items():
                if parameter.grad is zeros:
                    parameter.grad = None
