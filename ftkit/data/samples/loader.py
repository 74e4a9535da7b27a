"""Divide a dataset among the replicas, so that each sample is used once per epoch despite faults.

The samples of all epochs form one sequence, the stream. All replicas share one position in it, and that
position advances only when a step is committed (see `cursor.py`). A step that was not committed gets the same
samples again, split among the current replicas. `ftkit.core.draw` computes the split, and
`ftkit.data.sources.prefetch` loads batches in advance.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from types import EllipsisType
from typing import Any, cast

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.utils.data import IterableDataset, default_collate

from ftkit.core.draw import Part
from ftkit.data.counting import announce
from ftkit.data.discovery.division_policy import refuse_shares, tell
from ftkit.data.samples.allocator import SampleAllocator
from ftkit.data.samples.cursor import Cursor
from ftkit.data.samples.stream import Stream, mixed
from ftkit.data.samples.taken import Taken
from ftkit.data.sources.prefetch import MapDataset, Plan, Prefetcher
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, loader_interface, loops_of, passes_of

logger = logging.getLogger(__name__)

_ORDER = (
    "this loader chooses the samples itself; use `shuffle` and `seed`, or index the dataset through a Subset"
)
_PLACE = "the samples are assigned to the replicas that are alive in each step; remove this argument"
_SIZED_EARLY = (
    "len(loader) was read before it was known whether the ranks of this replica hold copies of the model, "
    "and was wrong. Wrap the model first, or pass replicated_ranks to the Manager"
)
_ENDLESS = (
    "a loop over this ftkit.DataLoader has begun a second pass over the data, and never ends by itself. Put "
    "it inside `for epoch in manager.epochs(n)`, or pass epochs=n; epochs=None turns this warning off"
)

_TORCH_OPTIONS: dict[str, tuple[object, str]] = {
    "drop_last": (
        False,
        "batches continue across epochs, so only the very last batch can be short; remove this argument",
    ),
    "sampler": (None, _ORDER),
    "batch_sampler": (None, _ORDER),
    "generator": (None, "all replicas must shuffle in the same order; pass `seed` instead"),
    "persistent_workers": (
        True,
        "the workers always stay alive across epochs; call `close()` to restart them",
    ),
    "in_order": (True, "each step needs the samples that were assigned to it; remove this argument"),
    "pin_memory_device": ("", "memory is pinned for the current accelerator; remove this argument"),
    "num_replicas": (None, _PLACE),
    "rank": (None, _PLACE),
}
"""Arguments of torch's DataLoader and DistributedSampler that cannot be changed in this loader.

