"""Give random access to the batches of the user's DataLoader over a map-style dataset.

The batches of all planned ranks form one sequence: batch `i` of rank `r` is at position `i * world_size + r`.
The user's DataLoader still loads the samples. ftkit replaces its sampler with one that yields the batches
that this rank expects to need. The loader's workers, `collate_fn` and an overridden `__iter__` therefore
behave as under DDP.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import cache
from itertools import chain, zip_longest
from typing import Any

import torch

from ftkit.algorithms.torch_inside import stop_workers
from ftkit.data import sharding
from ftkit.data.prefetch import WorkerInit
from ftkit.data.proxy import inner_loader, patched
from ftkit.data.randomness import GLOBAL, Randomness, States, changed, decode, encode
from ftkit.data.stream import Stream, StreamPosition
from ftkit.data.torch_inside import KEPT_ITERATOR
from ftkit.errors import ConfigError

_MISSING = object()


class _Requests:
    """A sampler that replaces the user's sampler, so that ftkit can choose which batch is loaded next.

    It yields the batch at `position`, and then every `stride`-th batch. These are the batches that this rank
    will need if no replica joins or fails.
    """

    def __init__(self) -> None:
        self.sampler_of_user: Any = None
        self.epoch: IndexedEpoch | None = None
        self.position, self.stride = 0, 1
        self.in_flight: deque[int] = deque()
        self.is_exhausted = False

    def __getattr__(self, name: str) -> Any:
        if name == "sampler_of_user":
            raise AttributeError(name)
        return getattr(self.sampler_of_user, name)

    def __len__(self) -> int:
        return len(self.sampler_of_user)

    def __iter__(self) -> Iterator[Any]:
        while self.epoch is not None and self.position < self.epoch.total:
            position = self.position
            self.position += self.stride
            self.in_flight.append(position)
            yield self.epoch.indices(position)
        self.is_exhausted = True


class IndexedEpoch:
    """The sample indices of every batch in one epoch, with methods to load a batch by its position."""

    def __init__(self, source: IndexedSource, total: int, indices: Callable[[int], Any]) -> None:
        self._source, self.total, self.indices = source, total, indices

    def length(self, needed: int) -> int:
        """Return the number of batches."""
        return self.total

    def get(self, position: int, stride: int) -> Any:
        """Load the batch at `position`.

        This rank is expected to need every `stride`-th batch from there on, so the workers prefetch those.
        """
        return self._source.load(self, position, stride)

    def seek(self, position: int) -> bool:
        """Do nothing and return True. A map-style dataset can load any batch without seeking."""
        return True

    def close(self) -> None:
        """Stop the DataLoader workers that load this epoch. Persistent workers keep running."""
        self._source.finish(self)


class IndexedSource:
    """Provides the batches of each epoch, in any order, from a DataLoader over a map-style dataset."""

    def __init__(self, loader: Any, *, is_plain: bool = False) -> None:
        """`is_plain` has the same meaning as in `Batches`."""
        self._loader, self._is_plain = inner_loader(loader), is_plain
        self._sharder = sharding.sharder_of(self._loader)
        self.is_shared = is_plain or self._sharder is not None
        """Whether all replicas take their batches from one common sequence.

        This is the case if the loader has a distributed sampler or belongs to a plain script. If False, each
        replica trains on all batches of its own loader.
        """
        self.world_size = sharding.world_size_of(self._sharder) if self._sharder is not None else 1
        self._requests = _Requests()
        self._running: Iterator[Any] | None = None
        self._persistent: Any = None
        """The iterator that torch keeps for persistent workers."""
        self._worker_seeds = torch.Generator()
        self._seed_state = self._worker_seeds.get_state()
        self._starts: dict[int, States] = {}
        """For each epoch in progress, the random states from just before its samples were shuffled.

        A replica that joins mid-epoch uses these states to get the same order.
        """
        self._used: set[str] = set()
        """Which global random generators the samplers use: any of "torch", "python" and "numpy".

        A generator counts as used if its state changes during shuffling. A joining replica does not receive
        the states of the unused global generators.
        """
        self._is_first = True
        self._has_begun = False
        """Whether any replica has generated the sample order of an epoch yet."""
        self._released: dict[str, Any] | None = None
        """The sample order from a checkpoint written by an older ftkit release, or None."""

    def num_steps(self, world_size: int) -> int:
        """Return the number of batches of one rank."""
        if self._sharder is None:
            return len(self._loader)
        with sharding.as_rank(self._sharder, 0, world_size):
            return len(self._loader)

    # -- the order of an epoch -------------------------------------------------------------------------

    def _randomness(self) -> Randomness:
        return Randomness(sharding.samplers_of(self._loader), with_epoch=self._is_plain)

    def _shared_part(self, states: States) -> States:
        return {name: state for name, state in states.items() if name not in GLOBAL or name in self._used}

    def open(self, epoch: int, world_size: int) -> IndexedEpoch:
        """Generate the sample order of an epoch. If peers have begun the epoch, reproduce their order."""
        randomness = self._randomness()
        if epoch in self._starts:
            with randomness.using(dict(self._starts[epoch])):
                return self._list_batches(epoch, world_size)
        self._draw_worker_seed()
        self._has_begun = True
        before = randomness.get()
        found = self._list_batches(epoch, world_size)
        if self.is_shared:
            self._used |= changed(before, randomness.get())
            self._starts[epoch] = self._shared_part(before)
        return found

    def order_of(self, epoch: int) -> str:
        """Return the random states from which the order of an open epoch was generated."""
        return encode(self._starts[epoch])

    def adopt_order(self, epoch: int, order: str) -> bool:
        """Use another rank's result of `order_of` in the next `open`, and return whether it differs."""
        differs, self._starts[epoch] = order != self.order_of(epoch), decode(order)
        return differs

    def _draw_worker_seed(self) -> None:
        """Draw one random number, as torch's DataLoader does whenever it creates an iterator.

        This keeps the script's random numbers the same as under DDP. The DataLoader's iterator then takes its
        seed from a copy of the generator. Recreating the iterator after a fault therefore does not change the
        script's random numbers.
        """
        if self._is_first or not self._loader.persistent_workers:
            generator = self._loader.generator or torch.default_generator
            self._seed_state = generator.get_state()
            torch.empty((), dtype=torch.int64).random_(generator=generator)
        self._is_first = False

    def _list_batches(self, epoch: int, world_size: int) -> IndexedEpoch:
        loader, sharder = self._loader, self._sharder
        if self._released is not None:
            batches = self._released_batches(epoch, self._released)
        elif sharder is None:
            batches = [*getattr(loader, sharding.index_attribute(loader))]
        else:
            of_rank = cache(sharding.record_epoch(loader, sharder, world_size))
            if sharding.is_regular(loader, sharder):  # other ranks are listed only when they are needed
                own = getattr(sharder, "rank", 0) % world_size
                total = len(of_rank(own)) * world_size
                return IndexedEpoch(self, total, lambda at: of_rank(at % world_size)[at // world_size])
            randomness, ranks = self._randomness(), []
            start = randomness.get()
            for rank in range(world_size):
                randomness.set(start)
                ranks.append(of_rank(rank))
            rows = zip_longest(*ranks, fillvalue=_MISSING)
            batches = [batch for batch in chain.from_iterable(rows) if batch is not _MISSING]
        return IndexedEpoch(self, len(batches), batches.__getitem__)

    def skip_epoch(self) -> None:
        """Iterate over a custom sampler once, to make up for an epoch that this replica missed.

        The internal state of a custom sampler cannot be copied from a peer.
        """
        samplers = sharding.samplers_of(self._loader)
        custom = next(
            (s for s in samplers if not _is_from_library(s)), None if self.is_shared else samplers[0]
        )
        if custom is None or hasattr(custom, "set_epoch"):
            return
        randomness = self._randomness()
        healed = randomness.get() if self.is_shared else {}
        self._draw_worker_seed()
        deque(custom, maxlen=0)
        randomness.set(healed)

    # -- loading ---------------------------------------------------------------------------------------

    def _replaced(self) -> AbstractContextManager[None]:
        loader, name = self._loader, sharding.index_attribute(self._loader)
        self._requests.sampler_of_user = getattr(loader, name)
        return patched(
            loader,
            **{name: self._requests, KEPT_ITERATOR: self._persistent},
            generator=self._worker_seeds,
            worker_init_fn=WorkerInit(loader.worker_init_fn),
            in_order=True,  # otherwise it would be unknown which samples a batch holds
        )

    def load(self, epoch: IndexedEpoch, position: int, stride: int) -> Any:
        """Load the batch at `position` through the user's DataLoader.

        The workers may have prefetched other batches, for example because a replica has joined since. Those
        batches are thrown away.
        """
        requests, num_stale = self._requests, 0
        expected = requests.in_flight[0] if requests.in_flight else requests.position
        if requests.epoch is not epoch or (expected != position and requests.is_exhausted):
            self._stop()
        if self._running is None or expected != position:
            num_stale = len(requests.in_flight)
            requests.epoch, requests.position, requests.stride = epoch, position, stride
        try:
            with self._replaced():
                if self._running is None:
                    self._worker_seeds.set_state(self._seed_state)
                    self._running = iter(self._loader)
                for _ in range(num_stale + 1):
                    batch = next(self._running, _MISSING)
                    self._persistent = getattr(self._loader, KEPT_ITERATOR)
                    if batch is _MISSING or not requests.in_flight:
                        raise ConfigError(
                            f"{type(self._loader).__name__}.__iter__ does not yield one batch for each batch "
                            "of its sampler, so its batches cannot be assigned to replicas; filter or repeat "
                            "batches in the sampler instead"
                        )
                    requests.in_flight.popleft()
        except BaseException:
            self.close()  # a worker may have died
            raise
        return batch

    def finish(self, epoch: IndexedEpoch) -> None:
        """End the loader's iteration over an epoch."""
        requests = self._requests
        if requests.epoch is epoch and self._running is not None:
            if not requests.in_flight:  # run what an overridden `__iter__` does after its last batch
                requests.epoch = None
                with self._replaced():
                    next(self._running, None)
            self._stop()

    def _stop(self) -> None:
        if self._running is not self._persistent:
            stop_workers(self._running)
        self._running = self._requests.epoch = None
        self._requests.in_flight.clear()
        self._requests.is_exhausted = False

    def close(self) -> None:
        """Stop all workers, including persistent ones."""
        self._stop()
        stop_workers(self._persistent)
        self._persistent = None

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
        self._released, self.is_shared = {**state, "epoch": epoch}, True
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
    return package in ("torch", "accelerate", "lightning", "lightning_fabric", "builtins")
