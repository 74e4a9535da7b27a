"""Notice a wrapper that reads ahead of a prepared loader.

A step commits the batches that were drawn during it. A prefetching wrapper draws a batch one step before the
script trains on it, so every fault would lose or repeat that batch. If the wrapper is prepared instead of its
loader, it reads ahead on the other side of the ledger.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter

import torch

from ftkit.errors import ConfigError
from ftkit.runtime.feature import Feature
from ftkit.runtime.step.passes import Passes

logger = logging.getLogger(__name__)

_FIX = (
    "a fault would lose or repeat samples. Wrap torch's own loader and prepare the wrapper, as in "
    "ftkit.prepare(manager, Prefetcher(loader)), or fetch each batch in the step that trains on it"
)
_READS_AHEAD = f"the script or a wrapper reads ahead of ftkit's loader, so {_FIX}"
_STAYS_AHEAD = (
    f"the first step has drawn more batches than it trained on, so {_FIX}. To look at a batch, call "
    "next(iter(loader)) before you create the iterator for training"
)
_MAY_READ_AHEAD = (
    f"the first step has drawn more batches than it trained on. If a wrapper reads ahead, {_FIX}"
)

_Draws = Counter[tuple[str, bool]]
"""A step's numbers of batches by loader, and by whether gradients were on, because it may also evaluate."""


class ReadAhead(Feature):
    """Compares the batches that the steps draw with the passes that they run.

    A wrapper fills its queue in the first step. A script that discards its first batch looks the same, so
    that gets only a warning. The error follows when a step trains before it has drawn anything, which
    happens at the end of the data. A loop that may never get there gets the error in its third step.
    """

    def __init__(self, passes: Passes) -> None:
        self._passes = passes
        self._trainer = 0
        self._threads: set[int] = set()
        """The threads that have asked for batches since the last vote."""
        self._drawn: _Draws = Counter()
        self._ends: dict[str, bool] = {}
        self._has_drawn_first = False
        """Whether the running step drew a batch before its first pass."""
        self._first_steps: list[tuple[_Draws, int]] = []
        """The numbers of batches and of passes in the first two committed steps."""
        self._has_queue = False

    @property
    def _num_passes(self) -> int:
        return max(self._passes.num_forwards, self._passes.num_ended)

    def admits_thread(self) -> bool:
        """Note that the calling thread asks for a batch, and return whether it may begin a step."""
        self._threads.add(threading.get_ident())
        return self._trainer in (0, threading.get_ident())

    def note_draw(self, name: str, *, ends: bool) -> None:
        """Count a batch of the loader `name`. `ends` says whether its loop is known to end with the data."""
        self._threads.add(threading.get_ident())
        self._drawn[name, torch.is_grad_enabled()] += 1
        self._ends[name] = ends
        self._has_drawn_first |= not self._num_passes

    def note_peek(self) -> None:
        """Forget the batches that the script has only looked at."""
        self._drawn.clear()

    def before_step(self) -> None:
        """Note which thread trains."""
        self._trainer = threading.get_ident()

    def on_vote(self) -> None:
        """Raise `ConfigError` if the step has trained on a batch that it has not drawn."""
        is_suspect = self._has_queue and self._passes.num_ended and not self._passes.turns.has_top
        if (is_suspect and not self._has_drawn_first) or self._threads - {threading.get_ident()}:
            raise ConfigError(_READS_AHEAD)
        if is_suspect:
            (first, _), (second, _) = self._first_steps
            if any(first[key] > count and not self._ends[key[0]] for key, count in second.items()):
                raise ConfigError(_STAYS_AHEAD)
        self._threads.clear()

    def on_commit(self) -> None:
        """Warn if the first step has drawn batches in reserve."""
        if len(self._first_steps) < 2 and self._drawn:
            self._first_steps.append((self._drawn, self._num_passes))
            drawn, passes = self._first_steps[0]
            has_surplus = drawn.total() > max(self._drawn.total(), passes)
            self._has_queue = has_surplus and passes == self._num_passes > 0
            if self._has_queue:
                logger.warning(_MAY_READ_AHEAD)
        self.on_abort()

    def on_abort(self) -> None:
        """Start counting for the next step."""
        self._drawn = Counter()
        self._has_drawn_first = False
