"""Read the batches of one lane from a cursor on, and record the points at which the lane can be reopened.

A lane is read in blocks of one batch's size. The global generators are seeded before each block, so a lane's
random numbers do not depend on the process, on its other lanes, or on where the reading began.
"""

from __future__ import annotations

import logging
import random
import re
import time
import traceback
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import count, islice
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from torch.utils.data import default_collate, default_convert

from ftkit.data.copying import copy_of
from ftkit.data.lanes import archives
from ftkit.data.lanes.dataset import Lanes
from ftkit.data.lanes.libraries import in_order
from ftkit.data.lanes.table import LaneCursor, Mark, Point
from ftkit.data.randomness import default_generator
from ftkit.errors import ConfigError, DataError, JobMismatch
from transport.errors import UnsupportedState
from transport.state.encoded import decode, encode

logger = logging.getLogger(__name__)

POINT_EVERY = 64
"""The number of blocks between two points."""
CHECKED = 8
"""The number of blocks after a point that its digest covers."""
SLICE_S = 0.1
"""How long a replay runs before the process turns to its other work."""
_MOST_STATE_BYTES = 32 * 1024
"""The limit for a compressed state. Every rank holds the states of all open lanes."""

_INEXACT = (
    "a lane's load_state_dict does not restore the same samples, so the lane is replayed from its start"
)
_UNUSABLE = "a lane's state_dict is not used, so a new owner replays the lane from its start: "
WAY_ON = (
    "If the stream has changed on purpose, give ftkit.Lanes a higher `revision`: the job then keeps its "
    "model and step, and reads the new stream from its start"
)
_CHANGED = (
    "the lanes cannot continue, because the data has changed since the checkpoint: %s now has other samples "
    f"before its position %d. Restore the stream and its files. {WAY_ON}"
)
_UNSEEDED = (
    "%s yields other samples than it did for its previous owner, so some would be repeated and others lost. "
    "Sort its files, and seed its own generators from the global ones, as in "
    "`random.Random(random.getrandbits(32))`. If only an augmentation is random, you can instead move that "
    f"into collate_fn, or give each sample a unique '__key__' (docs/data.md). {WAY_ON}"
)
_NETWORK = re.compile(r"(socket|ssl|http\w*|urllib\d?|requests|aiohttp|botocore|grpc)\b")
"""The packages whose errors may pass with time."""
warn_once = cache(logger.warning)


class Loaded(NamedTuple):
    """A batch with the lane's latest point. Without a point, the lane has ended or has raised an error."""

    batch: Any = None
    point: Point | None = None
    error: str = ""
    mark: Mark = (0, 0)
    kind: type[Exception] = DataError
    """The class of the error."""