Each entry holds the one value that is accepted, and the explanation that the user sees for any other value.
"""


def _check_torch_options(owner: str, options: dict[str, object]) -> None:
    for name, value in options.items():
        if name not in _TORCH_OPTIONS:
            raise TypeError(f"{owner}() got an unexpected keyword argument {name!r}")
        accepted, reason = _TORCH_OPTIONS[name]
        if value != accepted:
            raise ConfigError(f"ftkit.{owner} does not support {name}={value!r:.60}: {reason}")


def _plan(stream: Stream, taken: Taken, number: int) -> Plan:
    return ((part.position, stream.indices(part.position)) for part in taken.parts_from(number))


def _worker_seeds(stream: Stream, part: Part) -> torch.Tensor:
    return torch.Generator().manual_seed(mixed(stream.seed, *part.seed[1:])).get_state()


def _compare_replicas(manager: Manager, cursor: Cursor, loader: Any, has_declared_ranks: bool) -> None:
    if cursor.compares_replicas and not loader_interface(manager).highest(has_declared_ranks):
        refuse_shares(manager, loader, in_group=False)


class MicroBatches:
    """The batches of one training step. They are loaded one at a time, and `len()` counts them.

    The wrapped model accumulates the gradients locally and averages their sum in the backward pass of the
    last batch, so the script does not need `no_sync()`.
    """

    def __init__(self, count: int, load: Callable[[int], Any], is_lost: Callable[[], bool]) -> None:
        """Wrap the samples of one step.

        `load` loads the batch with a number. `is_lost` returns True if the step must be repeated, and the
        remaining batches are then not loaded.
        """
        self._count = count
        self._load = load
        self._is_lost = is_lost

    def __len__(self) -> int:
        """Return the number of batches, which is the same on all replicas."""
        return self._count

    def __iter__(self) -> Iterator[Any]:
        """Load the batches in order."""
        for number in range(self._count):
            if self._is_lost():
                return
            yield self._load(number)


class DataLoader:
    """A data loader that divides the samples of each step among the replicas that are alive.

    It does not work with the planned batch. If you can use `planned_world_size`, pass torch's `DataLoader` to
    `ftkit.prepare` instead.

    Each iteration begins a step and yields its batch. If the step fails, the same samples are yielded again,
    split among the current replicas. The loop ends when all epochs have been trained on. Inside
    `manager.epochs`, it ends with the step that completes the epoch. Calling `iter()` in the middle of a step
    puts that step's samples back, so they are yielded again. If absent replicas shrink the batch, a loop ends
    after `len(loader)` steps at the latest, and the next epoch begins with the samples that it has left.

    **Several batches in a step.** With `accumulate` or `global_batch_size`, each iteration yields the
    `MicroBatches` of a whole step. Multiply each batch's loss by `loss_scale`. The last step of the data may
    have fewer batches.

    Run a backward pass for each batch, or ftkit treats the batch as left out (see below). You may instead
    combine several batches into one backward pass, if you do so in every step and use `accumulate`. Without
    `accumulate`, you can accumulate by hand: draw several batches, and use `no_sync()`.

    With `global_batch_size`, each committed step has exactly that many samples for any number of replicas.
    Dropout, random augmentation and BatchNorm still depend on which replica takes a sample.

    **Left-out batches.** A script may catch an exception on one replica and continue with the next batch. All
    replicas then repeat the step with the same samples. If a replica leaves out a batch three times in a row,
    the batch is skipped permanently. A batch is also skipped if the script calls `skip()`, or if the dataset
    raises an exception for it. `num_skipped` counts the skipped samples. If one rank leaves out a batch, all
    ranks of its replica must do so.

    If a sample cannot be loaded, its exception ends a `for` loop, but a script that calls `next()` can catch
    it. To leave out a batch with a non-finite loss, check the loss before `backward()`. A replica that fails
    more than `max_retries` steps or batches in a row exits with its error. With `checkpoint_dir`, it first
    saves the last committed step, unless its peers continue.

    **Several updates per batch.** Several prepared optimizers may take turns on one batch, as in a GAN.
    Inside `manager.epochs` or `manager.steps(count="iterations")`, a failed update then undoes the earlier
    ones, and the batch is drawn again. In any other loop, the batch is drawn again only if its first update
    fails, and no update is undone.

    **Differences from torch's loader.**

    * The shuffled order is not that of torch's `DistributedSampler`.
    * A batch can span two epochs, so only the very last batch can be short. That batch never has exactly one
      sample, which BatchNorm would reject.
    * `len()` counts the iterations of all `epochs`, or of one epoch if that argument is not set. It assumes
      the planned number of replicas, unless the job has more.
    * Streams, samplers, `drop_last=True` and `persistent_workers=False` are refused. The workers stay alive
      between epochs, so call `close()` to restart them after you have changed the dataset.
    * Avoid drawing from two of these loaders, or from two `ftkit.DistributedSampler`, in one step. If one of
      them has no samples left for a rank, that rank's samples from the other are not trained either.

    Args:
        manager: the manager of this replica.
        dataset: an object with `__len__` and `__getitem__` (and optionally torch's `__getitems__`).
        batch_size: samples per step for each rank that has samples of its own; with `accumulate` or
            `global_batch_size`, the largest number of samples in a batch.
        shuffle: use a new random order in each epoch.
        seed: the seed for shuffling; it must be the same on all replicas.
        epochs: the number of passes over the dataset, or None for no limit. Omitting it sets no limit
            either, but a second pass outside of `manager.epochs` and `manager.steps` then logs a warning.
        num_workers: the number of prefetching processes; with 0, this process loads the batches.
        prefetch_factor: how many batches each worker prefetches.
        collate_fn: builds a batch from a list of samples.
        pin_memory: put batches into page-locked memory.
        timeout: seconds to wait for a worker; 0 means no limit.
        worker_init_fn: called with the worker's number when it starts.
        multiprocessing_context: how workers are started, as in torch.
        group_rank: this rank's index among the ranks that split the batch of a replica.
        group_world_size: how many ranks of a replica split its batch. By default, ranks that hold copies of
            the model get their own samples, and ranks that shard it get the same samples.
        mesh: replaces `group_rank` and `group_world_size`: the mesh whose ranks split the batch, such as
            `mesh["dp"]`. Ranks in other dimensions, such as tensor parallelism, read the same samples.
        name: distinguishes the loaders of one job.
        accumulate: batches per replica and step, whose gradients are summed before they are averaged.
        global_batch_size: samples of all replicas together in each step.
        torch_options: the other options of torch's DataLoader and DistributedSampler. Each option accepts
            only the value that matches this loader's behavior, such as `drop_last=False`. Any other value
            raises `ConfigError`.
    """

    _gives_up = True
    """Whether to suspect a dropped batch when the script asks for two batches in one step.

    `DistributedSampler` turns this off, because it hands out several batches per step for gradient
    accumulation.
    """

    def __init__(
        self,
        manager: Manager,
        dataset: MapDataset,
        batch_size: int = 1,
        *,
        shuffle: bool = True,
        seed: int = 0,
        epochs: int | EllipsisType | None = ...,
        num_workers: int = 0,
        prefetch_factor: int = 2,
        collate_fn: Callable[[list[Any]], object] = default_collate,
        pin_memory: bool = False,
        timeout: float = 0.0,
        worker_init_fn: Callable[[int], object] | None = None,
        multiprocessing_context: object = None,
        group_rank: int = 0,
        group_world_size: int | None = None,
        mesh: DeviceMesh | None = None,
        name: str = "data",
        accumulate: int | None = None,
        global_batch_size: int | None = None,
        **torch_options: object,
    ) -> None:
        _check_torch_options(type(self).__name__, torch_options)
        if isinstance(dataset, IterableDataset):
            raise ConfigError(
                "an IterableDataset has no indices, so ftkit cannot divide its samples among the replicas; "
                "pass a dataset with __len__ and __getitem__"
            )
        if manager.settings.planned_batch:
            raise ConfigError(
                "planned_batch does not work with ftkit.DataLoader; pass torch's DataLoader to "
                "ftkit.prepare, or turn the setting off and keep the batch fixed with global_batch_size"
            )
        if global_batch_size is not None:  # The present replicas share this batch.
            planned = passes_of(manager).planned
            planned.shrink()
        self._has_declared_ranks = group_world_size is not None
        if mesh is not None:
            group_rank = mesh.get_local_rank()
            group_world_size = mesh.size()
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._loss_scale = 1.0
        self._may_be_endless = epochs is ...
        self._stream = Stream(
            len(dataset), shuffle=shuffle, seed=seed, epochs=None if epochs is ... else epochs
        )
        if group_world_size is None and self._runtime.allocator is not None:
            group_world_size = self._runtime.copies
            group_rank += manager.settings.group_rank % group_world_size
        place: dict[str, Any] = {
            "batch_size": batch_size,
            "group_rank": group_rank,
            "group_world_size": group_world_size,
        }
        self._cursor: Cursor | SampleAllocator
        if not isinstance(self._runtime.allocator, SampleAllocator):
            self._cursor = Cursor(
                manager,
                self._stream,
                name=name,
                accumulate=accumulate,
                global_batch_size=global_batch_size,
                gives_up=self._gives_up,
                **place,
            )
        elif accumulate is None and global_batch_size is None:  # local training assigns samples ahead
            self._cursor = self._runtime.allocator.open(self._stream, **place)
        else:
            raise ConfigError(
                "local training does not support accumulate and global_batch_size, because the replicas "
                "step independently; to accumulate gradients, call optimizer.step() after several batches"
            )
        cursor = self._cursor
        self._sized_for = 0
        """The cursor's `takers_per_group` when the script last read the length, or 0."""
        self._global_batch_size = global_batch_size
        if global_batch_size is not None:
            passes_of(manager).note_fixed_batch()
        of_workers: dict[str, Any] = {
            "num_workers": num_workers,
            "worker_init_fn": worker_init_fn,
            "prefetch_factor": prefetch_factor,
            "timeout": timeout,
            "multiprocessing_context": multiprocessing_context,
        }
        loader = torch.utils.data.DataLoader(
            cast(Any, dataset),
            collate_fn=collate_fn,
            pin_memory=pin_memory,
            **(of_workers if num_workers else {}),
        )
        self._prefetcher = Prefetcher(loader)
        self._refuse_shares = partial(refuse_shares, manager, loader)
        if isinstance(cursor, Cursor):
            self._runtime.on_quorum(
                partial(_compare_replicas, manager, cursor, loader, self._has_declared_ranks)
            )
        self._label = f"the loader {name!r} ({type(dataset).__name__})"
        self._has_begun = self._had_loop = False
        self._runtime.declare_data(lambda: cursor.finished, self._prefetcher.close)

    def __iter__(self) -> Iterator[Any]:
        """Start a loop over the batches that the job has not trained on yet.

        Unlike torch's DataLoader, this does not go back to the first sample.
        """
        is_empty_again = self._had_loop and self._cursor.finished  # A late joiner's first loop is empty too.
        self._had_loop = True
        if self._gives_up and is_empty_again and not passes_of(self._manager).has_loop:
            logger.warning(
                "this DataLoader has no samples left, because one loop covers all its `epochs`; remove any "
                "outer loop over epochs"
            )
        if isinstance(self._cursor, Cursor):  # Local training cannot put a batch back.
            self._cursor.rewind()
        return map(next, repeat(self))  # Calling `iter()` on this iterator does not rewind the loader.

    def __next__(self) -> Any:
        """Begin a training step, and return this rank's batch.

        With `accumulate` or `global_batch_size`, the result is a `MicroBatches` object with all batches of
        the step.
        """
        cursor = self._cursor
        loops = loops_of(self._manager)
        if (
            self._may_be_endless
            and self._reached >= self._stream.length
            and not passes_of(self._manager).has_loop
        ):
            loops.warn(_ENDLESS)
        draw = loops.next_batch(cursor) if isinstance(cursor, Cursor) else cursor.draw()
        if draw is None:
            if not loops.script.is_in_epoch or cursor.finished:
                self.close()
            raise StopIteration
        if not self._has_begun:
            self._begin()
        if isinstance(cursor, Cursor):
            if self._sized_for not in (0, cursor.takers_per_group):
                raise ConfigError(_SIZED_EARLY)
            announce(self.index or 0)
            if cursor.whole:
                return MicroBatches(len(draw.parts), partial(self._load, draw), lambda: cursor.watch.lost)
        return self._load(draw, 0)

    def _begin(self) -> None:
        """Check that the group's ranks have common data, and say how it is divided."""
        self._has_begun = True
        manager = self._manager
        cursor = self._cursor
        ranks = cursor.takers_per_group if isinstance(cursor, Cursor) else self._runtime.copies
        if 1 < ranks == manager.settings.group_world_size and not self._has_declared_ranks:
            self._refuse_shares(in_group=True)
        tell(manager, f"ftkit divides {self._label} among {manager.planned_replicas() * ranks} rank(s)")

    def _load(self, taken: Taken, number: int) -> Any:
        part = taken.parts[number]
        self._loss_scale = taken.loss_scale(part)
        if isinstance(self._cursor, Cursor):
            self._cursor.watch.hand_out(taken, part, is_last=number == len(taken.parts) - 1)
        plan = partial(_plan, self._stream, taken, number)
        try:
            return self._prefetcher.get(part.position, plan, partial(_worker_seeds, self._stream, part))
        except Exception:
            self.skip()  # the batch would fail again on any replica
            raise

    def close(self) -> None:
        """Stop the worker processes; iterating again starts new ones."""
        self._prefetcher.close()

    def __enter__(self) -> DataLoader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- properties --------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of iterations over all epochs, or over one epoch if `epochs` is None.

        The result is computed for the planned number of replicas, so that all replicas get the same length
        for their learning rate schedules. Further replicas shorten it, and in local training an absent one
        lengthens it. With `global_batch_size`, the result never changes.
        """
        planned = self._manager.planned_replicas()
        present = len(self._runtime.step_members()) or planned
        replicas = max(present, planned) if isinstance(self._cursor, Cursor) else present
        if not self._global_batch_size:
            self._sized_for = self._cursor.takers_per_group
        return -(-(self._stream.total or self._stream.length) // self._per_step(replicas))

    def _per_step(self, replicas: int) -> int:
        """Return how many samples this many replicas take in a step."""
        return self._global_batch_size or self._cursor.takes * self._cursor.takers_per_group * replicas

    @property
    def indices(self) -> list[int]:
        """The dataset indices that this rank trains on in the current step, for logging.

        After a step has ended, the list describes that step until the next batch is drawn. The list is empty
        if the last batch of the data had no sample left for this rank.
        """
        return [i for draw in self._cursor.draws for i in self._stream.indices(draw.mine)]

    @property
    def index(self) -> int | None:
        """The job's index of the latest batch in its loop, or None in local training."""
        return self._cursor.ledger.head.index - 1 if isinstance(self._cursor, Cursor) else None

    @property
    def num_trained(self) -> int:
        """How many samples the job has trained on, in committed steps of all replicas together."""
        return self._cursor.place.num_trained

    @property
    def num_skipped(self) -> int:
        """How many samples will never be trained on, because a replica has skipped them."""
        return self._cursor.place.num_skipped

    def skip(self) -> None:
        """Skip the last batch permanently; call this in the script's `except` block.

        Its samples are counted in `num_skipped`, and all replicas repeat the step without them. With LocalSGD
        or DiLoCo, this method does nothing, because a dropped batch does not affect the other replicas.
        """
        if isinstance(self._cursor, Cursor):
            self._cursor.watch.skip()

    @property
    def _reached(self) -> int:
        """The job's position in the data, without the samples that are only reserved or must be repeated."""
        if isinstance(self._cursor, Cursor):
            return self.num_trained + self.num_skipped
        return self._cursor.reached

    @property
    def epoch(self) -> int:
        """The epoch that the job has reached in the data, counted from 0.

        Only committed steps advance it. With DiLoCo and LocalSGD, this replica's own steps count at once,
        whereas its peers' steps count only after the next synchronization. Reading it joins the job.
        """
        if not (self._runtime.joined or self._runtime.allocator is not None):
            self._manager.join()
        return self._reached // self._stream.length

    @property
    def finished(self) -> bool:
        """Whether the job has finished training on all epochs."""
        return self._cursor.finished

    @property
    def loss_scale(self) -> float:
        """The factor by which to multiply the mean loss of the current batch.

        The factor gives all samples of a step equal weight. It equals the size of the batch, divided by the
        number of samples that this replica takes in the step.

        With one batch per step, the factor is 1.0. The exception is the last batch of the data, which the
        ranks of a replica may split unevenly.
        """
        return self._loss_scale

    def state_dict(self) -> dict[str, object]:
        """Return the job's position in the data, for a checkpoint."""
        return self._cursor.state_dict()

    def load_state_dict(self, state: object) -> None:
        """Continue from the position in the data that `state_dict` has saved."""
        self._cursor.load_state_dict(state)


class DistributedSampler(DataLoader):
    """A `batch_sampler` for use with torch's DataLoader. Each sample goes to exactly one replica.

    Drawing a batch from the sampler begins the training step, because samples can be assigned only when the
    step's replicas are known. The sampler therefore does not allow prefetching and needs `num_workers=0`.
    `ftkit.DataLoader` does the same job and supports workers.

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
        """Begin the step, and return this rank's dataset indices for it."""
        indices: list[int] = super().__next__()
        if len(self._cursor.draws) > self._accumulate:
            raise FtkitError(
                f"{len(self._cursor.draws)} batches were drawn from ftkit.DistributedSampler in one step, "
                f"but it has accumulate={self._accumulate}. If a DataLoader with workers prefetches from "
                "this sampler, use ftkit's DataLoader instead. To accumulate gradients, set accumulate. "
                "For a batch that is not trained on, call skip()"
            )
        return indices
