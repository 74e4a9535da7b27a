"""Measure whether ftkit or the script divides a loader's data among the ranks of a group.

A script may need `len(loader)` at once, so the ranks compare their loaders as soon as they have prepared
them. An iterator can be read only once, so they compare its first batches in the first draw. `verdict.py`
judges the readings, and `division_policy.py` acts on the result.

Some data cannot be put back: a Python generator, a stream or a sampler that assigns global variables, and an
installed package's stream that keeps objects in global variables. For such data, the ranks compare the first
step's batches instead.

A short pass gets a warning with both numbers of batches. That happens if the ranks' batches begin to differ
later, or if their own seeds may have chosen other samples, as with a weighted sampler.
"""

from __future__ import annotations

import zlib
from contextlib import nullcontext
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from ftkit.data.discovery import probe, replicas
from ftkit.data.discovery.undo import can_repeat
from ftkit.data.discovery.verdict import DataKind, DataVerdict, Reading, judge, judge_once
from ftkit.data.lanes.source import laned_loader
from ftkit.data.positions import parts_of
from ftkit.data.proxy import inner_loader
from ftkit.data.randomness import Randomness, encode
from ftkit.data.sources import ranks, sharding
from ftkit.data.sources.indexed import IndexedEpoch, has_order
from ftkit.data.sources.streamed import StreamedEpoch
from ftkit.data.sources.streaming_libraries import library_of
from ftkit.manager import Manager, loader_interface

T = TypeVar("T")


class Division:
    """Knows whether the ranks of this group have common data or their own shares in one loader.

    Args:
        manager: the manager of this replica.
        num_ranks: the number of the group's ranks that read their own batches.
        loader: the loader that the script or its framework has built.
        is_plain: whether the script has no framework, so that it can declare the answer.
        is_split: whether a framework divides the loader under DDP, whatever it holds. So does ftkit then.
        declared: the script's argument `divided`.
    """

    def __init__(
        self,
        manager: Manager,
        num_ranks: int,
        loader: Any,
        *,
        is_plain: bool,
        is_split: bool,
        declared: bool | None,
    ) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self.loader = loader = inner_loader(loader)
        self._is_plain = is_plain
        self.is_split = is_split
        self.num_ranks = num_ranks
        self.verdict: DataVerdict | None = DataVerdict(DataKind.COMMON, "")
        """The result, or None if it needs the first batches."""
        self._of_inner: DataVerdict | None = None
        """The verdict on the loader inside a wrapper, which may still divide that loader's common data."""
        parts = parts_of(loader, in_workers=True)
        self.is_ours = laned_loader(loader) is not None or any(map(library_of, parts))
        """Whether the data is a stream that only ftkit can divide."""
        self.may_measure = declared is None and not self.is_ours
        self.compares = self.num_ranks > 1 and self.may_measure
        """Whether the ranks could have shares that the script has not declared."""
        if declared:
            self.verdict = DataVerdict(DataKind.SHARES, "divided=True")
        elif self.compares and not is_split:
            self.verdict = None

    @property
    def has_shares(self) -> bool:
        """Whether each rank trains on all batches of its own loader."""
        return self.verdict is not None and self.verdict.kind is DataKind.SHARES

    def adopt(self, *, is_common: bool, has_shares: bool) -> None:
        """Take the verdict of a peer or a checkpoint, unless this group has its own."""
        if self.verdict is None and (is_common or has_shares):
            self.verdict = DataVerdict(
                DataKind.COMMON if is_common else DataKind.SHARES, "as at the checkpoint"
            )

    def gather(self, own: T, kind: type[T]) -> list[T]:
        """Return the values of the group's ranks, without the further ranks of tensor parallelism."""
        values = replicas.gather(self._runtime.gather_in_group, own, kind)
        return values[:: len(values) // self.num_ranks]

    def measure(self) -> None:
        """Compare the ranks' loaders, unless the verdict is known. All ranks must call this together."""
        self.verdict = self.verdict or self._measure()

    def _measure(self) -> DataVerdict | None:
        loader = self.loader
        sharder = sharding.sharder_of(self.loader)
        if has_order(loader):
            if sharder is None or sharding.world_size_of(sharder) < self.num_ranks:
                return self._judge(loader, sharder)
            spans_replicas = sharding.world_size_of(sharder) > self.num_ranks
            if spans_replicas or ranks.is_strided(sharding.samplers_of(loader)[0], sharder):
                self.compares = False
                return DataVerdict(DataKind.COMMON, "")
            return self._judge(
                loader, sharder, loads=False
            )  # A subclass may have chosen its indices already.
        inner = unwrapped(loader)
        verdict = self._judge(inner, None)
        is_wrapped = inner is not loader or sharding.has_indices(loader)
        if verdict and verdict.kind is DataKind.COMMON and is_wrapped and self._is_plain:
            self._of_inner = verdict
            return None
        return verdict

    def _judge(self, loader: Any, sharder: Any, *, loads: bool = True) -> DataVerdict | None:
        """Compare the ranks' loaders, apart from the work of `sharder`, which ftkit runs for all ranks."""

        def read(is_seeded: bool) -> list[Reading]:
            size = 0 if sharder is None else sharding.world_size_of(sharder)
            with sharding.as_rank(sharder, 0, size) if size else nullcontext():
                return self.gather(probe.read(loader, is_seeded=is_seeded, loads=loads), Reading)

        verdict = judge(read) if all(self.gather(can_repeat(loader), bool)) else None
        return verdict if self._is_plain or self.is_split else self._settled(verdict)

    def _settled(self, verdict: DataVerdict | None) -> DataVerdict:
        """Resolve an open verdict where a script cannot declare one. One group then behaves as DDP does."""
        if verdict is not None and verdict.kind is not DataKind.UNKNOWN:
            return verdict
        return DataVerdict(
            DataKind.SHARES if self._manager.planned_replicas() == 1 else DataKind.COMMON, "as under DDP"
        )

    def judge_first(self, epoch: IndexedEpoch | StreamedEpoch, first: int) -> None:
        """Compare the batches from the position `first` on, if the ranks have agreed on their seeds."""
        if not all(self.gather(self._runtime.counts and not self._manager.errored(), bool)):
            return
        positions = range(first + probe.BATCHES)[first : epoch.length(first + probe.BATCHES)]
        batches = [
            epoch.order.indices(at) if isinstance(epoch, IndexedEpoch) else epoch.get(at, 1)
            for at in positions
        ]
        verdict = judge_once(self.gather(Reading(probe.fields_of(batches or ["empty"])), Reading))
        if self._of_inner and verdict.kind is not DataKind.SHARES:
            verdict = self._of_inner
        elif isinstance(epoch, StreamedEpoch):
            states = Randomness(()).get()  # These are still the rank's own, because the stream uses a copy.
            used = encode({name: states[name] for name in sorted(epoch.used_generators())})
            seeds = set(self.gather(zlib.crc32(used.encode()), int))
            verdict = verdict._replace(may_differ=len(seeds) > 1)
        self.verdict = verdict

    def judge_split(self) -> DataVerdict | None:
        """Compare the ranks' loaders although a framework divides them anyway. The verdict stays common."""
        may_judge = self.is_split and has_order(self.loader)
        return self._judge(self.loader, sharding.sharder_of(self.loader)) if may_judge else None


def unwrapped(loader: Any) -> Any:
    """Return the loader to read for a trial. A wrapper around it may start threads or keep an iterator."""
    inner = [] if has_order(loader) else parts_of(loader)[1:]
    return next((part for part in inner if isinstance(part, DataLoader)), loader)
