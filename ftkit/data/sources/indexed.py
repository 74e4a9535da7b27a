"""Give random access to the batches of the user's DataLoader over a map-style dataset.

The loader's samplers determine the `BatchOrder` of each epoch, and the `Prefetcher` loads its batches.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import count, islice
from typing import Any

import torch

from ftkit.core.place import StreamPosition
from ftkit.data.discovery.columns import samples_at
from ftkit.data.discovery.fingerprints import BATCHES, Fingerprint, record
from ftkit.data.proxy import inner_loader, length_of
from ftkit.data.randomness import (
    GLOBAL,
    Randomness,
    States,
    changed,
    decode,
    default_generator,
    encode,
    fill_seeds,
)
from ftkit.data.samples.stream import Stream
from ftkit.data.sources import ranks, resizing, sharding
from ftkit.data.sources.order import CHUNK, BatchOrder, LazyOrder, limit_of
from ftkit.data.sources.prefetch import Plan, Prefetcher
from ftkit.data.sources.replay import Replay
from ftkit.data.sources.wrapped import WrappedLoader
from ftkit.runtime.state.seeds import SeedingIndices

_USUAL_BATCH_SIZE = 32
"""The estimate for a sampler that declares no batch size. It only sets how far the sampler is read ahead."""


class IndexedEpoch:
    """The batches of one epoch, which are loaded by their position."""

    def __init__(self, source: IndexedSource, order: BatchOrder, declared: int | None) -> None:
        self._source = source
        self.has_workers = source.has_workers
        self.order = order
        self.total = order.total
        self.declared = declared
        """The number of batches according to the loader's `len()`."""
        self.length = order.length
        self.seek = order.seek
        self.fingerprint: Fingerprint = {}
        for position in range(BATCHES)[: order.length(BATCHES)]:
            indices = order.indices(position)
            record(self.fingerprint, position, indices, samples_at(source.dataset, indices))

    def plan(self, position: int, stride: int) -> Plan:
        """Yield the batches that a rank needs from `position` on, if no replica joins or fails."""
        for at in count(position, stride):
            total = self.length(at + 1)
            if total is not None and at >= total:
                return
            yield at, self.order.indices(at)

    def get(self, position: int, stride: int) -> Any:
        """Load the batch at `position`. The workers prefetch every `stride`-th batch from there on."""
        return self._source.load(self, position, lambda: self.plan(position, stride))

    def get_seeded(
        self,
        position: int,
        drawn: Mapping[int, Any],
        following: Callable[[], Iterator[int]],
        key_of: Callable[[int], str],
    ) -> Any:
        """Load a batch. Workers use the random numbers of its key, and prefetch the `following` positions.

        `drawn` has the indices of this rank's batches of the draw, which the order may have freed since.
        """

        def batches() -> Iterator[tuple[Any, Any]]:
            yield from ((at, drawn[at]) for at in sorted(drawn) if at >= position)
            for at in filter(max(drawn).__lt__, following()):
                if (found := next(self.plan(at, 1), None)) is None:
                    return
                yield found

        def plan() -> Plan:
            for at, indices in batches():
                self._source.expect(key_of(at))
                yield at, SeedingIndices(key_of(at), indices) if self.has_workers else indices

        return self._source.load(self, position, plan)

    def close(self) -> None:
        """Stop the DataLoader workers that load this epoch. Persistent workers keep running."""
        self._source.finish(self)


def has_order(loader: Any) -> bool:
    """Return whether a loader yields one batch for each batch of a sampler that ftkit can run itself.

    A sampler without a length is read as a stream. Its released order depends on how far it has been read,
    and on the random numbers that the dataset draws, so it cannot be computed without loading the samples.
    """
    if not sharding.has_indices(loader):
        return False
    length = length_of(sharding.samplers_of(loader)[0])
    return length is not None and length == length_of(loader)


