"""Read batches from a loader that has no random access, such as a loader over an IterableDataset.

A batch stays in memory until its step is committed, so that a failed step can be repeated. One batch is read
ahead to find out whether the current batch is the last of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, nullcontext
from functools import cached_property
from itertools import chain, islice
from types import GeneratorType
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from ftkit.data.copying import copy_of, may_reuse_buffers
from ftkit.data.discovery.fingerprints import Fingerprint, record
from ftkit.data.positions import parts_of
from ftkit.data.proxy import inner_loader, iterate_within, patched
from ftkit.data.randomness import GLOBAL, Randomness, States, changed, decode, encode, fill_seeds
from ftkit.data.sources import sharding
from ftkit.data.sources.prefetch import WorkerInit
from ftkit.data.sources.replay import Replay
from ftkit.data.sources.streaming_libraries import library_of
from ftkit.data.torch_inside import KEPT_ITERATOR, own_iterators

Split = Callable[[int], Iterator[Any]]
"""A function that takes a world size and yields the batches of all ranks for one epoch.

It yields one batch per rank for the first step, then one batch per rank for the second step, and so on.
"""


def iterate(loader: Iterable[Any]) -> Iterator[Any]:
    """Return an iterator over a loader, and make its workers exit if this process is killed."""
    if not isinstance(loader, DataLoader):
        return iter(loader)
    with patched(loader, worker_init_fn=WorkerInit(loader.worker_init_fn)):
        batches: Iterator[Any] = iter(loader)
        # A subclass's generator starts the workers only with its first batch.
        return chain([*islice(batches, 1)], batches) if isinstance(batches, GeneratorType) else batches


def renew_iterators(loader: Any) -> None:
    """Make a loader that keeps one iterator for all epochs begin a new pass over its sampler."""
    for name in own_iterators(loader):
        init = WorkerInit(loader.worker_init_fn)
        with Randomness([loader]).using({}), patched(loader, worker_init_fn=init, persistent_workers=False):
            vars(loader)[name] = DataLoader.__iter__(loader)


def iterate_whole(loader: Any) -> Iterator[Any]:
    """Iterate over the batches of all ranks, as a single process would."""
    return iterate_within(lambda: sharding.unsharded(loader), lambda: iterate(loader))


class StreamedEpoch:
    """One epoch of a loader that can only be read in order.

    Batches stay in memory until `seek` drops them, so that a failed step can use the same batches again.
    """

    def __init__(
        self, begin: Callable[[], Iterator[Any]], states: States | None, replay: Replay, *, copies: bool
    ) -> None:
        """Prepare to read an epoch. `begin` is a function that creates the iterator.

        If `states` is given, those random states are in effect whenever a batch is read. This makes the
        loader shuffle in the same way on all replicas. With `copies`, each kept batch is a copy.
        """
        self._copies = copies
        self.fingerprint: Fingerprint = {}
        self._randomness = Randomness(())
        self._states = states
        self._initial = dict(states or {})
        self._replay = replay
        self._begin = begin
        self._iterator: Iterator[Any] | None = None
        self._kept: dict[int, Any] = {}
        self._first_kept = self._num_read = 0
        self.last: Any = None
        """The latest batch that was read."""
        self.total: int | None = None
        self.declared = None  # The length that a stream declares is often wrong.

    def length(self, needed: int) -> int | None:
        """Read ahead until `needed` batches of the epoch have been read, or the loader runs out.

        Returns the number of batches in the epoch. That number is known only once the loader has run out, so
        the result is None before then.
        """
        with nullcontext() if self._states is None else self._randomness.using(self._states):
            while self.total is None and self._num_read < needed:
                if self._iterator is None:
                    self._iterator = self._begin()
                try:
                    batch = next(self._iterator)
                except StopIteration:
                    self.total = self._num_read
                    self._iterator = None
                    break
                self.last = dict(batch) if type(batch) is dict else batch  # A script may pop its keys.
                if self._states is not None:
                    record(self.fingerprint, self._num_read, batch)
                if self._num_read >= self._first_kept:
                    self._kept[self._num_read] = copy_of(batch) if self._copies else batch
                else:
                    self._replay(self._num_read, self._first_kept)
                self._num_read += 1
        return self.total

    def get(self, position: int, stride: int) -> Any:
        """Return the batch at `position`. An earlier call of `length` must have read it into memory."""
        return self._kept[position]

    def used_generators(self) -> set[str]:
        """Return the names of the global generators from which the stream has drawn so far."""
        return changed(self._initial, self._states or {})

    def ahead(self) -> tuple[int, Any] | None:
        """Return the position and the content of the latest batch, unless the script may have changed it."""
        return max(self._kept.items(), default=None) if self.total is None else None

    def seek(self, position: int) -> bool:
        """Free the batches before `position`, which are no longer needed.

        Returns False if the batch at `position` was freed earlier. The epoch must then be read again from its
        start.
        """
        if position < self._first_kept:
            return False
        self._first_kept = position
        self._kept = {at: batch for at, batch in self._kept.items() if at >= position}
        return True

    def close(self) -> None:
        """Do nothing.

        A repeated step may still need the iterator. Its workers stop when the iterator is garbage collected.
        """


class StreamedSource:
    """Provides the batches of each epoch from a loader that can only be read in order.

    With `split`, all replicas read the same batches and divide the batches among themselves. The loader must
    then shuffle in the same way everywhere. It therefore draws its random numbers from a private copy of the
    global generators, which is equal on all replicas.

    Without `split`, each replica trains on all batches of its own loader.
    """

    def __init__(self, loader: Any, replay: Replay, split: Split | None, world_size: int) -> None:
        self._replay = replay
        self._loader = inner_loader(loader)
        self._split = split
        self.is_shared = self.follows_first = split is not None
        self.world_size = world_size
        self._now: States = {}
        """A separate copy of the global random states, which only the loader uses.

        The script's own random numbers then cannot change the order of the data. It is empty until first
        needed.
        """
        self._starts: dict[int, States] = {}
        self._library = library_of(getattr(self._loader, "dataset", None))
        self._next_epoch = 0
        self._is_seeded = False

    def keep_whole(self) -> None:
        """Let this rank use its own seeds, because the loader yields its own share."""
        self.follows_first = False

    def num_steps(self, world_size: int) -> int:
        """Return the number of batches of one rank, or raise TypeError if it is unknown."""
        with sharding.unsharded(self._loader) if self.is_shared else nullcontext():
            length = len(self._loader)
        if self._split is None or getattr(self._split, "splits_batches", False):
            return length
        return length // world_size if self._loader.drop_last else -(-length // world_size)

    def _owners(self) -> list[Any]:
        own = [self._loader, getattr(self._loader, "dataset", None), *sharding.samplers_of(self._loader)]
        return own + [
            sampler for inner in parts_of(self._loader)[1:] for sampler in sharding.samplers_of(inner)
        ]

    def _read_states(self) -> States:
        """Return the random states that determine the order of the samples.

        The result includes the private copy of the global generators. It also includes the generators and
        seeds of the dataset and the loader.
        """
        self._now = self._now or Randomness(()).get()
        return Randomness(self._owners()).get() | self._now

    def _restore(self, states: States) -> None:
        self._now = {name: state for name, state in states.items() if name in GLOBAL}
        Randomness(self._owners()).set({name: states[name] for name in states.keys() - set(GLOBAL)})

    @cached_property
    def has_persistent_readers(self) -> bool:
        """Whether persistent workers read an `IterableDataset`, which may count its passes in them."""
        kept = (part for part in parts_of(self._loader) if getattr(part, "persistent_workers", False))
        return any(isinstance(getattr(part, "dataset", None), IterableDataset) for part in kept)

    def start_afresh(self, epoch: int) -> None:
        """Make the next `open` give the stream a private copy of the global generators as they are now.

        The numbers of persistent workers would depend on the earlier epochs, so each epoch starts new ones.
        """
        for part in parts_of(self._loader):
            if getattr(part, "persistent_workers", False):
                setattr(part, KEPT_ITERATOR, None)
        self._is_seeded = True
        if epoch not in self._starts:
            self._now = {}

    def open(self, epoch: int, world_size: int) -> StreamedEpoch:
        """Begin reading an epoch. If peers have already begun the epoch, reproduce their order."""
        split = self._split
        copies = may_reuse_buffers(self._loader)
        if self._library == "litdata" and epoch != self._next_epoch:
            setattr(self._loader, KEPT_ITERATOR, None)  # Persistent workers count the epochs themselves.
        if epoch != self._next_epoch and sharding.has_indices(self._loader) and own_iterators(self._loader):
            # Its workers ask for an epoch's first indices before the script has called `set_epoch`.
            with sharding.lagging(self._loader, min(self._loader.num_workers, 1), epoch):
                renew_iterators(self._loader)
        self._next_epoch = epoch + 1
        if split is None:
            states = Randomness(()).get() if self._is_seeded else None
            return StreamedEpoch(lambda: iterate(self._loader), states, self._replay, copies=copies)
        if epoch not in self._starts:
            self._starts[epoch] = self._read_states()
            torch.empty((), dtype=torch.int64).random_()  # as torch does under DDP for each new iterator
        fill_seeds(self._starts[epoch], self._read_states())
        self._restore(self._starts[epoch])
        return StreamedEpoch(lambda: split(world_size), self._now, self._replay, copies=copies)

    def order_of(self, epoch: int) -> str:
        """Return the random states with which an epoch has begun, or would begin now."""
        return encode(self._starts.get(epoch) or self._read_states())

    def adopt_order(self, epoch: int, order: str) -> None:
        """Use another rank's result of `order_of` in the next `open`."""
        self._starts.pop(epoch, None)
        self._restore(decode(order))

    def reseed(self, first: int) -> None:
        """Make the epochs from `first` on use the seeds of the next `set_epoch`, although they were open."""
        for number, start in self._starts.items():
            if number >= first:
                self._starts[number] = {name: start[name] for name in start if type(start[name]) is not int}

    def skip_epoch(self, *, has_state: bool) -> None:
        """Make up for an epoch that this replica has missed, by starting an iteration and dropping it.

        Some datasets count the calls of `__iter__` to shuffle each epoch differently. This keeps their count
        equal on all replicas.
        """
        owners = self._owners()
        if library_of(self._loader) == "litdata":  # The states of older releases lack its counter.
            self._loader.current_epoch += 1
        if any(hasattr(owner, "set_epoch") for owner in owners):
            return
        randomness = Randomness(owners)
        with randomness.using(randomness.get()) if self.is_shared else nullcontext(), ExitStack() as stack:
            # A wrapper's thread may keep drawing numbers after its iteration is dropped.
            if self.is_shared:
                for owner in owners:
                    if isinstance(owner, RandomSampler) and owner.generator is not None:
                        stack.enter_context(patched(owner, generator=owner.generator.clone_state()))
            if not isinstance(self._loader, Iterator):
                next(iterate(self._loader), None)

    def close(self) -> None:
        """Do nothing. Each `StreamedEpoch` holds its own iterator, so this object has none to close."""

    def state_dict(self) -> dict[str, Any]:
        """Return the random states that a peer needs to reproduce the order of current and later epochs."""
        if not self.is_shared:
            return {}
        starts = {str(number): encode(start) for number, start in self._starts.items()}
        return {"starts": starts, "now": encode(self._read_states())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the RNG states used for shuffling, from a peer's state or from a checkpoint."""
        if self.is_shared and "starts" in state:
            starts = {int(number): decode(start) for number, start in state["starts"].items()}
            # If the starts are equal, an epoch that is still being read advances the random state itself.
            if self.state_dict()["starts"] != state["starts"] or not starts:
                self._restore(decode(state["now"]))
            self._starts = starts

    def forget(self, before: int) -> None:
        """Drop the saved random states of all epochs whose number is less than `before`."""
        self._starts = {number: start for number, start in self._starts.items() if number >= before}
