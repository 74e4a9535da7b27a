"""Run the readers of a rank's lanes, in worker processes or in the training process.

torch divides a stream among its workers once, and takes their batches in a fixed order. Here lanes come and
go, and a lane that replays must not hold up the others. Each worker therefore belongs to a torch `DataLoader`
of its own, which one thread drives.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, Dataset

from ftkit.algorithms.torch_inside import stop_workers
from ftkit.data.lanes.dataset import Lanes
from ftkit.data.lanes.reader import SLICE_S, LaneReader, Loaded
from ftkit.data.lanes.table import SHORT_REPLAY, LaneCursor, Owner, Point
from ftkit.data.randomness import Randomness, seeded_generator
from ftkit.data.sources.prefetch import WorkerInit
from ftkit.data.torch_inside import outside_of_worker
from ftkit.errors import DataError

_OPTIONS = ("pin_memory", "pin_memory_device", "timeout", "multiprocessing_context")
_MOST_STRIDES = 4
"""How far a cursor may lag behind a shared reader before it gets one of its own."""
_CLOSE_S = 1.0
"""How long a worker may take to finish its batch before it is stopped."""


@dataclass(eq=False)
class OpenLane:
    """The batches of one lane that are loaded and not committed yet. Several cursors may take from them."""

    worker: LaneWorker
    start: tuple[int, LaneCursor, int]
    """The arguments of `LaneReader.read`."""
    reached: int
    """The position of the next batch to load."""
    wanted: int
    """The position of the furthest batch that the script has needed."""
    seeks: bool
    """Whether the first batch is missing, and the steps should not wait for it."""
    loaded: dict[int, Loaded] = field(default_factory=dict)
    replayed: int = 0
    """The position that the replay has reached, or 0 if that was reported already."""
    served_at: float = 0.0
    end: Loaded | None = None
    serial: int = field(default_factory=itertools.count().__next__)

    def serves(self, cursor: LaneCursor, size: int) -> bool:
        """Return whether the cursor's batch of `size` samples is loaded, or is at most one stride away."""
        is_near = cursor.position in range(self.reached, self.reached + cursor.stride * size, size)
        return self.start[1].number == cursor.number and (is_near or cursor.position in self.loaded)


class _Readers(Dataset[Any]):
    """The open lanes of one process. An index is a request for the next batch of one of them."""

    def __init__(self, reader: LaneReader) -> None:
        self._reader = reader
        self._open: dict[int, Iterator[Loaded | int]] = {}

    def __getitem__(self, request: Any) -> Loaded | int | None:
        if request is None:
            return None
        serial, start, live = request
        self._open = {number: lane for number, lane in self._open.items() if number in live}
        with outside_of_worker():  # `datasets` shuffles differently in a worker.
            return next(self._open.setdefault(serial, self._reader.read(*start)))


def _unchanged(item: Any) -> Any:
    return item


def _init_worker(init: Callable[[int], None], number: int, _: int) -> None:
    init(number)


