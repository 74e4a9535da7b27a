"""Control the random numbers of an iterator that wraps a loader, such as a prefetcher with an augmentation.

ftkit reads a prepared wrapper earlier than the unported script does. A wrapper's seed must therefore depend
on the batch that it has drawn, and not on the position in the training.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType

from ftkit.portcheck.generators import GENERATORS
from ftkit.portcheck.variables import callers

_PLAIN = {"ftkit", "torch", "torchdata", "accelerate", "lightning", "pytorch_lightning", "tqdm"}
"""The packages whose iterators pass batches on without an augmentation."""


class Wrappers:
    """Seeds the generators for a wrapper, and calls `on_exit` when that wrapper yields or returns."""

    def __init__(self, hashes_of: Callable[[object], list[int]], on_exit: Callable[[], None]) -> None:
        self._hashes_of = hashes_of
        self._on_exit = on_exit

    def seed(self, batch: object) -> None:
        """Seed the generators from a batch, if a wrapper is drawing it."""
        frames = [*filter(_is_wrapper, callers())]
        if not frames:
            return
        wrapper = frames[-1]

        def watch(frame: FrameType, event: str, _: object) -> None:
            if frame is wrapper and event == "return":
                sys.setprofile(None)
                self._on_exit()

        GENERATORS.seed(self._hashes_of(batch), is_common=False)
        sys.setprofile(watch)


def _is_wrapper(frame: FrameType) -> bool:
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    return frame.f_code.co_name in ("__iter__", "__next__") and package not in _PLAIN
