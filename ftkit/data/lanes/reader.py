"""Read the batches of one lane from a cursor on, and record the points at which the lane can be reopened.

A lane is read in blocks of one batch's size. The global generators are seeded before each block, so a lane's
random numbers do not depend on the process, on its other lanes, or on where the reading began.
"""

from __future__ import annotations

import logging
import random
import time
import traceback
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import count, islice
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch

from ftkit.data.lanes.dataset import Lanes
from ftkit.data.lanes.table import Cursor, Point
from ftkit.errors import DataError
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
_UNSEEDED = (
    "a lane yields other samples than it did for its previous owner. Unless it only augments them at random, "
    "some samples are now repeated and others lost; seed its generators, and sort its files (docs/data.md)"
)
warn_once = cache(logger.warning)


class Loaded(NamedTuple):
    """A batch with the lane's latest point. Without a point, the lane has ended or has raised an error."""

    batch: Any = None
    point: Point | None = None
    error: str = ""


@dataclass(frozen=True)
class Reader:
    """Turns lanes into batches with the settings of the user's loader."""

    lanes: Lanes
    batch_size: int | None
    drop_last: bool
    collate: Callable[[Any], Any]

    def read(self, epoch: int, cursor: Cursor, block: int) -> Iterator[Loaded | int]:
        """Yield a lane's batches from the cursor on. Each slice of a replay yields its position."""
        place = self.lanes.locate(epoch, cursor.number)
        samples = self._samples(place, cursor.point, block)
        size = self.batch_size or 1
        reached = 0
        try:
            pause = time.monotonic() + SLICE_S
            while reached < cursor.position and (found := next(samples, None)):
                reached = found[0] + 1
                if time.monotonic() > pause:
                    yield reached
                    pause = time.monotonic() + SLICE_S
            if reached <= cursor.position - cursor.stride * size:
                raise DataError(
                    f"it ends there, but the job has trained on it up to sample {cursor.position}"
                )
            while len(rows := [*islice(samples, size)]) >= (size if self.drop_last else 1):
                self._seed(*place, reached, "collate")
                yield Loaded(
                    self.collate([r[1] for r in rows] if self.batch_size else rows[0][1]), rows[-1][2]
                )
                reached += size
            yield Loaded()
        except Exception as error:
            traceback.clear_frames(error.__traceback__)  # They keep the lane's files open.
            yield Loaded(
                error=f"{self.lanes.name_of(place[0])} cannot be read after {reached} samples. "
                "Repair the data, or let the stream skip what is damaged; the job then continues at this "
                f"place.\n\n{traceback.format_exc()}"
            )

    def _seed(self, *place: object) -> None:
        random.seed(self.lanes.seed_of(*place))
        np.random.seed(random.getrandbits(32))
        torch.default_generator.manual_seed(random.getrandbits(63))

    def _samples(
        self, place: tuple[int, int], start: Point, block: int, *, trusts: bool = True
    ) -> Iterator[tuple[int, Any, Point]]:
        """Yield each sample from `start` on, with its position and the latest point.

        A point is published only after the samples of its digest, so a cursor is always beyond those. If they
        differ now, none of them has been used, and the positions begin again at 0.
        """
        self._seed(*place, "open")
        stream: Any = self.lanes.open(*place)
        has_state = trusts and hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")
        if start.state:
            with suppress(Exception):  # The digest decides.
                stream.load_state_dict(decode(zlib.decompress(start.state)))
        iterator = iter(stream)
        point = pending = start
        digests: list[int] = []
        for position in count(start.position, block):
            if has_state and position > start.position and position // block % POINT_EVERY == 0:
                has_state = bool(state := _state_of(stream))
                if state:
                    pending = Point(position, state)
                    digests = []
            self._seed(*place, position)
            rows = [*islice(iterator, block)]
            if len(digests) < CHECKED:
                digests.append(_digest(rows))
                if len(digests) == CHECKED or len(rows) < block:
                    digest = zlib.crc32(ascii(digests).encode())
                    if pending.digest not in (0, digest):
                        warn_once(_INEXACT if pending.state else _UNSEEDED)
                        if pending.state:
                            yield from self._samples(place, Point(), block, trusts=False)
                            return
                    if all(digests):
                        point = Point(pending.position, pending.state, digest)
            yield from ((position + at, row, point) for at, row in enumerate(rows))
            if len(rows) < block:
                return


def _state_of(stream: Any) -> bytes:
    """Return a lane's encoded state, or no bytes if the state cannot be shared."""
    try:
        state = zlib.compress(encode(stream.state_dict()).tobytes())
    except (UnsupportedState, NotImplementedError) as error:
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
    with suppress(TypeError, ValueError, OverflowError, RuntimeError):
        return 1 + zlib.crc32(msgspec.msgpack.encode(samples, enc_hook=_contents, order="deterministic"))
    return 0


def _contents(value: Any) -> object:
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
    if hasattr(value, "tobytes"):
        return value.tolist() if getattr(value, "dtype", None) == "O" else value.tobytes()
    return dict(value) if isinstance(value, Mapping) else vars(value)
