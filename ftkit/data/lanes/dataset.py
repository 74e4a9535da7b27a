"""Let the user declare how a stream is divided into lanes."""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from torch.utils.data import IterableDataset, get_worker_info

from ftkit.data.lanes import libraries
from ftkit.data.sources.streaming_libraries import undivide
from ftkit.data.torch_inside import outside_of_worker
from ftkit.errors import ConfigError


class Lanes(IterableDataset[object]):
    """A stream that is divided into lanes, so that each sample is read and trained by one rank.

    Pass it to torch's `DataLoader`, and that loader to `ftkit.prepare` or to a framework::

        loader = DataLoader(ftkit.Lanes(stream), batch_size=16, num_workers=2)

    A *lane* is a piece of the stream that one rank reads at a time, such as one file. Each of the loader's
    workers reads one lane at a time, and a lane's last batch may be short. If there are fewer lanes than
    ranks, several ranks read each lane. The ranks coordinate each batch with one small all-gather, so all
    ranks must draw their batches together.

    **A lane must yield the same samples whenever it is opened in the same epoch.** ftkit seeds the global
    generators and WebDataset's shuffles for that, and calls the lane's `set_epoch` if it has one. A replay
    that finds other samples raises `ConfigError`.

    **When a rank fails,** another rank takes over its lane, and *replays* it: it reads past the batches that
    were already trained. It begins at the lane's start, or at a recent state if the lane has `state_dict` and
    `load_state_dict`. With such a state, it replays at most 72 batches. ftkit uses a state only if it is at
    most 32 KB, and if it reproduces the next eight batches. The state is never used with WebDataset,
    `transform` or a shuffle buffer of `datasets`.

    A rank that is replaying, or has run out of lanes, runs a copy of another batch, whose gradient does not
    count. With a planned batch, a rank without a lane shares another rank's, so that the steps stay full. If
    that needs a replay of more than 128 batches, the rank first runs such copies for a while.

    **A resume** may change the number of replicas, and with the shrinking batch that of the workers. It may
    also change the batch size, unless several ranks read the same lane.

    Lanes cannot be combined with `skip`, `take`, `with_epoch`, `split_batches` or a wrapper around the
    loader.

    Args:
        source: a streaming dataset of Hugging Face `datasets`, a WebDataset pipeline, or a function from
            `(lane, num_lanes)` to a new iterable over the samples of that lane.
        num_lanes: the number of lanes. A function needs it. The default is one lane per shard or archive.
        transform: a function from a lane's samples to other samples, such as a generator that packs tokens.
        interleave: whether each rank reads all of its lanes in turn, which endless lanes need. Otherwise each
            worker finishes a lane before it begins another. The default is True only for a function.
        repeat: whether the lanes begin again with new seeds, so that the stream never ends.
        seed: the seed of the lanes' order and of their random numbers.
        revision: a number that you raise to resume a checkpoint after the stream has changed, for example
            because it has other files or a new filter. The job then reads the epoch's data from the start.
            You need not raise it for new probabilities of `interleave_datasets`, or if you append files to
            all its sources, because each source then continues where it was.

    Raises:
        ConfigError: the source cannot be divided into `num_lanes` lanes.
    """

    def __init__(
        self,
        source: Iterable[object] | Callable[[int, int], Iterable[object]],
        num_lanes: int | None = None,
        *,
        transform: Callable[..., Iterable[object]] | None = None,
        interleave: bool | None = None,
        repeat: bool = False,
        seed: int = 0,
        revision: int = 0,
    ) -> None:
        self._division = division = libraries.divide(source)
        number = division.num_shards if num_lanes is None else num_lanes
        if not (isinstance(number, int) and 0 < number <= (division.num_shards or number)):
            limit = f" of at most {division.num_shards}, the number of shards" if division.num_shards else ""
            raise ConfigError(f"num_lanes of ftkit.Lanes must be a positive integer{limit}; got {number!r}")
        self.num_lanes = number
        self.is_function = division.num_shards is None
        self.may_be_endless = not any(division.files)
        """Whether the lanes come from the user's code, and not from files."""
        self.interleave = self.is_function if interleave is None else interleave
        self.repeat = repeat or division.repeats
        self._seed = seed
        self.identity = self._identity_of(number)
        """A hash of what determines the contents of the lanes. It leaves out paths, which may differ."""
        self.files = zlib.crc32(ascii(division.files).encode())
        """A hash of the names of the files."""
        self.revision = revision
        self.mix = tuple(tuple(map(float, weights)) for weights in division.weights)
        self._transform = transform

    def _identity_of(self, number: int) -> int:
        order = self._division.order
        shards = self._division.num_shards or 0
        described = order and order(shards - self.num_lanes + number)
        return zlib.crc32(ascii((number, self.interleave, self.repeat, self._seed, described)).encode())

    def extends(self, num_lanes: int, identity: int, files: int) -> bool:
        """Return whether these are the described lanes of one file per source, followed by further ones."""
        return (
            num_lanes < self.num_lanes == self._division.num_shards
            and min(filter(None, map(len, self._division.files)), default=0) >= self.num_lanes
            and files == zlib.crc32(ascii([names[:num_lanes] for names in self._division.files]).encode())
            and identity == self._identity_of(num_lanes)
        )

    def set_epoch(self, epoch: int) -> None:
        """Accept a script's usual call. The lanes always get the job's epoch."""

    def locate(self, epoch: int, number: int, sizes: Sequence[int] = ()) -> tuple[int, int]:
        """Return which lane is begun after `number` others in an epoch, and the epoch of that lane.

        `sizes` are the epoch's earlier numbers of lanes. Those lanes keep their order, and come first.
        """
        passes, index = divmod(number, self.num_lanes)
        first, end = next(part for part in pairwise((0, *sizes, self.num_lanes)) if index < part[1])
        order = list(range(first, end))
        if self._division.shuffles and not self.interleave:
            random.Random(f"{self._seed} {epoch + passes}").shuffle(order)
        return order[index - first], epoch + passes

    def seed_of(self, *place: object) -> int:
        """Return the seed for a place in the stream."""
        return random.Random(ascii((self._seed, place))).getrandbits(40)

    def open(self, lane: int, epoch: int, mix: Sequence[list[float]] = ()) -> Iterable[object]:
        """Return the samples of one lane. The caller may change `mix` between two samples."""
        stream = self._division.open(lane, self.num_lanes)
        undivide(stream)
        libraries.use_weights(stream, dict(zip(map(id, self._division.weights), mix, strict=False)))
        stream = libraries.reproducible(stream, epoch, self.seed_of(lane, epoch))
        return stream if self._transform is None else self._transform(stream)

    def name_of(self, lane: int) -> str:
        """Return a lane's number for a message, and its files if they are known."""
        files = self._division.num_shards and libraries.files_of(self._division.open(lane, self.num_lanes))
        return f"lane {lane} of {self.num_lanes}" + (f" ({files})" if files else "")

    def __iter__(self) -> Iterator[object]:
        """Yield the lanes one after another, for an evaluation. A loader's workers divide the lanes."""
        worker = get_worker_info()
        for number in range(worker.id if worker else 0, self.num_lanes, worker.num_workers if worker else 1):
            with outside_of_worker():  # A library would divide each lane among the workers again.
                yield from self.open(*self.locate(0, number))
