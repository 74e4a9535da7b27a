"""Deal the batches of an evaluation to the replicas, and give each replica the results of all of them.

The replicas exchange one result for each batch, and no totals. Each then runs through all results in the
loader's order, so its metrics are those of one process. A replica itself evaluates whatever it has not
received, so neither a failure nor a missing answer can change a metric.

The exchanges have this order. After each one, all replicas know the same, and so decide alike:

1. They compare their weights and their lists of batches.
2. They compare the first batch, which each loads with other random numbers.
3. The first replica evaluates that batch. If that has other effects than its result, nothing is divided.
4. Each evaluates its share. The survivors divide the share of a lost replica in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec
import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler

from ftkit.core.script_states import State
from ftkit.data.discovery.fingerprints import sampled_fields
from ftkit.data.sources.sharding import is_batch_shard
from ftkit.manager import Manager, adapter_interface, loops_of, state_of, trains_locally
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.seeds import global_generators, seeded
from ftkit.runtime.state.values import deserialize, serialize
from transport.errors import UnsupportedState

MOST_BYTES = 256 << 20
"""The limit for the results of all batches together. Each replica receives them, and holds them at once."""
_OPTIONS = "num_workers collate_fn pin_memory timeout worker_init_fn multiprocessing_context prefetch_factor"


class _Message(msgspec.Struct, frozen=True, array_like=True):
    """What one rank says in an exchange."""

    worker: str
    """The name of the rank, or of its group if the group's ranks evaluate each batch together."""
    plane: int
    """Only ranks with the same number read the same batches."""
    claim: str
    """What must be equal within a plane. A rank that cannot divide, or cannot go on, sends an empty one."""
    results: bytes


def _hash(*values: object) -> str:
    return xxhash.xxh64_hexdigest(ascii(values).encode())