class LaneWorker:
    """Loads the batches of some lanes. Without `num_workers`, it does so only while the caller waits."""

    def __init__(self, loader: Any, reader: LaneReader, number: int) -> None:
        self.lanes: list[OpenLane] = []
        self._size = reader.batch_size or 1
        self._ahead = (loader.prefetch_factor or 0) * self._size
        self._changed = threading.Condition()
        self._is_closed = False
        self._requests: list[Any] = [None] * bool(loader.num_workers)
        self._results = iter(
            DataLoader(
                _Readers(reader),
                batch_size=None,
                sampler=iter(self._requests.pop, ...),
                collate_fn=_unchanged,
                num_workers=min(loader.num_workers, 1),
                prefetch_factor=1 if loader.num_workers else None,
                worker_init_fn=partial(_init_worker, WorkerInit(loader.worker_init_fn), number),
                generator=seeded_generator(number),
                **{name: getattr(loader, name) for name in _OPTIONS},
            )
        )
        self._thread = None
        if loader.num_workers:
            self._thread = threading.Thread(target=self._run, name="ftkit-lanes", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closed or self._hungry())
                if self._is_closed:
                    return
                lane = min(self._hungry(), key=lambda lane: lane.served_at)
            lane.served_at = time.monotonic()
            self._load(lane)

    def _hungry(self) -> list[OpenLane]:
        return [
            lane
            for lane in self.lanes
            if not lane.end
            and lane.reached <= lane.wanted + self._ahead + (lane.start[1].stride - 1) * self._size
        ]

    def _load(self, lane: OpenLane) -> None:
        """Load a lane's next batch, or replay one slice."""
        self._requests[:] = None, (lane.serial, lane.start, {other.serial for other in [*self.lanes]})
        try:
            if self._thread is None:
                with Randomness(()).using({}):
                    found = next(self._results)
            else:  # torch sends a request only when it returns the result of the previous one.
                _, found = itertools.islice(self._results, 2)
        except Exception as error:
            found = Loaded(error=f"a worker that reads lanes has failed: {error!r}")
        with self._changed:
            if isinstance(found, int):
                lane.replayed = found
            elif found.point:
                lane.loaded[lane.reached] = found
                lane.reached += self._size
            else:
                lane.end = found
            lane.seeks &= isinstance(found, int)
            self._changed.notify_all()

    def set_lanes(self, lanes: list[OpenLane]) -> None:
        """Read these lanes from now on, and close all others."""
        with self._changed:
            self.lanes = lanes
            self._changed.notify_all()

    def seek(self, lane: OpenLane, *, waits: bool) -> None:
        """Give a lane one slice of time to replay. A worker process needs none, unless the caller `waits`."""
        if self._thread is None:
            self._load(lane)
        elif waits:
            with self._changed:
                self._changed.wait_for(lambda: not lane.seeks, SLICE_S)

    def get(self, lane: OpenLane, position: int, on_replay: Callable[[OpenLane], None]) -> Loaded:
        """Wait for the batch at `position`, or for the lane's end. A retry may replay the lane meanwhile."""
        with self._changed:
            lane.wanted = max(lane.wanted, position)
            self._changed.notify_all()
            while lane.reached <= position and not lane.end:
                if self._thread is None:
                    self._load(lane)
                else:
                    self._changed.wait()
                on_replay(lane)
            return lane.loaded.get(position) or lane.end or lane.loaded[position]

    def close(self) -> None:
        """Stop the worker process."""
        self._is_closed = True
        self.set_lanes([])
        if self._thread is not None:
            self._thread.join(_CLOSE_S)
        stop_workers(self._results)


