"""Leave a sharded parameter without a gradient if no replica has used it, as FSDP2 does.

Averaging gives such a parameter a gradient of zeros, so weight decay and momentum would change it. The vote
shows whether all replicas lack the same gradients, so no further collective is needed. If they lack different
ones, which torch's HSDP does not support, all of them keep the zeros.
"""

from __future__ import annotations

import zlib

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.step.passes import Passes

_NONE = Numbers(plane=(0, 0))


class UnusedGradients(Feature):
    """Removes the gradients in `Passes.unused` before the optimizer steps."""

    def __init__(self, passes: Passes) -> None:
        self._passes = passes

    def ballot(self) -> Numbers:
        """Return a hash of the parameters' names and its negative, whose maxima show any difference."""
        if not self._passes.unused:
            return _NONE
        names = sorted(name for name, _ in self._passes.unused.values())
        own = zlib.crc32("\n".join(names).encode()) + 1
        return Numbers(plane=(own, -own))

    def committed(self, reduced: Numbers) -> None:
        """Remove the zeros, unless the script has assigned a gradient of its own."""
        if reduced.plane[0] == -reduced.plane[1]:
            for parameter, (_, zeros) in self._passes.unused.items():
                if parameter.grad is zeros:
                    parameter.grad = None