def _indices_of(loader: Any, limit: int | None) -> list[Any]:
    """List the batches of a plain loader with a fixed order. Any other loader gives an empty list."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__ or not loader.in_order:
        return []
    outer = loader.batch_sampler
    inner = outer.batch_sampler if is_batch_shard(outer) else outer
    fixed = (SequentialSampler, DistributedSampler, list, range)
    return [*islice(outer, limit)] if type(inner) is BatchSampler and type(inner.sampler) in fixed else []


class DividedPass:
    """One pass over an evaluation loader. All ranks of all replicas must make it at the same place.

    Args:
        manager: the manager of this replica.
        loader: the loader, or None if the caller knows that this pass must not be divided.
        effects: describes what evaluating a batch must not change.
        limit: the number of batches after which the pass ends.
        by_group: whether the ranks of a group each read a part of every batch, and evaluate it together.
    """

    def __init__(
        self,
        manager: Manager,
        loader: Any,
        effects: Callable[[], object],
        *,
        limit: int | None = None,
        by_group: bool = False,
    ) -> None:
        self._manager = manager
        self._runtime = adapter_interface(manager)
        self._loader = loader
        self._effects = effects
        self._indices = _indices_of(loader, limit)
        rank = manager.settings.group_rank
        self._worker = manager.replica_id if by_group else f"{manager.replica_id}/{rank}"
        self._plane = rank if by_group else 0
        self._workers: list[str] = []
        self._share: list[int] = []
        self._loading: Iterator[Any] = iter(())
        self._first: Any = None
        self.results: dict[int, Any] = {}
        """The result of each batch by its position. None means that it must be evaluated in its turn."""

    def __len__(self) -> int:
        return len(self._indices)

    def begin(self, *claims: object) -> bool:
        """Return whether the replicas have equal weights, data and `claims`. If not, use the loader as is."""
        manager = self._manager
        runtime = self._runtime
        is_sharded = runtime.copies < manager.settings.group_world_size  # Its ranks need equal passes.
        is_repeated = loops_of(manager).script.state is State.REPEATED_HEAD
        is_outside = runtime.closed or not manager.quorum_id or runtime.is_left_out(on_all_ranks=True)
        if is_sharded or is_repeated or is_outside or runtime.in_step or trains_locally(manager):
            return False
        claim = ""
        if len(self) > 1 and manager.num_participants() * runtime.copies > 1:
            tensors = [one for m in state_of(manager).models() for one in (*m.parameters(), *m.buffers())]
            claim = _hash(manager.current_step(), checksums(tensors), self._indices, claims)
        if not self._exchange(claim) or len(self._workers) == 1:
            return False
        self._share = [position for position in self._deal([*range(len(self))]) if position]
        with seeded(self._worker, global_generators()):
            self._loading = self._load([0, *self._share])
            self._first = next(self._loading)
        fields = []
        with suppress(RuntimeError, TypeError):  # Sparse and nested tensors cannot be flattened.
            fields = [*sampled_fields(self._first, "batch", depth=4, most=4096)]
        if not self._exchange(_hash(fields) if fields else ""):
            self._loading = iter(())
            return False
        if not self._loader.persistent_workers:  # A pass over the loader draws a seed for its workers.
            torch.empty((), dtype=torch.int64).random_(generator=self._loader.generator)
        return True

    def batches(self) -> Generator[tuple[int, Any], None, None]:
        """Yield this rank's batches with their positions. The caller enters their results in `results`."""
        probe = [0] if self._workers[0] == self._worker else []
        is_pure = yield from self._evaluate(probe, iter([self._first]))
        size = sum(tensor.nbytes for tensor in tensors_within(self.results.get(0))) * len(self)
        if not (self._send(probe, is_pure and size <= MOST_BYTES) and 0 in self.results):
            self._loading = iter(())
            # If the batch runs a collective, either all replicas must take part in it, or none.
            yield from self._evaluate([] if probe else [0], iter([self._first]))
            return
        share, loading = self._share, self._loading
        while self._missing():
            is_pure = yield from self._evaluate(share, loading)
            share = self._deal(self._missing()) if self._send(share, is_pure) else self._alone()
            loading = self._load(share)

    def in_order(self) -> Iterator[tuple[Any, Any]]:
        """Yield `(result, None)` for each batch that has a result, and `(None, batch)` for any other."""
        loading = self._load([at for at in range(len(self)) if self.results.get(at) is None])
        for position in range(len(self)):
            result = self.results.pop(position, None)
            yield result, next(loading) if result is None else None

    def _missing(self) -> list[int]:
        return [position for position in range(len(self)) if position not in self.results]

    def _deal(self, positions: list[int]) -> list[int]:
        return positions[self._workers.index(self._worker) :: len(self._workers)]

    def _alone(self) -> list[int]:
        self._workers = []
        return self._missing()

    def _load(self, positions: list[int]) -> Iterator[Any]:
        if positions:
            options = {name: getattr(self._loader, name) for name in _OPTIONS.split()}
            batches = [self._indices[position] for position in positions]
            generator = torch.Generator().manual_seed(xxhash.xxh32_intdigest(self._worker.encode()))
            yield from DataLoader(self._loader.dataset, batch_sampler=batches, generator=generator, **options)

    def _evaluate(
        self, positions: list[int], loading: Iterator[Any]
    ) -> Generator[tuple[int, Any], None, bool]:
        """Yield some batches. Return whether evaluating them has had no other effect than their results."""
        if not positions:
            return True
        with self._runtime.channel() as channel, channel.withholding() as asked:
            before = self._describe()
            yield from zip(positions, loading, strict=False)
            return before == self._describe() and not asked

    def _describe(self) -> object:
        return self._effects(), [generator.hash(0) for generator in global_generators().values()]

    def _send(self, positions: list[int], is_pure: bool) -> bool:
        """Exchange the new results. Return False if the replicas cannot go on together."""
        results = b""
        if is_pure and self._workers:
            with suppress(UnsupportedState):
                results = serialize({position: self.results[position] for position in positions})
        return bool(self._workers) and self._exchange("results" if results else "", results)

    def _exchange(self, claim: str, results: bytes = b"") -> bool:
        """Return whether all ranks that answer make the same claim. If so, take their results."""
        if self._runtime.is_left_out(on_all_ranks=True):  # It rejoins at its next step, and not here.
            return False
        own = _Message(self._worker, self._plane, claim, results)
        with self._runtime.channel() as channel:
            answers = channel.all_gather(msgspec.msgpack.encode(own)) or []
        try:
            messages = [msgspec.msgpack.decode(answer, type=_Message) for answer in answers]
        except msgspec.DecodeError:  # A peer is in another collective.
            return False
        claims = {message.plane: message.claim for message in messages}
        if not messages or not all(one.claim and one.claim == claims[one.plane] for one in messages):
            return False
        self._workers = [message.worker for message in messages if message.plane == self._plane]
        for message in messages:
            if message.results and message.plane == self._plane and message.worker != self._worker:
                self.results |= deserialize(message.results)
        return True
