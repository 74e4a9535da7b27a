"""Stand in for the training DataLoader of a framework, and begin a step with each batch.

`DealtBatches` deals the samples out once over all replicas. What has no indices, or an order of its own, each
replica reads by itself: `OwnBatches` all of it, `SharedBatches` its share.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, TypeAlias, cast

from torch.utils import data as torch_data

from ftkit.config import lightning_seed
from ftkit.data.loader import DataLoader
from ftkit.manager import Manager, engine_of

logger = logging.getLogger(__name__)

Follow = Callable[[int | None], None]
"""Told with each batch how many are left in this pass over the data; None: nobody knows."""


class DealtBatches(DataLoader):
    """This replica's part of a dataset, one pass after the other."""

    def __init__(
        self,
        manager: Manager,
        loader: torch_data.DataLoader[Any],
        follow: Follow,
        *,
        epochs: int | None,
        name: str,
        seed: int | None = None,
        gives_up: bool = False,
    ) -> None:
        """`seed`: of the order, the same on all replicas; by default that of the loader's own generator.

        `gives_up`: the loop is the script's, which may leave batches out.

        A framework that owns the loop draws all batches of a step before it votes, and leaves none out.
        """
        batches = loader.batch_sampler
        assert isinstance(batches, torch_data.BatchSampler), "as `deal` has seen"
        self._gives_up, self._follow = gives_up, follow
        if seed is None:
            generator = loader.generator or getattr(batches.sampler, "generator", None)
            seed = lightning_seed() if generator is None else generator.initial_seed()
        self.dataset = cast(Any, loader.dataset)  # torch's type promises no length
        super().__init__(
            manager,
            self.dataset,
            batches.batch_size,
            shuffle=not isinstance(batches.sampler, torch_data.SequentialSampler),
            seed=seed,
            epochs=epochs,
            num_workers=loader.num_workers,
            prefetch_factor=loader.prefetch_factor or 2,
            collate_fn=loader.collate_fn,
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            group_rank=manager.settings.group_rank,  # the ranks of a group split its batch
            group_world_size=manager.settings.group_world_size,
            name=name,
        )
        self._stream.adopts_seed = True
        self.drawn = 0
        """In the running step."""
        self.pass_number = 0
        """In which pass over the data the last batch begins."""
        self._is_at_end = False
        """Whether the last batch of a pass was handed out."""
        manager.on_commit(self._forget)
        manager.on_abort(self._forget)

    def _forget(self) -> None:
        self.drawn = 0

    def __len__(self) -> int:
        """Return the batches of one pass."""
        return -(-self._stream.length // self._per_batch())

    def __iter__(self) -> Iterator[Any]:
        """Go on where the job is; a step that a framework has not ended with the pass goes on, too."""
        if self._is_at_end and self.drawn and not self._gives_up:
            return self
        self.drawn = 0
        return super().__iter__()

    def __next__(self) -> Any:
        """Begin the step unless it has begun, and return this replica's batch."""
        batch = super().__next__()
        each, length = self._per_batch(), self._stream.length
        begin = self.num_trained + self.num_skipped + self.drawn * each
        self.pass_number, place = divmod(begin, length)
        left = length - place
        self.drawn += 1
        remaining = max(0, -(-left // each) - 1)
        self._is_at_end = remaining == 0
        self._follow(remaining)
        return batch


_TRIES = 3
"""After so many failed steps in a row the loaders of the replicas are taken for different ones."""


class _ReadBatches:
    """What a replica reads by itself, since only its loader knows the order."""

    def __init__(
        self, manager: Manager, batches: Iterable[Any], follow: Follow, *, name: str, redraws: bool
    ) -> None:
        """`redraws`: who owns the loop draws anew after a failed step, whose batches then come again."""
        self._manager, self._batches, self._follow = manager, batches, follow
        self._engine = engine_of(manager)
        self.dataset = getattr(batches, "dataset", None)
        self._iterator: Iterator[Any] = iter(())
        self._num_read = 0
        """In this pass, by this replica."""
        self._place = 0
        """In this pass, by the job: more, right after this replica has joined or resumed."""
        self._of_step: list[Any] = []
        """What was read since the last vote."""
        manager.register_state_dict_fn(name, self.load_state_dict, self.state_dict)
        self._num_failed = 0
        """Steps in a row."""
        manager.on_commit(self._note_commit)
        if redraws:
            manager.on_vote(self._tell_place)
            manager.on_abort(self._put_back)

    def _begin_to_read(self) -> None:
        self._iterator, self._num_read, self._of_step = iter(self._batches), 0, []

    def _read(self, number: int) -> list[Any]:
        """Read the next batches, fewer at the end of the pass."""
        found = [*islice(self._iterator, number)]
        self._num_read += len(found)
        self._place += len(found)
        self._of_step += found
        return found

    def _note_commit(self) -> None:
        self._of_step = []
        self._num_failed = 0 if self._num_failed < _TRIES else _TRIES

    def _tell_place(self) -> None:
        """Let the vote compare the places: a script may have left out a batch."""
        if self._num_failed < _TRIES:
            self._engine.passes.add_position(self._place)

    def _put_back(self) -> None:
        """The step has failed: not all replicas may have begun it, and they must go on from one place."""
        self._num_failed += 1
        number = len(self._of_step)
        self._iterator = chain(self._of_step, self._iterator)
        self._num_read, self._place, self._of_step = self._num_read - number, self._place - number, []

    def state_dict(self) -> dict[str, Any]:
        """Return which batch the running step begins with."""
        return {"read": self._place}

    def load_state_dict(self, state: Any) -> None:
        """Go on there."""
        self._place = int(state.get("read", 0))


class OwnBatches(_ReadBatches):
    """All that a loader has, on each replica.

    All come to the end of a pass at the same step. Who joins has the place of the others in theirs, but reads
    from the top; so it ends its first pass early, if somebody knows how long one is.
    """

    def __init__(
        self,
        manager: Manager,
        batches: Iterable[Any],
        follow: Follow,
        *,
        name: str,
        redraws: bool,
        reads_ahead: bool,
    ) -> None:
        """`reads_ahead`: of a pass without a length, a framework draws each batch a step early."""
        super().__init__(manager, batches, follow, name=name, redraws=redraws)
        self._length = 0
        """Of a pass; 0 until one has ended."""
        self._has_trained = False
        """Whether a step was committed since this replica began to read."""
        self._reads_ahead = reads_ahead and not _has_length(batches)

    def _note_commit(self) -> None:
        super()._note_commit()
        self._has_trained = True

    def __len__(self) -> int:
        """Return the steps of a pass, if the loader can say that."""
        return len(self._batches)  # type: ignore[arg-type]

    def __iter__(self) -> OwnBatches:
        """Begin to read anew; a framework may do so twice before it trains."""
        left_in_middle = self._num_read > 0 and self._has_trained
        self._place = 0 if left_in_middle else self._place - self._num_read
        self._has_trained = False
        self._begin_to_read()
        return self

    def __next__(self) -> Any:
        """Begin the step, and return the next batch."""
        self._manager.start_step()
        self._follow(None)
        if self._place > self._num_read and self._place >= self._length > 0:  # others were there before
            self._num_read = self._place = 0
            raise StopIteration
        found = self._read(1)
        if not found:
            self._length = self._num_read
            # Of who has joined in the middle: the others have been in their next pass for a while.
            self._num_read, self._place = 0, max(0, self._place - self._length)
            raise StopIteration
        return found[0]

    def state_dict(self) -> dict[str, Any]:
        """Return which batch the running step begins with."""
        return {"read": max(0, self._place - self._reads_ahead), "length": self._length}

    def load_state_dict(self, state: Any) -> None:
        """Go on there."""
        super().load_state_dict(state)
        self._length = int(state["length"])


class SharedBatches(_ReadBatches):
    """What all replicas read alike, and each trains on others of them."""

    def __len__(self) -> int:
        """Return the steps of a pass with `min_replicas`, if the loader can say that."""
        num_batches: int = len(self._batches)  # type: ignore[arg-type]
        return -(-num_batches // self._manager.settings.min_replicas)

    def __iter__(self) -> SharedBatches:
        """Begin a pass anew, or go on in one that others have begun."""
        if self._num_read >= self._place:
            self._place = 0
        self._begin_to_read()
        return self

    def __next__(self) -> Any:
        """Begin the step, and return the next batch."""
        self._manager.start_step()
        self._follow(None)
        behind, replicas = self._place - self._num_read, self._manager.num_participants()
        if behind > 0:
            self._num_read += sum(1 for _ in islice(self._iterator, behind))
        found = self._read(replicas)
        if behind > 0 and not found:  # that was the end of a pass
            self._place = 0
            found = iter(self)._read(replicas)
        if not found:
            raise StopIteration
        return found[self._manager.participating_rank() % len(found)]


Batches: TypeAlias = DealtBatches | OwnBatches | SharedBatches


def _has_length(batches: Iterable[Any]) -> bool:
    try:
        len(batches)  # type: ignore[arg-type]
    except TypeError:
        return False
    return True


def _iterates_like(found: object, kind: type) -> bool:
    """Say whether this is of torch's kind, or accelerate's: a subclass may bring other samples."""
    return type(found).__iter__ is kind.__iter__ or type(found).__module__.startswith("accelerate.")  # type: ignore[attr-defined]


def deal(
    manager: Manager,
    loader: Any,
    follow: Follow,
    *,
    epochs: int | None,
    name: str,
    seed: int | None = None,
    gives_up: bool = False,
    splits: bool = False,
    reads_ahead: bool = False,
) -> Batches:
    """Deal the samples of a loader out over the replicas, if it leaves their order to us.

    `splits`: the framework splits other data over its processes, too; else that is the script's affair.
    `reads_ahead`: see `OwnBatches`.
    """
    if isinstance(loader, torch_data.DataLoader) and not isinstance(
        loader.dataset, torch_data.IterableDataset
    ):
        batches = loader.batch_sampler  # accelerate gives one, and torch then shows a sampler of its own
        sampler = getattr(batches, "sampler", None)
        simple = type(sampler) is torch_data.SequentialSampler or (
            isinstance(sampler, torch_data.RandomSampler)
            and not sampler.replacement
            and _iterates_like(sampler, torch_data.RandomSampler)
        )
        takes_all = simple and len(cast(Any, sampler)) == len(cast(Any, loader.dataset))
        if (
            takes_all
            and type(batches) is torch_data.BatchSampler
            and _iterates_like(loader, torch_data.DataLoader)
        ):
            return DealtBatches(
                manager, loader, follow, epochs=epochs, name=name, seed=seed, gives_up=gives_up
            )
    logger.warning(
        "%s has no indices, or its loader an order of its own: each replica reads all of it, and %s",
        type(getattr(loader, "dataset", loader)).__name__,
        "trains on its share of the batches; after a failure a few may be used twice, or left out"
        if splits
        else "all train on the same samples unless the script gives each of them others",
    )
    if splits:
        return SharedBatches(manager, loader, follow, name=name, redraws=True)
    return OwnBatches(manager, loader, follow, name=name, redraws=gives_up, reads_ahead=reads_ahead)