@dataclass(frozen=True)
class LaneReader:
    """Turns lanes into batches with the settings of the user's loader."""

    lanes: Lanes
    batch_size: int | None
    drop_last: bool
    collate: Callable[[Any], Any]

    def read(self, epoch: int, cursor: LaneCursor, block: int) -> Iterator[Loaded | int]:
        """Yield a lane's batches from the cursor on. Each slice of a replay or a pause yields its position.

        After an error, the lane is opened again at its latest point.
        """
        place = self.lanes.locate(epoch, cursor.number, cursor.sizes)
        reached = num_failed = 0
        while True:
            try:
                for found in self._read(place, cursor, block):
                    if isinstance(found, int):
                        reached = max(reached, found)  # A retry replays samples that were already read.
                    elif found.point:
                        reached = cursor.position + (self.batch_size or 1)
                        num_failed = 0
                        cursor = replace(
                            cursor,
                            position=reached,
                            stride=1,
                            point=found.point,
                            mark=found.mark,
                            is_resumed=False,
                        )
                    yield found
                return
            except Exception as error:
                traceback.clear_frames(error.__traceback__)  # They keep the lane's files open.
                name, pauses = self.lanes.name_of(place[0]), _pauses_after(error)
                if num_failed >= len(pauses):
                    yield Loaded(
                        error=f"{name} cannot be read after {reached} samples. Check the connection, repair "
                        "the data, or let the stream skip what is damaged; the job then continues at this "
                        f"place.\n\n{traceback.format_exc()}"
                    )
                    return
                logger.warning("%s has raised %s, and is opened again", name, type(error).__name__)
            for _ in range(round(pauses[num_failed] / SLICE_S)):
                time.sleep(SLICE_S)
                yield max(reached, 1)
            num_failed += 1

    def _read(self, place: tuple[int, int], cursor: LaneCursor, block: int) -> Iterator[Loaded | int]:
        samples = self._samples(place, cursor, block)
        size = self.batch_size or 1
        reached = 0
        mark = (0, 0)
        point = cursor.point
        pause = time.monotonic() + SLICE_S
        checked: dict[int, Any] = {}
        while reached < cursor.position and (found := next(samples, None)):
            reached = found[0] + 1
            point = found[2]
            if found[0] == cursor.mark[0]:
                mark = _mark_of(*found[:2])
            # A key identifies an augmented sample too. The cursors of older releases have no mark.
            has_key = cursor.mark[1] and isinstance(found[1], dict) and "__key__" in found[1]
            if not has_key and 0 <= found[0] - cursor.point.position < CHECKED * block:
                checked[found[0]] = found[1]
            if time.monotonic() > pause:
                yield reached
                pause = time.monotonic() + SLICE_S
        is_other = (cursor.mark[1] and mark != cursor.mark) or _contradicts(cursor.point, checked, block)
        if is_other and cursor.point.state and point.state:
            warn_once(_INEXACT)
            yield from self._read(place, replace(cursor, point=Point()), block)
        elif is_other and cursor.is_resumed and self._is_repeatable(place, cursor, block):
            yield Loaded(error=_CHANGED % (self.lanes.name_of(place[0]), cursor.position), kind=JobMismatch)
        elif reached <= cursor.position - cursor.stride * size:
            yield reached
            raise DataError(f"it ends there, but the job has trained on it up to sample {cursor.position}")
        elif is_other:
            yield Loaded(error=_UNSEEDED % self.lanes.name_of(place[0]), kind=ConfigError)
        else:
            while len(rows := [*islice(samples, size)]) >= (size if self.drop_last else 1):
                mark = _mark_of(*rows[-1][:2])
                self._seed(*place, reached, "collate")
                batch = self.collate([row[1] for row in rows] if self.batch_size else rows[0][1])
                if self.collate not in (default_collate, default_convert):
                    batch = copy_of(batch)
                yield Loaded(batch, rows[-1][2], mark=mark)
                reached += size
            yield Loaded()

    def _is_repeatable(self, place: tuple[int, int], cursor: LaneCursor, block: int) -> bool:
        """Return whether two readings of a lane begin alike. Otherwise its hashes cannot show a change."""
        readings = (self._samples(place, replace(cursor, point=Point()), block) for _ in range(2))
        return len({_digest([row[1] for row in islice(rows, CHECKED * block)]) for rows in readings}) == 1

    def _seed(self, *place: object) -> None:
        random.seed(self.lanes.seed_of(*place))
        np.random.seed(random.getrandbits(32))
        seed = random.getrandbits(63)
        torch.default_generator.manual_seed(seed)
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # A forked worker cannot use CUDA.
            default_generator().manual_seed(seed)

    def _samples(
        self, place: tuple[int, int], cursor: LaneCursor, block: int, *, trusts: bool = True
    ) -> Iterator[tuple[int, Any, Point]]:
        """Yield each sample from the cursor's point on, with its position and the latest point.

        A point is published only after the samples of its digest, so a cursor is always beyond those. If they
        differ now, none of them has been used, and the positions begin again at 0.
        """
        self._seed(*place, "open")
        start = cursor.point
        mix = [[*weights] for weights in self.lanes.mix]
        stream: Any = self.lanes.open(*place, mix)
        has_state = trusts and hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")
        if start.state:
            with suppress(Exception):  # The digest decides.
                stream.load_state_dict(decode(zlib.decompress(start.state)))
        # This calls `iter` only once. A stream that is its own iterator would restart with each `islice`.
        iterator = map(copy_of, stream)
        point = pending = start
        digests: list[int] = []
        for position in count(start.position, block):
            if has_state and position > start.position and position // block % POINT_EVERY == 0:
                has_state = bool(state := _state_of(stream))
                if state:
                    pending = Point(position, state)
                    digests = []
            self._seed(*place, position)
            due = next((earlier for end, earlier in cursor.mixes if position < end), self.lanes.mix)
            for weights, wanted in zip(mix, due, strict=True):
                weights[:] = wanted
            try:
                with in_order():
                    rows = [*islice(iterator, block)]
            except Exception as error:
                if position > start.position or not start.state or _is_from_network(error):
                    raise
                rows = []  # `datasets` loads a state only now, and fails if the stream has other stages.
            if len(digests) < CHECKED:
                digests.append(_digest(rows))
                if len(digests) == CHECKED or len(rows) < block:
                    digest = zlib.crc32(ascii(digests).encode())
                    if pending.state and pending.digest not in (0, digest):
                        warn_once(_INEXACT)
                        yield from self._samples(place, replace(cursor, point=Point()), block, trusts=False)
                        return
                    if all(digests):
                        point = Point(pending.position, pending.state, digest)
            yield from ((position + at, row, point) for at, row in enumerate(rows))
            if len(rows) < block:
                return


