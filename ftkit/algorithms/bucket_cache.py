"""Keep a model's gradient buckets, and build them before the other replicas have to wait for that."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from ftkit.algorithms.gradients import Bucket
from ftkit.core.rank import Phase
from ftkit.runtime.feature import Feature


class BucketCache(Feature):
    """The buckets of one model, which outlast quorums and heals."""

    in_local_training = False

    def __init__(self, make: Callable[[bool], list[Bucket]]) -> None:
        """`make` plans the buckets. Its argument says whether the replica groups shard differently."""
        self._make = make
        self._buckets: list[Bucket] = []
        self._shardings_differ = False
        self._is_doubtful = False
        """Whether the parameters may have been moved or converted since the buckets were planned."""
        self._has_trained = False

    def during(self, phase: Phase, *, in_step: bool) -> AbstractContextManager[None]:
        """Build the buckets of a replica that has not trained yet. A rehearsal has freed their memory."""
        if phase is Phase.OUT and not (in_step or self._has_trained):
            for bucket in self.get(shardings_differ=False):
                bucket.reserve()
            self._is_doubtful = True  # A script may join, and then call `model.to`.
        return nullcontext()

    def on_heal(self) -> None:
        """Check the buckets before their next use, because loading a state may convert parameters."""
        self._is_doubtful = True

    def on_quorum(self) -> None:
        """Check the buckets as a new member does, because the script may have converted its model (H4)."""
        self._is_doubtful = True

    def on_commit(self) -> None:
        """Record that the peers may wait for this replica's requests from now on."""
        self._has_trained = True

    def get(self, *, shardings_differ: bool) -> list[Bucket]:
        """Return the buckets, after planning them if necessary."""
        is_outdated = self._is_doubtful and not all(bucket.fits() for bucket in self._buckets)
        if is_outdated or not self._buckets or shardings_differ != self._shardings_differ:
            self._buckets = self._make(shardings_differ)
            self._shardings_differ = shardings_differ
        self._is_doubtful = False
        return self._buckets

    def release(self) -> None:
        """Free the buckets' memory, but keep their plan for the next peer."""
        for bucket in self._buckets:
            bucket.release()

    def clear(self) -> None:
        """Drop the buckets and their memory."""
        self._buckets = []
