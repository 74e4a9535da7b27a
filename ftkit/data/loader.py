"""Give each replica its part of an endless stream of samples, each sample once whatever happens.

The place in the stream is replicated state and moves on commit only (`cursor`); a step that was not
committed is given the same samples again, split among those who are members then. The split itself is
pure arithmetic (`stream`), loading ahead is `prefetch`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from torch.distributed.device_mesh import DeviceMesh
from torch.utils.data import IterableDataset, default_collate

from ftkit.data.cursor import Cursor
from ftkit.data.dealer import Dealer
from ftkit.data.prefetch import MapDataset, Prefetcher
from ftkit.data.stream import Draw, Part, Stream
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, engine_of

logger = logging.getLogger(__name__)

_ORDER = (
    "this loader chooses the samples itself; use `shuffle` and `seed`, or index the dataset through a Subset"
)
_PLACE = "the samples are assigned to the replicas that are alive in each step; leave it out"

_TORCH_OPTIONS: dict[str, tuple[object, str]] = {
    "drop_last": (
        False,
        "batches continue across epochs, so only the last batch of the whole run can be short; leave it out",
    ),
    "sampler": (None, _ORDER),
    "batch_sampler": (None, _ORDER),
    "generator": (None, "all replicas must shuffle alike; pass `seed`"),
    "persistent_workers": (True, "the workers serve all epochs; call `close()` to restart them"),
    "in_order": (True, "each step needs the samples that were assigned to it; leave it out"),
    "pin_memory_device": ("", "memory is pinned for the current accelerator; leave it out"),
    "num_replicas": (None, _PLACE),
    "rank": (None, _PLACE),
}
"""For each option of torch that cannot be chosen here: its only accepted value, and the reason."""


def _check_torch_options(owner: str, options: dict[str, object]) -> None:
    for name, value in options.items():
        if name not in _TORCH_OPTIONS:
            raise TypeError(f"{owner}() got an unexpected keyword argument {name!r}")
        accepted, reason = _TORCH_OPTIONS[name]
        if value != accepted:
            raise ConfigError(f"ftkit.{owner} does not support {name}={value!r:.60}: {reason}")


class MicroBatches:
    """The batches of one step, each loaded when its turn comes; `len()` says how many they are.

    The wrapped model keeps the gradients of all but the last to this replica, and averages their sum in the
    backward pass of the last one, so that `no_sync()` is not needed.
    """

    def __init__(self, draw: Draw, load: Callable[[Part], Any], is_lost: Callable[[], bool]) -> None:
        """`is_lost` says whether the step will be repeated, so that there is no use in going on."""
        self._parts = draw.parts()
        self._load = load
        self._is_lost = is_lost

    def __len__(self) -> int:
        """Return their number: the same on all replicas."""
        return len(self._parts)

    def __iter__(self) -> Iterator[Any]:
        """Load one after the other."""
        for part in self._parts:
            if self._is_lost():
                return
            yield self._load(part)


class _Iteration(Iterator[Any]):
    """What `iter(loader)` returns: `itertools.islice` and a second `for` loop go on in it."""

    def __init__(self, draw: Callable[[], Any]) -> None:
        self._draw = draw

    def __next__(self) -> Any:
        """Return the next batch."""
        return self._draw()


class DataLoader:
    """Iterate over this replica's batches, loaded ahead by worker processes.

    Each iteration starts the step and yields the batch for it. As long as the step is not committed, the
    same samples are yielded again, split anew if membership has changed. The iteration ends when the epochs
    are committed. A new `iter()` draws again what was drawn and not voted on.

    **Several batches in a step.** With `accumulate` or `global_batch_size` each iteration yields the
    `MicroBatches` of a whole step, fewer at the end of the data::

        loader = DataLoader(manager, dataset, 16, accumulate=4)
        for batches in loader:
            optimizer.zero_grad()
            for batch in batches:
                (model(batch).mean() * loader.loss_scale).backward()
            optimizer.step()

    A batch that no backward pass has followed counts as left out, but for what the script gives its model
    together with the next one in each step.

    With `global_batch_size` each committed step has exactly that many samples, whoever is there: fewer
    replicas take more batches each, and a step in which one dies is repeated by the others with all of its
    samples. So a learning rate means the same whatever happens, and the weights are those of an undisturbed
    run, up to rounding.

    **Batches that are left out.** A script may catch an exception and go on with the next batch, on one
    replica alone: all members repeat the step, and the same samples are handed out again. What a replica has
    not trained on three times in a row, and what it calls `skip()` for, is skipped for good and counted in
    `num_skipped`. An exception of the dataset itself skips the batch at once. In a replica group of several
    ranks all of them must leave out a batch, or none.

    Args:
        manager: the manager of this replica.
        dataset: has `__len__` and `__getitem__` (and optionally torch's `__getitems__`).
        batch_size: samples per replica and step (per rank with `group_world_size`); with `accumulate` or
            `global_batch_size`, the most in a batch.
        shuffle: use a new random order in each data epoch.
        seed: of the shuffling; must be the same on all replicas.
        epochs: passes over the dataset; None never ends.
        num_workers: processes that load ahead; 0 loads in this one.
        prefetch_factor: batches that each worker loads ahead.
        collate_fn: makes a batch of a list of samples.
        pin_memory: put batches into page-locked memory.
        timeout: seconds to wait for a worker; 0 waits without end.
        worker_init_fn: called with the worker's number when it starts.
        multiprocessing_context: how workers are started, as in torch.
        group_rank: with `group_world_size`: this rank's place, when the ranks of a group split its batch.
        group_world_size: how many ranks of a replica group split its batch.
        mesh: instead of these two: the mesh over whose ranks it is split, such as `mesh["dp"]`; the others,
            as those of tensor parallelism, read the same samples.
        name: tells several loaders of one job apart.
        accumulate: batches per replica and step, whose gradients are summed up before they are averaged.
        global_batch_size: samples of all replicas together in each step.
        torch_options: the other options of torch's DataLoader and DistributedSampler. A value that describes
            what this loader does anyway is accepted, and any other value raises `ConfigError`.
    """

    _gives_up = True
    """Whether a batch counts as left out when the next one is drawn without a vote."""

    def __init__(
        self,
        manager: Manager,
        dataset: MapDataset,
        batch_size: int = 1,
        *,
        shuffle: bool = True,
        seed: int = 0,
        epochs: int | None = None,
        num_workers: int = 0,
        prefetch_factor: int = 2,
        collate_fn: Callable[[list[Any]], object] = default_collate,
        pin_memory: bool = False,
        timeout: float = 0.0,
        worker_init_fn: Callable[[int], object] | None = None,
        multiprocessing_context: object = None,
        group_rank: int = 0,
        group_world_size: int = 1,
        mesh: DeviceMesh | None = None,
        name: str = "data",
        accumulate: int | None = None,
        global_batch_size: int | None = None,
        **torch_options: object,
    ) -> None:
        _check_torch_options(type(self).__name__, torch_options)
        if isinstance(dataset, IterableDataset):
            raise ConfigError(
                "an IterableDataset has no indices, so its samples cannot be dealt out exactly once; "
                "give a dataset with __len__ and __getitem__"
            )
        if mesh is not None:
            group_rank, group_world_size = mesh.get_local_rank(), mesh.size()
        self._manager = manager
        self._engine = engine_of(manager)
        self._part: Part | None = None
        """What was handed out last."""
        self._stream = Stream(len(dataset), shuffle=shuffle, seed=seed, epochs=epochs)
        place = {"batch_size": batch_size, "group_rank": group_rank, "group_world_size": group_world_size}
        self._cursor: Cursor | Dealer
        if not isinstance(self._engine.dealer, Dealer):
            self._cursor = Cursor(
                manager,
                self._stream,
                name=name,
                accumulate=accumulate,
                global_batch_size=global_batch_size,
                gives_up=self._gives_up,
                **place,
            )
        elif accumulate is None and global_batch_size is None:  # local training deals them ahead
            self._cursor = self._engine.dealer.open(self._stream, **place)
        else:
            raise ConfigError(
                "local training has no steps that replicas share: leave out accumulate and "
                "global_batch_size, and call optimizer.step() after as many batches as you like"
            )
        cursor = self._cursor
        self._group_takes = batch_size * group_world_size * (accumulate or 1)
        self._global_batch_size = global_batch_size
        self._prefetcher = Prefetcher(
            dataset,
            self._stream,
            collate_fn=collate_fn,
            pin_memory=pin_memory,
            num_workers=num_workers,
            worker_init_fn=worker_init_fn,
            prefetch_factor=prefetch_factor,
            timeout=timeout,
            multiprocessing_context=multiprocessing_context,
        )
        self._engine.declare_data(lambda: cursor.finished, self._prefetcher.close)

    def __iter__(self) -> Iterator[Any]:
        """Start (or go on) at the committed place in the stream."""
        if self._gives_up and self._cursor.finished:
            logger.warning("all samples of this DataLoader are used: one loop goes over all its `epochs`")
        self._cursor.rewind()
        return _Iteration(self.__next__)

    def __next__(self) -> Any:
        """Start the step and return this rank's batch for it, or all of them."""
        draw = self._cursor.draw()
        if draw is None:
            self.close()
            raise StopIteration
        cursor = self._cursor
        if isinstance(cursor, Cursor) and cursor.whole:
            return MicroBatches(draw, self._load, lambda: cursor.lost)
        return self._load(Part(draw, 0))

    def _load(self, part: Part) -> Any:
        self._part = part
        if isinstance(self._cursor, Cursor):
            self._cursor.hand_out(part)
        try:
            return self._prefetcher.get(part)
        except Exception:
            self.skip()  # it would fail again, wherever it is loaded
            raise

    def close(self) -> None:
        """Stop the worker processes; iterating again starts new ones."""
        self._prefetcher.close()

    def __enter__(self) -> DataLoader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- questions ---------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return how many iterations a loop over all epochs has; over one, when they never end.

        That is with the replicas of the running step. Before the first nobody knows them, and it is with
        `expected_replicas`: the same number on all, as a schedule of learning rates needs it. With
        `global_batch_size` it does not depend on them.
        """
        return -(-(self._stream.total or self._stream.length) // self._per_batch())

    def _per_batch(self) -> int:
        """Return how many samples all replicas take in a step."""
        replicas = len(self._engine.step_members()) or self._manager.settings.planned_replicas
        takes = self._cursor.takes if isinstance(self._cursor, Cursor) else self._group_takes
        return self._global_batch_size or takes * replicas

    @property
    def indices(self) -> list[int]:
        """The dataset indices that this rank trains on in the current step, for logs.

        After the vote and until the next batch is drawn, those of the step just voted on. Empty for a
        rank that found no sample left in the last batch.
        """
        return [i for draw in self._cursor.draws for i in self._stream.indices(draw.mine)]

    @property
    def num_trained(self) -> int:
        """How many samples the job has trained on, in committed steps of all replicas together."""
        return self._cursor.place.num_trained

    @property
    def num_skipped(self) -> int:
        """How many samples nobody has trained on, or ever will, since a replica has left them out."""
        return self._cursor.place.num_skipped

    def skip(self) -> None:
        """Leave out the batch that was handed out last, for good: for the `except` of a script.

        Its samples count as skipped (`num_skipped`), and all replicas repeat the step without them. With
        local training a batch that is left out concerns nobody else, and this does nothing.
        """
        if isinstance(self._cursor, Cursor):
            self._cursor.skip()

    @property
    def epoch(self) -> int:
        """The data epoch (pass over the dataset) of the next new sample, counted from 0."""
        return self._cursor.place.position // self._stream.length

    @property
    def finished(self) -> bool:
        """Whether all epochs have been committed."""
        return self._cursor.finished

    @property
    def loss_scale(self) -> float:
        """Multiply the mean loss of the current batch with this, and each sample of a step counts the same.

        It is the batch's part of the samples that this replica takes in the step: 1.0 where a step is one
        batch, but for the last one of the data, which the ranks of a group may split unevenly.
        """
        if self._part is not None:
            return self._part.loss_scale
        return self._cursor.draws[-1].loss_scale if self._cursor.draws else 1.0

    def state_dict(self) -> dict[str, object]:
        """Return the place in the stream, for a checkpoint."""
        return self._cursor.state_dict()

    def load_state_dict(self, state: object) -> None:
        """Go to the place in the stream that a checkpoint says."""
        self._cursor.load_state_dict(state)


class DistributedSampler(DataLoader):
    """A `batch_sampler` for torch's DataLoader that gives each sample to one replica, once.

    It starts the step, since who takes which samples is known only then, and so it cannot be read ahead:
    use it with `num_workers=0`. `ftkit.DataLoader` does the same with workers.

    Args:
        manager: the manager of this replica.
        dataset: the dataset or its length.
        batch_size: samples per replica and step (per rank with `group_world_size`).
        accumulate: batches drawn per step, for gradient accumulation.
        options: `shuffle`, `seed`, `epochs`, `group_rank`, `group_world_size`, `mesh` and `name`, as for
            `ftkit.DataLoader`.
    """

    _gives_up = False

    def __init__(
        self,
        manager: Manager,
        dataset: MapDataset | int,
        *,
        batch_size: int = 1,
        accumulate: int = 1,
        **options: Any,
    ) -> None:
        if accumulate < 1:
            raise ConfigError(f"accumulate must be at least 1, not {accumulate}")
        self._accumulate = accumulate
        indices = range(dataset if isinstance(dataset, int) else len(dataset))
        super().__init__(manager, indices, batch_size, collate_fn=list, **options)

    def __next__(self) -> list[int]:
        """Start the step and return this rank's dataset indices for it."""
        indices: list[int] = super().__next__()
        if len(self._cursor.draws) > self._accumulate:
            raise FtkitError(
                f"batch {len(self._cursor.draws)} was drawn in a step that has accumulate="
                f"{self._accumulate}: either a DataLoader with workers reads this sampler ahead (use "
                "ftkit's DataLoader), or the loop left out the optimizer's step (set accumulate, or call "
                "skip() for a batch that is not trained on)"
            )
        return indices