def _is_from_network(error: BaseException | None) -> bool:
    """Return whether an error, or one that it wraps, comes from a connection."""
    for _ in range(8):  # Causes may form a cycle.
        if isinstance(error, ConnectionError | TimeoutError) or _NETWORK.match(type(error).__module__):
            return True
        error = error and (error.__cause__ or error.__context__)
    return False


def _pauses_after(error: Exception) -> Sequence[float]:
    """Return the pauses before the retries of a read. An archive has had its retries already."""
    if isinstance(error, archives.ArchiveError):
        return ()
    return archives.PAUSES_S[: None if _is_from_network(error) else 1]


def _contradicts(point: Point, samples: dict[int, Any], block: int) -> bool:
    """Return whether the samples that follow a point, by their positions, lack the point's digest."""
    rows = [*samples.values()]
    digests = [_digest(rows[at : at + block]) for at in range(0, len(rows), block)]
    return len(rows) == CHECKED * block and point.digest not in (0, zlib.crc32(ascii(digests).encode()))


def _mark_of(position: int, sample: Any) -> Mark:
    """Identify a sample. WebDataset's key does that however the sample is augmented."""
    return position, _digest([sample.get("__key__", sample) if isinstance(sample, dict) else sample])


def _state_of(stream: Any) -> bytes:
    """Return a lane's encoded state, or no bytes if the state cannot be shared."""
    try:
        state = zlib.compress(encode(stream.state_dict()).tobytes())
    except (UnsupportedState, NotImplementedError, TypeError) as error:  # litdata's needs arguments.
        warn_once(_UNUSABLE + str(error))
        return b""
    if len(state) > _MOST_STATE_BYTES:
        warn_once(_UNUSABLE + f"it has more than {_MOST_STATE_BYTES} bytes after compression")
        return b""
    return state


def _digest(samples: list[Any]) -> int:
    """Return a hash of samples that is equal in all processes, or 0 if they cannot be hashed."""
    paths = {"__url__": None, "__local_path__": None}  # WebDataset adds them, and they may differ by node.
    samples = [sample | paths if isinstance(sample, dict) else sample for sample in samples]
    with suppress(TypeError, ValueError, OverflowError, RuntimeError, OSError):
        return 1 + zlib.crc32(msgspec.msgpack.encode(samples, enc_hook=_contents, order="deterministic"))
    return 0


def _contents(value: Any) -> object:
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
    if hasattr(value, "tobytes"):
        return value.tolist() if getattr(value, "dtype", None) == "O" else value.tobytes()
    return dict(value) if isinstance(value, Mapping) else vars(value)
