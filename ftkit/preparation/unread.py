"""Refuse a loop that trains on the original of a prepared loader, and warn if it reads neither."""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftkit.runtime.activity.loading import latest_source
from ftkit.runtime.feature import Feature
from ftkit.runtime.step.passes import Passes

logger = logging.getLogger(__name__)

_SOON = 8
"""After this many steps, a script should have trained on one of its prepared loaders."""
_LATE = 1000
"""After this many steps, it should have read each of its training loaders."""

_UNREAD = (
    "the loop has made %d steps without reading the prepared loader %r. If it trains on the original loader, "
    "ftkit neither divides that data nor restores its position. Use the loader that prepare() has returned"
)
_ORIGINAL = (
    "the loop trains on the dataset of the loader %r without reading the prepared loader, so ftkit neither "
    "divides that data nor restores its position. Use the loader that prepare() has returned"
)


class UnreadLoaders(Feature):
    """Counts the committed steps of this process, and asks the loaders whether they were read."""

    def __init__(self, passes: Passes, refuse: Callable[[str], None]) -> None:
        self._passes = passes
        self._has_drawn = False
        self._refuse = refuse
        self._datasets: dict[str, object] = {}
        self._loaders: dict[str, Callable[[], bool]] = {}
        self._for_training: list[str] = []
        self._num_commits = 0

    def add(self, name: str, was_read: Callable[[], bool], dataset: object, *, is_for_training: bool) -> None:
        """Watch a loader. A framework also prepares those that serve only for a test after the training."""
        self._loaders[name] = was_read
        self._datasets[name] = dataset
        if is_for_training or not self._for_training:
            self._for_training.append(name)

    def stop(self) -> None:
        """Watch no loader any more, because the script trains on loaders that it prepares in each epoch."""
        self._for_training = []

    def note_example(self) -> None:
        """Record that a prepared loader has yielded a batch without a draw, as it does after a resume."""
        self._has_drawn = True

    def on_vote(self) -> None:
        """Refuse a step whose batch is from a prepared loader's dataset, but from no prepared loader."""
        self._has_drawn |= self._passes.num_batches > 0
        if (
            not self._has_drawn
            and self._num_commits < _SOON
            and not any(read() for read in self._loaders.values())
        ):
            dataset, _ = latest_source()
            for name in self._for_training:
                if dataset is not None and dataset is self._datasets[name]:
                    self._refuse(_ORIGINAL % name)
                    self._for_training = []

    def on_commit(self) -> None:
        """Check the loaders after the first steps, and again much later."""
        self._num_commits += 1
        if self._num_commits == _LATE or (
            self._num_commits == _SOON and not any(read() for read in self._loaders.values())
        ):
            self._warn()

    def before_exit(self, *, ended: bool) -> None:
        """Check the loaders of a short training. One step cannot tell a look at a batch from training."""
        if ended and self._num_commits > 1:
            self._warn()

    def _warn(self) -> None:
        for name in self._for_training:
            if not self._loaders[name]():
                logger.warning(_UNREAD, self._num_commits, name)
        self._for_training = []
