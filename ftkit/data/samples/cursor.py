"""Draw the samples of `ftkit.DataLoader` from a `Feed` whose positions are single samples.

This module does not depend on datasets, workers or tensors. `core/draw.py` decides who takes which sample,
`Feed.limited` when a loop ends early, and `left_out.py` whether the script has left out a batch.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from ftkit.core.draw import Part, SampleRule
from ftkit.core.ledger import Deal
from ftkit.core.place import Limit, Place, StreamPosition
from ftkit.data.discovery.read_ahead import ReadAhead
from ftkit.data.feed import Feed
from ftkit.data.samples.left_out import LeftOutWatch
from ftkit.data.samples.stream import Stream
from ftkit.data.samples.taken import Taken, check_group_rank, least_of
from ftkit.errors import ConfigError
from ftkit.manager import Manager, refusals_of, state_of
from ftkit.migrations import SAMPLES
from ftkit.runtime.feature import Poll

logger = logging.getLogger(__name__)

_SAME_SAMPLES = (
    "the ranks of this replica have equal weights, and ALL TRAIN ON THE SAME SAMPLES of %r. Pass "
    "replicated_ranks=True to the Manager to train as DDP does, or replicated_ranks=False if that is "
    "meant (docs/gpus.md#several-ranks-and-an-unsharded-model)"
)
_SAME_FOR_SHARDS = (
    "the %d ranks over which FSDP shards the model all train on the same samples of %r. To give each rank "
    "its own samples, pass their mesh to the loader (`mesh=`). If they are meant to share a batch, pass "
    "replicated_ranks=False to the Manager"
)


class Cursor(Feed):
    """Tracks how far the job has read through its training samples.

    The samples of all epochs form one sequence, which is called a stream. At the start of a step, all
    replicas are at the same position in the stream.

    There are two ways to accumulate gradients. With `accumulate` or `global_batch_size`, one call of `draw`
    returns all samples of the step. Without these options, a script that uses `no_sync()` may call `draw`
    several times in a step.

    Args:
        accumulate: the number of batches that each rank takes in a step.
        global_batch_size: the number of samples that all replicas together take in a step.
        gives_up: see `LeftOutWatch`.
        group_world_size: the number of ranks that split the batch of a replica group. By default,
            each rank that holds a copy of the model takes its samples as a replica does.
        name: distinguishes this stream from the job's other streams.
    """

    repeats_steps = True

    def __init__(
        self,
        manager: Manager,
        stream: Stream,
        *,
        batch_size: int,
        accumulate: int | None = None,
        global_batch_size: int | None = None,
        gives_up: bool = True,
        group_rank: int = 0,
        group_world_size: int | None = None,
        name: str = "data",
    ) -> None:
        counts = {"batch_size": batch_size, "accumulate": accumulate, "global_batch_size": global_batch_size}
        for what, number in counts.items():
            if number is not None and number < 1:
                raise ConfigError(f"{what} must be at least 1, not {number}")
        if accumulate is not None and global_batch_size is not None:
            raise ConfigError(
                "pass either global_batch_size or accumulate, not both; global_batch_size already "
                "determines the number of batches in a step"
            )
        self._by_copies = group_world_size is None
        group_world_size = 1 if group_world_size is None else group_world_size
        check_group_rank(group_rank, group_world_size)
        self.stream = stream
        self.batch_size = batch_size
        self._loop: int | None = None
        """The epoch of `manager.epochs` in which the latest draw was made, if any."""
        self.whole = accumulate is not None or global_batch_size is not None
        self._global_batch_size = global_batch_size
        self._group_rank = group_rank
        self._ranks = group_world_size
        self.takes = self._own = (accumulate or 1) * batch_size * group_world_size
        """How many samples each replica group takes in a step.

        If the groups ask for different numbers, all groups use the largest number.
        """
        self._least: int | None = None
        """The minimum size of a rank's non-empty batch, or None to derive it from the batch size.

        The value is set only if the replica groups are sharded differently. They may then have different
        numbers of ranks, and must agree on the minimum.
        """
        manager.register_state_dict_fn(name, self.load_state_dict, self._state_with_loop)
        super().__init__(manager, name, "samples", self._describe_left)
        self.watch = LeftOutWatch(manager, self, stream, is_whole=self.whole, gives_up=gives_up)
        self._runtime.add_feature(self.watch)
        self._read_ahead = ReadAhead(self._passes)
        self._runtime.add_feature(self._read_ahead)
        self._weighed = 0, 0
        """The attempt at a step and the draw that last set a weight. A peek must not set it twice."""

    @property
    def place(self) -> StreamPosition:
        """The samples that the whole job has trained on in committed steps."""
        return self.ledger.place.within

    @property
    def _planned_size(self) -> int:
        """The number of samples in a draw of the planned number of replicas."""
        return (
            self._global_batch_size or self.takes * self.takers_per_group * self._manager.planned_replicas()
        )

    @property
    def draws(self) -> list[Taken]:
        """This rank's draws in the running step. They are kept after the step, until the next draw."""
        return self.watch.draws

    @property
    def _loop_size(self) -> int | None:
        """The number of samples in the script's loop, or None if that loop is endless."""
        return self.stream.total if self._loop is None else self.stream.length

    def share_done(self, loop: int) -> float:
        """Return the share of this epoch of `manager.epochs` that the job has trained on."""
        return self.place.position / self.stream.length - loop

    def has_ended(self, loop: int) -> bool:
        """Return whether the data loop in this epoch of `manager.epochs` is complete."""
        place = self.ledger.place.continued_by(loop)
        return place.is_at_limit or place.within.position // self.stream.length > loop

    def _describe_left(self) -> str:
        place = self.ledger.place
        due = place.loop * self.stream.length + min(place.index * self._planned_size, self._loop_size or 0)
        left = due - self.place.num_trained - place.num_skipped
        return f"{left} samples" if place.limit and left > 0 else ""

    @property
    def _at_once(self) -> int:
        """The maximum number of samples that this rank loads as one batch.

        With `accumulate` or `global_batch_size`, this is `batch_size`. Otherwise the rank loads all of its
        samples from one call of `draw` together.
        """
        return self.batch_size if self.whole else -(-self.takes // self._ranks)

    @property
    def takers_per_group(self) -> int:
        """How many ranks of a group take their samples as if each were a replica."""
        return self._runtime.copies if self._by_copies else 1

    @property
    def finished(self) -> bool:
        """Whether the committed steps have used up the samples or the steps of all epochs, for certain."""
        place = self.ledger.place
        covers_all = self._loop is None and place.limit and place.limit.position == self.stream.total
        return (
            (covers_all and place.is_at_limit) or self.place.ended(self.stream.total)
        ) and self._runtime.counts

    def example(self) -> Taken:
        """Return the first batch of the data, without moving the job's position."""
        me = self._manager.replica_id, 0
        return Taken(Place(), [me], None, SampleRule(self.batch_size, self.batch_size, 1), me)

    def draw(self, loop: int | None = None) -> Taken | None:
        """Return this rank's samples from the next global batch, and begin a step if none is in progress.

        Several calls in one step (gradient accumulation) return consecutive batches. If a step is not
        committed, the same samples are drawn again and split among the new quorum's replicas. At the end of
        the stream, this method returns None and begins no step, because the other replicas may have exited
        already. Inside `manager.epochs`, `loop` is the current epoch.
        """
        self._loop = loop
        self._manager.finish_step()  # for a script that calls `should_commit` and updates the model itself
        while not self.finished:
            if self.watch.is_left_out():
                self.watch.give_up()
            self._runtime.start_step()
            start = self._start()
            if not start.within.ended(self.stream.total):
                return self._draw_at(start)
            if self.watch.is_open:
                if not (self.watch.lost or self.watch.lacks_gradients()):
                    break
                self.watch.give_up()
                continue
            # All remaining samples are skipped. A vote moves the position, so all members stop or none does.
            self._forget_draws()
            self.ledger.draw(start)
            self._passes.skip_gradients()
            if self._manager.should_commit():
                self._manager.finish_step()
        return None

    def _start(self) -> Place:
        """Return the place at which the next draw of the script's loop begins."""
        head = self.ledger.head
        start = head if self._loop is None else head.continued_by(self._loop)
        first = (self._loop or 0) * self.stream.length
        if first and self.stream.total is None and start.within == StreamPosition():
            # A loader that is first used in a later epoch must not catch up on the earlier passes.
            start = Place(0, StreamPosition(first), start.loop)
        is_late = head.limit is not None and start.within.position < first
        return self._limited(start, start.within.position if is_late else first, is_late=is_late)

    def _limited(self, start: Place, began: int, *, is_late: bool) -> Place:
        if (size := self._loop_size) is None:
            return start
        return self.limited(start, lambda: -(-size // self._planned_size), (0, began + size), is_late=is_late)

    def on_commit(self) -> None:
        """Advance past the step's samples. Those of a dead replica must not lengthen the loop by a step."""
        ledger = self.ledger
        if ledger.after is not None and ledger.lost_without(self._manager.members()):
            start = self._limited(
                ledger.deals[0].draw.start, (self._loop or 0) * self.stream.length, is_late=True
            )
            ledger.draw(replace(ledger.after, limit=start.limit))
        super().on_commit()

    def _draw_at(self, start: Place) -> Taken:
        per_group = self.takers_per_group
        size = per_group * self._ranks
        ranks = [(member, rank) for member in self._runtime.takers() for rank in range(size)]
        me = self._manager.replica_id, self._manager.settings.group_rank % per_group + self._group_rank
        count = self._global_batch_size or self.takes * len(ranks) // self._ranks
        rule = SampleRule(count, self._at_once, self._least or least_of(self._at_once), self._ranks)
        taken = Taken(start, ranks, self.stream.total, rule, me)
        self.watch.note_draw(taken)
        self._read_ahead.note_draw(self.name, ends=self._loop_size is not None)
        self.ledger.draw(start.drawn(taken.draw.after), Deal(taken.draw, self._label))
        key = self._passes.step, len(self.draws)
        is_fixed = self._global_batch_size is not None
        if (taken.draw.is_weighted or is_fixed) and key != self._weighed:
            self._weighed = key
            if self.watch.lost:  # This replica sends no weight, but its peers wait for one first.
                self._runtime.break_off_backward()
            self.bind(float(sum(one.weight for one in self.draws)), needs_all=is_fixed)
        return taken

    def _label(self, part: Part) -> str:
        return f"dataset indices {self.stream.indices(part.position)}"

    def rewind(self) -> None:
        """Put back the batches of the unfinished step, so that the next `draw` returns the same samples.

        The loader calls this when the script starts a new loop. If a backward pass has already begun, all
        replicas repeat the step.
        """
        if not self.watch.is_open:
            return
        if self._passes.num_begun:
            self.watch.give_up()  # an exception has ended the last iteration
        else:  # the script has only looked at a batch, which does not affect its peers
            self._read_ahead.note_peek()
            self._forget_draws()

    def _forget_draws(self) -> None:
        self.watch.forget()
        self.ledger.put_back()

    def opening_ballot(self) -> Poll:
        """Return how many samples this replica takes, in the first step of each quorum."""
        return Poll(
            [self._own, least_of(self._at_once), *super().opening_ballot().numbers], self._read_opening
        )

    def _read_opening(self, reduced: Sequence[int]) -> None:
        """Agree on the number of samples per step, if the groups may have different numbers of ranks."""
        takes, least, *rest = reduced
        if not self.watch.has_seen_step:
            self._refuse_equal_samples()
        self.takes = takes if takes and self.has_unequal_groups else self._own
        self._least = least if least and self.has_unequal_groups else None
        super()._read_opening(rest)

    def _refuse_equal_samples(self) -> None:
        shards = max((replica.num_shards for replica in self._passes.replicas), default=1)
        if self._ranks == 1 and shards > 1:
            if self._manager.settings.replicated_ranks is False:
                logger.warning(_SAME_FOR_SHARDS, shards, self.name)
            else:
                refusals_of(self._manager).add(_SAME_FOR_SHARDS % (shards, self.name))
        elif self._ranks == 1 and self._runtime.ranks_look_alike:
            refusals_of(self._manager).add(_SAME_SAMPLES % self.name)

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the position in the data, with the dataset length, `shuffle`, `seed` and `batch_size`."""
        state = self.stream.state_dict(self.place, self.batch_size)
        if (place := self.ledger.place).limit:
            # torch's distributed checkpoints cannot load into a state with more keys than they have stored,
            # so the place in the script's loop shares a key.
            state["batch_size"] = self.batch_size, place.loop, place.index, (*place.limit,)
        return state

    def _state_with_loop(self) -> dict[str, object]:
        place = self.ledger.place
        state = self.stream.state_dict(self.place, self.batch_size)
        limit = place.limit and [*place.limit]
        return SAMPLES.stamp(state | {"loop": place.loop, "index": place.index, "limit": limit})

    def load_state_dict(self, state: Any) -> None:
        """Load a saved data position. Raise `JobMismatch` if a peer's dataset or shuffling differs."""
        state = SAMPLES.read(state) if isinstance(state, dict) else state
        within = self.stream.place_of(state, self.name, state_of(self._manager).edits)
        if isinstance(state.get("batch_size"), tuple | list):
            state |= zip(("batch_size", "loop", "index", "limit"), state["batch_size"], strict=False)
        # The result of `state_dict` does not count the draws.
        loop, offset = (
            (0, within.position) if self.stream.total else divmod(within.position, self.stream.length)
        )
        index = state.get("index", offset // self._planned_size)
        limit = (
            Limit(*state["limit"]) if state.get("limit") and state["length"] == self.stream.length else None
        )
        self.ledger.move_to(Place(0, within, state.get("loop", loop), index, limit=limit))
        if state.get("batch_size") != self.batch_size:
            logger.warning(
                "the data loader %r has batch_size %s on this replica, but %s in the state that it loaded. "
                "That is fine after a restart from a checkpoint, but all replicas of a running job need "
                "the same batch size",
                self.name,
                self.batch_size,
                state.get("batch_size"),
            )
        self._forget_draws()