class Pool:
    """The workers of one rank, and the lanes that they read. One worker more opens the next lane ahead."""

    def __init__(self, loader: Any, lanes: Lanes, on_progress: Callable[[int, int], None]) -> None:
        self._on_progress = on_progress
        self._loader = loader
        self._size = loader.batch_size or 1
        self._stream = lanes
        self._workers: list[LaneWorker] = []
        self._lanes: dict[int, OpenLane] = {}
        self._owned: Mapping[int, LaneCursor] = {}
        self._spare = Loaded()
        self._first_filler = 0
        self.epoch = self._block = -1

    def begin(self, epoch: int, block: int) -> None:
        """Read the lanes of this epoch from now on."""
        loader = self._loader
        if (epoch, block) != (self.epoch, self._block):
            self.release({})
            if not loader.persistent_workers:
                self.close()
        if not self._workers:
            reader = LaneReader(self._stream, loader.batch_size, loader.drop_last, loader.collate_fn)
            self._workers = [LaneWorker(loader, reader, number) for number in (*range(loader.num_workers), 0)]
        self.epoch = epoch
        self._block = block

    def _open(self, key: int, cursor: LaneCursor, *, seeks: bool) -> None:
        self._drop(key)
        worker = min(self._workers, key=lambda worker: sum(not lane.end for lane in worker.lanes))
        self._lanes[key] = OpenLane(
            worker, (self.epoch, cursor, self._block), cursor.position, cursor.position, seeks
        )
        worker.set_lanes([*worker.lanes, self._lanes[key]])

    def _drop(self, key: int) -> None:
        if (lane := self._lanes.pop(key, None)) and lane not in self._lanes.values():
            lane.worker.set_lanes([other for other in lane.worker.lanes if other is not lane])

    def _is_open(self, key: int, cursor: LaneCursor) -> bool:
        return key in self._lanes and self._lanes[key].serves(cursor, self._size)

    def _share(self, key: int, cursor: LaneCursor) -> bool:
        """Let a cursor take its batches from a reader of the same lane, and return whether one is near."""
        self._drop(key)
        lanes = (lane for worker in self._workers for lane in worker.lanes)
        if found := next((lane for lane in lanes if lane.serves(cursor, self._size)), None):
            self._lanes[key] = found
        return found is not None

    def _report_replay(self, lane: OpenLane) -> None:
        if lane.replayed:
            self._on_progress(lane.replayed // self._block, lane.reached // self._block)
            lane.replayed = 0

    def borrow(self, key: int, cursor: LaneCursor) -> Any:
        """Return the batch at another rank's cursor, or None after one slice of the replay to it."""
        key = -1 - key  # The next commit closes the lane.
        if not self._is_open(key, cursor):
            self._open(key, cursor, seeks=True)
        lane = self._lanes[key]
        if lane.seeks:
            lane.worker.seek(lane, waits=True)
            self._report_replay(lane)
        return None if lane.seeks else self.load(key, cursor.position, cursor.position)[0].batch

    def ready(self, cursors: Mapping[int, LaneCursor], moved: list[int], *, needs_all: bool) -> list[int]:
        """Open the rank's lanes, and return the keys of those that do not replay in the background.

        The steps wait for a short replay of a `moved` lane, so that a job without faults is reproducible.
        """
        self._owned = cursors
        # The first cursor of a split lane opens the reader for all.
        for key, cursor in sorted(cursors.items(), key=lambda item: item[1].stride > 1 and item[1].position):
            if not (self._is_open(key, cursor) or (cursor.stride > 1 and self._share(key, cursor))):
                is_short = key in moved and cursor.replay <= SHORT_REPLAY * self._block
                self._open(key, cursor, seeks=needs_all or (cursor.position > 0 and not is_short))
        if late := [self._lanes[key] for key in cursors if self._lanes[key].seeks]:
            late[0].worker.seek(late[0], waits=needs_all or len(late) == len(cursors))
        for lane in late:
            self._report_replay(lane)
        found = [key for key in cursors if not self._lanes[key].seeks]
        return [] if needs_all and len(found) < len(cursors) else found

    def load(self, key: int, position: int, following: int) -> tuple[Loaded, bool]:
        """Return a batch, and whether the lane ends before `following`. An error waits for its turn."""
        lane = self._lanes[key]
        loaded = lane.worker.get(lane, position, self._report_replay)
        if loaded.error:
            for one in [one for one, other in self._lanes.items() if other is lane]:
                self._drop(one)  # A script that catches the error reads the lane again.
            raise loaded.kind(loaded.error)
        after = lane.worker.get(lane, following, self._report_replay)
        return loaded, not (after.point or after.error)

    def keep(self, batch: Any) -> None:
        """Use a committed batch as the filler from now on."""
        self._spare = Loaded(batch, Point())

    def replace_filler(self) -> None:
        """Take the next filler from another lane."""
        self._spare = Loaded()
        self._first_filler += 1

    def filler(self, me: Owner) -> Any:
        """Return this rank's latest committed batch, or else the first batch of any lane."""
        for number in range(self._stream.num_lanes + 1):
            if self._spare.point:
                return self._spare.batch
            self._open(
                -1, LaneCursor((self._first_filler + number) % self._stream.num_lanes, me), seeks=False
            )
            self._spare, _ = self.load(-1, 0, 0)
            self._drop(-1)
        raise DataError("no lane of the stream has a batch")

    def release(self, cursors: Mapping[int, LaneCursor]) -> None:
        """Free the batches before these committed cursors, and close the lanes that have ended or moved."""
        for key in [key for key in self._lanes if key not in cursors or key not in self._owned]:
            self._drop(key)
        first: dict[OpenLane, int] = {}
        for key in sorted(self._lanes, key=lambda key: -cursors[key].position):
            lane, cursor = self._lanes[key], cursors[key]
            # A cursor with a shorter stride falls behind. The batches in between would fill the memory.
            lags = lane.wanted - cursor.position > _MOST_STRIDES * cursor.stride * self._size
            if lags and lane in first and not lane.end:
                self._drop(key)
            else:
                first[lane] = cursor.position
        for lane, position in first.items():
            for at in [at for at in [*lane.loaded] if at < position]:
                del lane.loaded[at]

    def close(self) -> None:
        """Stop all workers."""
        self.release({})
        while self._workers:
            self._workers.pop().close()
