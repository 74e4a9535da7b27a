"""Give a replica its assigned samples under LocalSGD or DiLoCo, and report its progress in each round.

This module is the counterpart of `cursor.py`, which serves synchronous training. The rules for
assigning samples are in `held.py`. Each round computes a new assignment. The training thread switches
to that assignment when it applies the round's result to the model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from ftkit.core.draw import SampleRule
from ftkit.core.place import Place, Span, StreamPosition, num_positions, slice_spans
from ftkit.data.samples.held import Allocation, HeldProgress
from ftkit.data.samples.stream import Stream, mixed
from ftkit.data.samples.taken import Taken, check_group_rank, least_of
from ftkit.errors import ConfigError, FtkitError, JobMismatch

_ENDLESS = 2**62
_MORE = 2
"""How far ahead a replica reserves samples, counted in intervals between synchronizations.

With this reserve, the replica can keep training if a synchronization is late.
"""


class Allocated(NamedTuple):
    """The assignment of samples to replicas after a synchronization, with a fingerprint of the dataset."""

    allocation: Allocation
    fingerprint: tuple[int, ...]
    """A fingerprint of the data, with which the replicas check that they all read the same samples.

    The first number encodes the total number of samples. The second is a hash of the dataset length,
    `shuffle` and `seed`. Both are zero while no replica uses ftkit's DataLoader.
    """

    @property
    def total(self) -> int | None:
        """The length of the stream, or None if it is endless."""
        return None if self.fingerprint[0] == _ENDLESS else self.fingerprint[0] - 1

    @property
    def finished(self) -> bool:
        """Whether all samples have been trained on, and the resulting updates have been averaged."""
        return self.fingerprint[0] > 0 and self.allocation.finished(self.total)


class SampleAllocator:
    """Supplies one replica with samples under LocalSGD or DiLoCo.

    Samples are assigned to the replicas once per synchronization round.
    """

    takers_per_group = 1

    def __init__(
        self,
        replica_id: str,
        num_fragments: int,
        wait: Callable[[], None],
        before_draw: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the allocator. `wait` is a function that blocks until the next round has finished."""
        self._replica_id = replica_id
        self._wait = wait
        self._before_draw = before_draw
        # Owned by the round thread, and equal on all members.
        self.allocated = Allocated(Allocation(), (0, 0))
        # Owned by the training thread.
        self._known = self.allocated
        """The training thread's view of which samples each replica has.

        It can lag behind `self.allocated`. It catches up when the result of a synchronization is applied to
        the model.
        """
        self._stream: Stream | None = None
        self.batch_size = self.takes = 0
        """How many samples a rank, and the whole replica, take for one batch."""
        self._slot = 0
        self._ranks = 1
        self.num_drawn = 0
        self.draws: list[Taken] = []
        """The batches that were drawn in the current inner step.

        The list is kept after the step ends, until the next call of `draw`.
        """
        self._step_is_over = False
        self._draws_per_step = 1
        """How many batches the last inner step has used."""
        self._mine = StreamPosition()
        """The samples that are reserved for this replica and have not been drawn yet.

        The ranges are stored in `self._mine.holes`, because a `StreamPosition` hands out those ranges first.
        """
        self._num_done = 0
        """How many of the drawn samples this replica is no longer responsible for.

        Each of these samples has either contributed to the global parameters, or was released to be drawn
        again after a model reset.
        """
        self._num_retried = 0
        """How many samples at the front of this replica's assignment were already in a dropped update."""
        self._before = 0
        self._marks = [0] * num_fragments
        """For each part of the model, how many samples had been drawn when that part was last averaged.

        The count is taken when the part is copied. Failed synchronizations do not count. The smallest entry
        is the number of samples whose updates have been averaged for the whole model.
        """
        # The round in progress.
        self._captured = (0, 0)
        self._report = HeldProgress(0, 0)

    # -- called by the loader --------------------------------------------------------------------------

    def open(
        self, stream: Stream, *, batch_size: int, group_rank: int, group_world_size: int
    ) -> SampleAllocator:
        """Start reading a DataLoader's samples. Raise `ConfigError` if another loader is already attached."""
        if self._stream is not None:
            raise ConfigError(
                "LocalSGD and DiLoCo support only one ftkit.DataLoader; use torch's DataLoader for any "
                "other data"
            )
        if batch_size < 1:
            raise ConfigError(f"batch_size must be at least 1, not {batch_size}")
        check_group_rank(group_rank, group_world_size)
        self._stream = stream
        self.batch_size = batch_size
        self._slot = group_rank
        self._ranks = group_world_size
        self.takes = batch_size * group_world_size
        return self

    def fingerprint(self) -> list[int]:
        """Return a fingerprint of this replica's dataset length, shuffling and number of epochs.

        The replicas compare fingerprints to detect different settings. A replica without ftkit's DataLoader
        returns zeros.
        """
        stream = self._stream
        if stream is None:
            return [0, 0]
        made_of = mixed(stream.length, int(stream.shuffle), stream.seed)
        return [_ENDLESS if stream.total is None else 1 + stream.total, made_of]

    @property
    def in_use(self) -> bool:
        """Whether the script reads its data through ftkit's DataLoader."""
        return self._stream is not None

    @property
    def place(self) -> StreamPosition:
        """How far the whole job has got through the data.

        A sample counts only after its update has been averaged with the other replicas.
        """
        return self._known.allocation.trained()

    @property
    def _num_in_step(self) -> int:
        """How many samples the script has drawn for an inner step that it has yet to make."""
        return 0 if self._step_is_over else sum(one.weight for one in self.draws)

    @property
    def num_applied(self) -> int:
        """How many of the drawn samples have entered an update."""
        return self.num_drawn - self._num_in_step

    @property
    def reached(self) -> int:
        """How many samples this replica knows to be trained on. Only a round completes the data."""
        place = self.place
        own = max(0, self.num_applied - self._num_done)
        averaged = place.num_trained + place.num_skipped
        return averaged + own - (own > 0 and averaged + own == self._known.total)

    @property
    def finished(self) -> bool:
        """Whether all samples have been trained on, and the resulting updates have been averaged.

        After a resume, the script may have more epochs than the checkpoint. The next round takes them over.
        """
        return self._known.finished and self.fingerprint()[0] <= self._known.fingerprint[0]

    def draw(self) -> Taken | None:
        """Return this replica's next batch, or None when the whole job has finished.

        If the replica has no samples left, this method waits for a synchronization round to assign more.
        Such waits occur at the start and the end of training, and when a round is very late.
        """
        self._before_draw()
        while not (ended := self._known.allocation.place.ended(self._known.total)) or not self._mine.holes:
            if self.finished:
                return None
            if num_positions(self._mine.holes) >= self.takes:
                break
            self._wait()
        ranks = [(self._replica_id, rank) for rank in range(self._ranks)]
        rule = SampleRule(self.takes, self.batch_size, least_of(self.batch_size), self._ranks)
        total = self._mine.position if ended else None
        drawn = Taken(Place(0, self._mine), ranks, total, rule, ranks[self._slot])
        self._mine = drawn.draw.after
        self.num_drawn += drawn.weight
        if self._step_is_over:
            self.draws = []
            self._step_is_over = False
        self.draws.append(drawn)
        return drawn

    def state_dict(self) -> dict[str, object]:
        """Return the job's position in the data. Synchronous training saves it in the same format."""
        assert self._stream is not None, "only a loader calls this, after open()"
        return self._stream.state_dict(self.place, self.batch_size)

    def load_state_dict(self, state: object) -> None:
        """Load a saved position in the data. Call this before local training begins.

        If `DiLoCo.load_state_dict` has already loaded an assignment of samples, that assignment is kept,
        because it is more precise than the position. A different dataset length, `shuffle` or `seed` raises
        `JobMismatch`.
        """
        assert self._stream is not None, "only a loader calls this, after open()"
        place = self._stream.place_of(state, "data")
        if self._known.allocation.held:
            raise FtkitError(
                "load the DataLoader's state before you enter the `with` block of LocalSGD or DiLoCo"
            )
        if self.allocated.allocation.held:
            return
        self._known = self.allocated = Allocated(Allocation(place), self.allocated.fingerprint)

    # -- around a round, on the training thread --------------------------------------------------------

    def end_step(self) -> None:
        """Record that an optimizer step has used the samples that were drawn last."""
        self._step_is_over = True
        self._draws_per_step = max(1, len(self.draws))

    def put_back(self) -> None:
        """Hand out the samples of the current inner step again, unless a round has already counted them."""
        self.num_drawn = max(self.num_applied, self._captured[1], self._before)
        self._take_over(self._known)

    def mark(self, fragment: int, interval: int) -> None:
        """Note how many samples have been drawn when a part of the model is copied for averaging.

        `fragment` is the index of that part. `interval` is the number of optimizer steps between two
        synchronizations.

        A sample counts as trained only after every part of the model has been averaged. From these counts,
        the method prepares this replica's progress report for the other replicas.

        The replica asks for the samples of whole inner steps. If its share of the data ended within a step
        that accumulates gradients, that step's update would need a further round.
        """
        self._captured = fragment, self.num_drawn
        marks = [*self._marks[:fragment], self.num_drawn, *self._marks[fragment + 1 :]]
        per_step = max(self._draws_per_step * self.takes, self._num_in_step, 1)
        ahead = max(interval * self.takes, self.num_drawn - self._before)
        steps_ahead = -(-ahead // per_step)
        wants = self.num_applied - min(marks) + _MORE * steps_ahead * per_step
        self._report = HeldProgress(min(marks) - self._num_done, wants, per_step)

    def merge(self, allocated: Allocated, *, is_dropped: bool = False) -> None:
        """Switch to the samples that the latest synchronization has assigned to this replica.

        The training thread calls this when it applies the result of that synchronization to the model.
        """
        fragment, drawn = self._captured
        self._marks[fragment] = drawn
        done = self.report(is_dropped=is_dropped).done
        if is_dropped:
            self._num_retried = max(self._num_retried, drawn - self._num_done)
        self._num_retried = max(0, self._num_retried - done)
        self._num_done += done
        self._before = drawn
        self._take_over(allocated)

    def adopt(self, allocated: Allocated) -> None:
        """Start over with the samples that `allocated` assigns to this replica.

        This is called when the model has been reset to the shared weights. The training since the last
        synchronization is lost, so its samples may be drawn again.
        """
        self._marks = [self.num_drawn] * len(self._marks)
        self._num_done = self._before = self.num_drawn
        self._take_over(allocated)

    def _take_over(self, allocated: Allocated) -> None:
        self._known = allocated
        allocation = allocated.allocation
        held = slice_spans(allocation.held.get(self._replica_id, ()), self.num_drawn - self._num_done)
        self._mine = StreamPosition(allocation.place.position, held)

    # -- a round, on the round thread --------------------------------------------------------------------

    def asks(self) -> bool:
        """Return True if the job uses ftkit's DataLoader, but no samples are assigned to this replica.

        A replica that has just joined is in this state. It needs a synchronization before it can train.
        """
        return self.allocated.fingerprint[0] > 0 and not self.allocated.allocation.held.get(self._replica_id)

    def agree(self, fingerprint: Sequence[int]) -> bool:
        """Check that this replica reads the same stream of samples as the other replicas.

        `fingerprint` identifies the job's data settings. A replica without ftkit's DataLoader always
        passes the check. The result is True if any replica uses that loader.
        """
        if self._stream is not None and list(fingerprint) != self.fingerprint():
            raise JobMismatch(
                "the replicas' DataLoaders have different settings, so some samples would be used twice "
                "and others never; give all replicas the same dataset, seed, shuffle and epochs"
            )
        self.allocated = self.allocated._replace(fingerprint=tuple(fingerprint))
        return fingerprint[0] > 0

    def report(self, *, is_dropped: bool = False) -> HeldProgress:
        """Return how many samples this replica has finished, and how many it wants to have reserved.

        If its update `is_dropped`, the samples stay assigned and are trained on again. Those that were in a
        dropped update before are skipped, because a bad sample would otherwise return for ever.
        """
        if not is_dropped:
            return self._report
        skipped = min(self._captured[1] - self._num_done, self._num_retried)
        return self._report._replace(done=skipped, skipped=skipped)

    def next(self, reports: Mapping[str, HeldProgress]) -> None:
        """Compute the next assignment of samples from the progress reports of all replicas."""
        self.allocated = self.allocated._replace(
            allocation=self.allocated.allocation.next(reports, self.allocated.total)
        )

    # -- the state that members share --------------------------------------------------------------------

    def save(self) -> dict[str, object]:
        """Return which samples are assigned to each replica, for a checkpoint or a joining replica."""
        allocation, fingerprint = self.allocated
        place, held = msgspec.to_builtins((allocation.place, allocation.held))
        return {"words": list(fingerprint), **place, "held": held}

    def load(self, state: dict[str, Any]) -> None:
        """Load an assignment of samples that `save` returned."""
        held = msgspec.convert(state["held"], dict[str, tuple[Span, ...]])
        self.allocated = Allocated(
            Allocation(msgspec.convert(state, StreamPosition), held), tuple(state["words"])
        )