class IndexedSource:
    """Provides the batches of each epoch, in any order, from a DataLoader over a map-style dataset."""

    def __init__(self, loader: Any, replay: Replay, *, is_plain: bool = False) -> None:
        """`is_plain` has the same meaning as in `Batches`."""
        self._loader = inner_loader(loader)
        self._is_plain = is_plain
        self._sharder = sharding.sharder_of(self._loader)
        self.is_shared = is_plain or self._sharder is not None
        """Whether all replicas take their batches from one common sequence.

        This is the case if the loader has a distributed sampler or belongs to a plain script. If False, each
        replica trains on all batches of its own loader.
        """
        self.world_size = sharding.world_size_of(self._sharder) if self._sharder is not None else 1
        self._world_sizes: dict[int, int] = {}
        """The results of `world_size_for`, which may have to run the sampler."""
        is_accelerated = sharding.is_batch_shard(self._sharder)
        self.follows_first = is_accelerated or (is_plain and self._sharder is None)
        """Whether each epoch has the first rank's order. A `DistributedSampler` has its own seed for that."""
        generators = [getattr(sampler, "generator", None) for sampler in sharding.samplers_of(self._loader)]
        self.copies_generators = is_accelerated and any(one is not None for one in generators)
        """Whether the samplers' generators get the first rank's states before an epoch, as in Accelerate."""
        self._replay = replay
        self._prefetcher = Prefetcher(self._loader)
        self._loading: IndexedEpoch | None = None
        self._seed_state = torch.Generator().get_state()
        self._starts: dict[int, States] = {}
        """For each epoch in progress, the random states from just before its samples were shuffled.

        A replica that joins mid-epoch uses these states to get the same order.
        """
        self._used: set[str] = set()
        """Which global random generators the samplers use, by their names in `GLOBAL`.

        A generator counts as used if its state changes during shuffling. A joining replica does not receive
        the states of the unused global generators.
        """
        self._is_first = True
        self._has_begun = False
        """Whether any replica has generated the sample order of an epoch yet."""
        self._released: dict[str, Any] | None = None
        """The sample order from a checkpoint written by an older ftkit release, or None."""

    @property
    def dataset(self) -> Any:
        """The loader's dataset."""
        return self._loader.dataset

    def keep_whole(self) -> None:
        """Run the samplers as they are, because they yield this rank's own share."""
        self._sharder = None
        self.follows_first = False

    def world_size_for(self, planned: int) -> int:
        """Return the number of ranks for which the samplers run in a job with `planned` ranks."""
        if self._sharder is not None and planned not in self._world_sizes:
            self._world_sizes[planned] = resizing.world_size_for(self._sharder, planned)
        return self._world_sizes.get(planned, planned)

    def check_size(self, planned: int) -> None:
        """Raise `ConfigError` unless the samplers give the batches of `planned` ranks."""
        if self.world_size_for(planned) != planned:
            raise resizing.refusal(self._sharder, planned)

    def num_steps(self, world_size: int) -> int:
        """Return the number of batches of one rank."""
        if self._sharder is None:
            return len(self._loader)
        with sharding.as_rank(self._sharder, 0, world_size):
            return len(self._loader)

    # -- the order of an epoch -------------------------------------------------------------------------

    def _randomness(self) -> Randomness:
        return Randomness(sharding.samplers_of(self._loader), with_epoch=self._is_plain)

    def _generator(self) -> torch.Generator:
        """Return the generator from which torch draws the seed of the loader's workers."""
        return self._loader.generator or default_generator()

    def _shared_part(self, states: States) -> States:
        return {name: state for name, state in states.items() if name not in GLOBAL or name in self._used}

    def open(self, epoch: int, world_size: int) -> IndexedEpoch:
        """Generate the sample order of an epoch. If peers have begun the epoch, reproduce their order."""
        randomness = self._randomness()
        if epoch in self._starts:
            if self._is_first:  # The workers need this rank's own seed, but the job has made that draw.
                self._seed_state = self._generator().get_state()
            fill_seeds(self._starts[epoch], randomness.get())
            with randomness.using(dict(self._starts[epoch])):
                return self._list_batches(epoch, world_size)
        self.draw_worker_seed()
        self._has_begun = True
        before = randomness.get()
        found = self._list_batches(epoch, world_size)
        if self.is_shared:
            self._used |= changed(before, randomness.get()) & set(GLOBAL)
            self._starts[epoch] = self._shared_part(before)
        return found

    def start_afresh(self, _epoch: int) -> None:
        """Make the next `open` draw the same numbers as in a process that has opened all earlier epochs."""
        self._is_first &= not self._has_begun

    def settle(self, number: int, epoch: IndexedEpoch, position: int) -> None:
        """Prepare the generators for the epoch after `number`, unless that one is shuffled already."""
        if number + 1 not in self._starts:
            epoch.order.settle(position)

    def reseed(self, first: int) -> None:
        """Make the epochs from `first` on follow the next call of `set_epoch`, although they were open."""
        for number, start in self._starts.items():
            if number >= first:
                self._starts[number] = {name: start[name] for name in start if not name.endswith(".epoch")}

    def order_of(self, epoch: int) -> str:
        """Return the random states that an open epoch began with, and those for `copies_generators`."""
        now = self._randomness().get() if self.copies_generators else {}
        own = {name: state for name, state in now.items() if name not in GLOBAL}
        return json.dumps([encode(self._starts.get(epoch, {})), encode(own)])

    def adopt_order(self, epoch: int, order: str) -> None:
        """Use another rank's result of `order_of` in the next `open`."""
        start, now = map(decode, json.loads(order))
        self._starts.pop(epoch, None)
        self._starts |= {epoch: start} if start else {}
        self._randomness().set(now)

    def draw_worker_seed(self) -> None:
        """Draw one random number, as torch's DataLoader does whenever it creates an iterator.

        This keeps the script's random numbers the same as under DDP. The DataLoader's iterator then takes its
        seed from a copy of the generator. Recreating the iterator after a fault therefore does not change the
        script's random numbers.
        """
        if self._is_first or not self._loader.persistent_workers:
            generator = self._generator()
            self._seed_state = generator.get_state()
            torch.empty((), dtype=torch.int64).random_(generator=generator)
        self._is_first = False

    def _list_batches(self, epoch: int, world_size: int) -> IndexedEpoch:
        loader = self._loader
        sharder = self._sharder
        outer = getattr(loader, sharding.index_attribute(loader))
        if self._released is not None:
            listed = self._released_batches(epoch, self._released)
            return IndexedEpoch(self, BatchOrder(len(listed), listed.__getitem__), None)
        if ranks.is_strided(outer, sharder):
            return IndexedEpoch(self, BatchOrder(*ranks.strided(outer, sharder, world_size)), None)
        randomness = self._randomness()
        size = batch_size_of(loader) or _USUAL_BATCH_SIZE
        declared = length_of(loader) if sharder is None else self.num_steps(world_size) * world_size
        if sharder is None:
            batches = iter(outer)
        elif sharding.is_batch_shard(outer) and _is_from_library(outer):
            batches = ranks.of_batch_shard(outer, world_size)
        else:
            limit = limit_of(declared, size) // world_size + CHUNK
            batches = ranks.of_each_rank(outer, sharder, world_size, randomness, limit)
        order = LazyOrder(batches, randomness, self._replay, declared=declared, batch_size=size)
        return IndexedEpoch(self, order, declared)

    def skip_epoch(self, *, has_state: bool) -> None:
        """Iterate over a custom sampler once, to make up for an epoch that this replica missed.

        The internal state of a custom sampler cannot be copied from a peer. A sampler with `set_epoch` is
        taken to have none, unless `has_state` says so.
        """
        samplers = sharding.samplers_of(self._loader)
        custom = next(
            (s for s in samplers if not _is_from_library(s)), None if self.is_shared else samplers[0]
        )
        if custom is None or (hasattr(custom, "set_epoch") and not has_state):
            return
        randomness = self._randomness()
        healed = randomness.get() if self.is_shared else {}
        self.draw_worker_seed()
        deque(islice(custom, limit_of(length_of(custom), 1) or CHUNK), maxlen=0)
        randomness.set(healed)

    # -- loading ---------------------------------------------------------------------------------------

    @property
    def has_workers(self) -> bool:
        """Whether other processes load the batches."""
        return bool(self._loader.num_workers)

    def expect(self, key: str) -> None:
        """Record the seed of the batch that the loader requests next."""
        if isinstance(self._loader, WrappedLoader):
            self._loader.expect(key)

    def load(self, epoch: IndexedEpoch, position: int, plan: Callable[[], Plan]) -> Any:
        """Load the batch at `position` through the user's DataLoader. `plan` begins with that batch."""
        if self._loading is not epoch:
            self._prefetcher.finish()
            self._loading = epoch
        return self._prefetcher.get(position, plan, lambda: self._seed_state)

    def finish(self, epoch: IndexedEpoch) -> None:
        """End the loader's iteration over an epoch."""
        if self._loading is epoch:
            self._prefetcher.finish()
            self._loading = None

    def close(self) -> None:
        """Stop all workers, including persistent ones."""
        self._prefetcher.close()

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the random states that determine how the samples are shuffled.

        A replica that loads them gets the same order as this one, in the current epoch and in later epochs.
        """
        if not self.is_shared:
            return {"released": self._released}
        now = self._shared_part(self._randomness().get())
        if not (self._has_begun or sharding.is_batch_shard(self._sharder)):
            # Under DDP only Accelerate copies the generators of the first rank to the others.
            now = {name: state for name, state in now.items() if isinstance(state, int)}
        return {
            "starts": {str(number): encode(start) for number, start in self._starts.items()},
            "now": encode(now),
            "has_begun": self._has_begun,
            "released": self._released,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the RNG states used for shuffling, from a peer's state or from a checkpoint."""
        self._released = state.get("released")
        self.is_shared = self._is_plain or self._sharder is not None or self._released is not None
        if self.is_shared and "now" in state:
            now = decode(state["now"])
            self._starts = {int(number): decode(start) for number, start in state["starts"].items()}
            self._used, self._has_begun = now.keys() & set(GLOBAL), state["has_begun"]
            self._randomness().set(now)

    def forget(self, before: int) -> None:
        """Drop the saved random states of all epochs whose number is less than `before`."""
        self._starts = {number: start for number, start in self._starts.items() if number >= before}

    # -- checkpoints of releases that counted samples instead of batches ---------------------------------

    def resume_released(self, state: dict[str, Any], name: str) -> int:
        """Adopt the sample order of a checkpoint from an older ftkit release, and return its epoch."""
        stream = Stream(len(self._loader.dataset), shuffle=state["shuffle"], seed=state["seed"])
        place = stream.place_of(state, name)
        epoch, offset = divmod(place.position, stream.length)
        if place.holes and not offset:
            epoch -= 1
        self._released = {**state, "epoch": epoch}
        self.is_shared = True
        return epoch

    def _released_batches(self, epoch: int, state: dict[str, Any]) -> list[list[int]]:
        stream = Stream(state["length"], shuffle=state["shuffle"], seed=state["seed"])
        start, stop = epoch * stream.length, (epoch + 1) * stream.length
        place = stream.place_of(state, "data") if epoch == state["epoch"] else StreamPosition(start)
        indices = stream.indices([*place.holes, (place.position, stop)])
        size = batch_size_of(self._loader) or state["batch_size"]
        if self._loader.batch_sampler.drop_last:
            del indices[len(indices) - len(indices) % size :]
        return [indices[at : at + size] for at in range(0, len(indices), size)]


def batch_size_of(loader: Any) -> int | None:
    """Return the batch size that a loader or one of its samplers declares."""
    sizes = (getattr(owner, "batch_size", None) for owner in (loader, *sharding.samplers_of(loader)))
    return next((size for size in sizes if isinstance(size, int)), None)


def _is_from_library(sampler: object) -> bool:
    """Return True if the sampler's class comes from torch, Accelerate, Lightning or Python itself.

    The state of such a sampler is just a generator, a seed and an epoch. A custom sampler may have other
    state.
    """
    package = type(sampler).__module__.partition(".")[0]
    return package in ("torch", "torchdata", "accelerate", "lightning", "lightning_fabric", "builtins")
