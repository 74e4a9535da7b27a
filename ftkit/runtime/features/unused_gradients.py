"""Leave a parameter without a gradient if no replica has used it, as one process and FSDP2 do.

Averaging gives such a parameter a gradient of zeros, so weight decay and momentum would change it. The vote
shows whether all replicas lack the same gradients, so no further collective is needed. If they lack different
ones, which torch's DDP and HSDP do not support by default, all of them keep the zeros.
"""

from __future__ import annotations

import zlib

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.step.passes import Passes
from ftkit.telemetry.audible import AboutResult, ResultLogger

logger = ResultLogger(__name__)

_NONE = Numbers(plane=(0, 0))
_DIFFERENT = AboutResult(
    "the replicas have left different parameters unused, such as %s on this one. A parameter that none of "
    "them has used then gets a gradient of zeros, and weight decay changes it; pass "
    "find_unused_parameters=True"
)


class UnusedGradients(Feature):
    """Removes the gradients in `Passes.unused` before the optimizer steps."""

    def __init__(self, passes: Passes) -> None:
        self._passes = passes
        self._has_warned = False

    def ballot(self) -> Numbers:
        """Return a hash of the parameters' names and its negative, whose maxima show any difference."""
        if not self._passes.unused:
            return _NONE
        names = sorted(name for name, _ in self._passes.unused.values())
        own = zlib.crc32("\n".join(names).encode()) + 1
        return Numbers(plane=(own, -own))

    def read_ballot(self, reduced: Numbers) -> None:
        """Remove the zeros, unless the script has assigned a gradient of its own."""
        if reduced.plane[0] == -reduced.plane[1]:
            for parameter, (_, zeros) in self._passes.unused.items():
                if parameter.grad is zeros:
                    parameter.grad = None
        elif reduced.plane[1] and not self._has_warned:  # Every replica lacks some gradient.
            self._has_warned = True
            logger.warning(_DIFFERENT, min(name for name, _ in self._passes.unused.values()))
