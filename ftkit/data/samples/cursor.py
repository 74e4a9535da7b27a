"""Draw the samples of `ftkit.DataLoader`, and notice when the script leaves out a batch.

This module does not depend on datasets, workers or tensors. `core/draw.py` decides who takes which sample.

On one replica, a script may fetch a batch and not train on it. The other replicas would then wait for that
replica's gradient, so the step is aborted and all replicas repeat it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ftkit.core.draw import Part, SampleRule
from ftkit.core.ledger import TRIES, Deal
from ftkit.core.place import Place, StreamPosition
from ftkit.data.discovery.read_ahead import ReadAhead
from ftkit.data.feed import Feed
from ftkit.data.samples.stream import Stream
from ftkit.data.samples.taken import Taken, check_group_rank, least_of, spans_of
from ftkit.errors import ConfigError, FtkitError
from ftkit.loop.pace import Batch
from ftkit.manager import Manager, loops_of, state_of
from ftkit.migrations import SAMPLES
from ftkit.runtime.feature import Numbers, Poll
from ftkit.telemetry.audible import AboutResult, ResultLogger

logger = ResultLogger(__name__)

_SAME_SAMPLES = AboutResult(
    "the ranks of this replica group have equal weights, and ALL TRAIN ON THE SAME SAMPLES of %r. Pass "
    "replicated_ranks=True to the Manager to train as DDP does, or replicated_ranks=False to turn this "
    "warning off (docs/sharding.md#several-ranks-and-an-unsharded-model)"
)

_SEVERAL = 1
_ONE = 2
"""The two ways in which a script can draw batches: several per step, or only one.

`Cursor._habit` holds one of these values.
"""

_ANY = 2**20
"""The initial value of `Cursor._together`.

At first, the cursor does not know how often the script calls `backward()`. This large value turns off the
check for missing backward passes. The cursor replaces the value after watching a step.
"""

_ALL_AT_ONCE = _ANY - 1
"""The value of `Cursor._together` for a script that runs a single backward pass for all batches of a step."""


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
        """Create the cursor.

        A script may ask for a second batch without calling `optimizer.step()` for the first, for example
        after catching an exception. With `gives_up=True`, the cursor watches for this case and makes all
        replicas repeat the step. With `gives_up=False`, a second batch is taken as gradient accumulation.
        """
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
        self.draws: list[Taken] = []
        """The batches that this rank drew in the current step.

        The list is kept after the step ends, until the next call of `draw`.
        """
        self._handed: list[tuple[Taken, Part, int]] = []
        """The micro-batches that the script has received in this step, each with a counter.

        The counter is the number of backward passes that had finished at that time. If two entries in a row
        have the same counter, the script ran no backward pass between them.
        """
        self._num_forwards = 0
        """How many forward passes had run when the script received its latest micro-batch.

        If the count has grown since then, the script has run the model again.
        """
        self.lost = False
        """Whether the current step must be repeated because this replica has left out a batch.

        This happens if the script skips a batch, or receives a batch and does not train on it.
        """
        self.whole = accumulate is not None or global_batch_size is not None
        self._global_batch_size = global_batch_size
        self._gives_up = gives_up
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
        self._voted = False
        self._habit = 0
        """Whether the script drew one batch (`_ONE`) or several (`_SEVERAL`) in its last step.

        The cursor uses this to tell gradient accumulation from a dropped batch. The value is 0 before the
        first step.
        """
        self._accumulates = False
        """Whether the script accumulates gradients by hand, without `no_sync()`.

        The replicas agree on this value. If it is True, a second batch in a step is normal and does not mean
        that the first batch was dropped.
        """
        self._together = _ANY
        """How many batches in a normal step are not directly followed by a call of `backward()`.

        For example, a script may add the losses of two batches and run one backward pass. The cursor learns
        this number from earlier steps. A step that exceeds it has dropped a batch.
        """
        self._num_failed = 0
        """How many batches in a row this replica has not trained on."""
        manager.register_state_dict_fn(name, self.load_state_dict, self._state_with_loop)
        super().__init__(manager, name, "samples", self._describe_left)
        self._passes.on_drop(self._hear_drop)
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

    def has_ended(self, loop: int) -> bool:
        """Return whether the data loop in this epoch of `manager.epochs` is complete."""
        if self._manager.settings.planned_epochs:
            return self.ledger.place.continued_by(loop).index * self._planned_size >= self.stream.length
        return self.place.position // self.stream.length > loop

    def place_in_plan(self, later_epochs: int | None) -> Batch | None:
        """Return the place of the latest draw, if the number of replicas decides when its loop ends."""
        head = self.ledger.head
        stream = self.stream
        length = stream.total if self._loop is None else stream.length
        if length is None or self._manager.settings.planned_epochs:
            return None
        is_last = head.within.position >= length * ((self._loop or 0) + 1)
        planned = -(-length // self._planned_size)
        return Batch(head.index, planned, is_last, 0 if self._loop is None else later_epochs)

    def _describe_left(self) -> str:
        place = self.ledger.place
        length = self.stream.length
        most = length if self._loop is not None else self.stream.total
        in_loop = place.index * self._planned_size
        left = (
            place.loop * length + min(in_loop, most or in_loop) - self.place.num_trained - place.num_skipped
        )
        return f"{left} samples" if left > 0 else ""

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
        """Whether the committed steps have used up all samples of all epochs, for certain."""
        total = self.stream.total
        is_planned = total is not None and self._loop is None and self._manager.settings.planned_epochs
        is_due = is_planned and self.ledger.place.index * self._planned_size >= (total or 0)
        return (is_due or self.place.ended(total)) and self._runtime.counts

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
            if self._is_left_out():
                self._give_up()
            self._runtime.start_step()
            follows = bool(self.draws) and not self._voted
            start = self.ledger.head if loop is None else self.ledger.head.continued_by(loop)
            if loop and self.stream.total is None and start.within == StreamPosition():
                # A loader that is first used in a later epoch must not catch up on the earlier passes.
                start = Place(0, StreamPosition(loop * self.stream.length), loop)
            if not start.within.ended(self.stream.total):
                return self._draw_at(start)
            if follows:
                if not self.lost and not self._lacks_gradients():
                    break
                self._give_up()
                continue
            # All remaining samples are skipped. A vote moves the position, so all members stop or none does.
            self._forget_draws()
            self.ledger.draw(start)
            self._passes.skip_gradients()
            if self._manager.should_commit():
                self._manager.finish_step()
        return None

    def _draw_at(self, start: Place) -> Taken:
        if self._voted:
            self._forget_draws()
        per_group = self.takers_per_group
        size = per_group * self._ranks
        ranks = [(member, rank) for member in self._runtime.takers() for rank in range(size)]
        me = self._manager.replica_id, self._manager.settings.group_rank % per_group + self._group_rank
        count = self._global_batch_size or self.takes * len(ranks) // self._ranks
        rule = SampleRule(count, self._at_once, self._least or least_of(self._at_once), self._ranks)
        taken = Taken(start, ranks, self.stream.total, rule, me)
        self.draws.append(taken)
        self._read_ahead.note_draw(self.name, ends=self._loop is not None or self.stream.total is not None)
        self.ledger.draw(start.drawn(taken.draw.after), Deal(taken.draw, self._label))
        key = self._passes.step, len(self.draws)
        is_fixed = self._global_batch_size is not None
        if (taken.draw.is_weighted or is_fixed) and key != self._weighed:
            self._weighed = key
            if self.lost:  # This replica sends no weight, but its peers wait for one before any gradient.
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
        if self._voted or not self.draws:
            return
        if self._passes.num_begun:
            self._give_up()  # an exception has ended the last iteration
        else:  # the script has only looked at a batch, which does not affect its peers
            self._read_ahead.note_peek()
            self._forget_draws()

    def _forget_draws(self) -> None:
        self.draws = []
        self._handed = []
        self._voted = False
        self.ledger.put_back()

    # -- left-out batches ------------------------------------------------------------------------------

    def hand_out(self, taken: Taken, part: Part, *, is_last: bool) -> None:
        """Record that the script is about to receive the micro-batch `part`.

        The cursor later uses this record to find batches that had no backward pass.
        """
        self._handed.append((taken, part, self._passes.num_ended))
        self._num_forwards = self._passes.num_forwards
        self._passes.begin_batch(is_last=is_last, stands_in=not part.weight)

    def skip(self) -> None:
        """Skip the last batch permanently, so that no replica trains on it."""
        if not self._voted and self.draws:
            self._skip([(taken, part) for taken, part, _ in self._handed[-1:]])

    def _skip(self, handed: list[tuple[Taken, Part]]) -> None:
        """Mark some micro-batches as never to be trained on, and make all replicas repeat the step.

        A replica with several ranks skips all of its samples in their draws. Without any micro-batch, it
        skips those of its last draw.
        """
        if handed and self._ranks == 1:
            spans = spans_of([part for _, part in handed])
        else:
            draws = {taken: None for taken, _ in handed} or self.draws[-1:]
            spans = spans_of([part for taken in draws for part in taken.of_group])
        self.ledger.propose((0, span) for span in spans)
        text = f"the script has skipped dataset indices {self.stream.indices(spans)} of {self.name!r}"
        self._runtime.log_event("skipped", text)
        self._lose("this replica has skipped a batch")

    def _without_pass(self) -> list[tuple[Taken, Part]]:
        """Return the micro-batches of this step that were not directly followed by a backward pass."""
        ended = [one[2] for one in self._handed] + [self._passes.num_ended]
        return [one[:2] for one, now in zip(self._handed, ended[1:], strict=True) if now == one[2]]

    def _lacks_gradients(self) -> bool:
        """Return True if the script appears to have dropped a batch of this step.

        There are two signs. The script did not fetch all micro-batches, or it ran fewer backward passes than
        it usually does.
        """
        if not self._gives_up or self._passes.num_forwards == self._passes.num_ended == 0:
            return False
        drawn = len(self.draws[-1].parts) if self.whole else len(self.draws)
        return len(self._handed) < drawn or self._num_together() > self._together

    def _num_together(self) -> int:
        """Count the batches of this step after which the script did not call `backward()`.

        Two cases return a constant instead of a count. The result is `_ANY` if the step had no backward pass.
        It is `_ALL_AT_ONCE` if a single backward pass covered all of the step's several batches.
        """
        missing = len(self._without_pass())
        handed = len(self._handed)
        if 0 < missing >= handed - 1:
            return _ANY if missing == handed else _ALL_AT_ONCE
        return missing

    def _lose(self, why: str) -> None:
        self.lost = True
        self._manager.report_error(FtkitError(f"{why}, so all replicas repeat the step"), at_once=False)

    def _is_left_out(self) -> bool:
        """Return True if the script seems to have dropped its last batch.

        This is checked when the script asks for another batch in the same step. The script may have caught an
        exception and moved on. It may also be accumulating gradients, which does not count as dropping.
        """
        if self._voted or not self.draws:
            return False
        if self.whole:
            return True
        if not (self._gives_up and self._passes.watched):
            return self.lost
        if self._passes.by_hand or self._accumulates or not self._runtime.counts:
            return False  # the script continues to the end of its step, where the vote checks it
        # Without a forward pass the script may be reading ahead, unless it took one batch per step before.
        return self.lost or self._passes.num_forwards > self._num_forwards or self._habit == _ONE

    def _give_up(self) -> None:
        # If all members draw again, they accumulate by hand. Otherwise the peers wait for this one's vote.
        habit = self._habit if self.lost or self._without_pass() else _SEVERAL
        if not self.lost:
            self._note_failure()
        self._runtime.give_step_up("a batch was not followed by optimizer.step(), so the step is repeated")
        self._habit = habit

    def _note_failure(self) -> None:
        """Record that the script received a batch but did not train on it.

        At first, this only logs a warning. After `TRIES` failures in a row, the samples are skipped
        permanently.
        """
        self._num_failed += 1
        indices = [i for draw in self.draws for i in self.stream.indices(draw.mine)]
        what = f"samples {str(indices[:8])[1:-1]}{' …' if len(indices) > 8 else ''} of {self.name!r}"
        if self._num_failed < TRIES:
            logger.warning(
                "%s were drawn, but optimizer.step() did not follow, so they will be drawn again. To train "
                "on several batches in a step, pass `accumulate` to the DataLoader; to leave a batch out, "
                "call `skip()`",
                what,
            )
            return
        logger.warning(
            "%s were drawn %d times in a row without being trained on, so they are skipped permanently",
            what,
            TRIES,
        )
        self._skip(self._without_pass())
        self._together = _ANY  # if it happens again immediately, it is the script's normal behavior

    def on_vote(self) -> None:
        """Just before the commit, fail the step unless the script has trained on each of its batches."""
        if self._voted or not self.draws or self.lost:
            return
        if self._lacks_gradients():
            self._note_failure()
            self._lose("a batch of the step had no backward pass")
        elif self._passes.num_ended:
            self._together = self._num_together()

    def ballot(self) -> Numbers:
        """Return the position in the data. The step fails if the replicas' positions differ."""
        position = self.ledger.fingerprint
        if self.draws and self._passes.num_ended and not (self._voted or self.lost):
            position += self._together  # If only one replica discards batches, the vote fails.
        return Numbers(position=position)

    def _hear_drop(self) -> None:
        """Abort the step if the script throws away gradients in the middle of accumulating them.

        This replica would need another backward pass to replace the gradients. The other replicas would not
        join that all-reduce, because they are already waiting to commit the step.
        """
        if self._accumulates and self.draws and not self._voted:
            self.lost = True
            self._runtime.break_off_backward()

    def opening_ballot(self) -> Poll:
        """Return how this replica reads the data, in the first step of each quorum."""
        own = self._own, least_of(self._at_once), self._habit, _ANY - self._together
        return Poll([*own, *super().opening_ballot().numbers], self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        """Agree on the number of samples per step, and on how the script accumulates gradients.

        Each replica also tells the others which samples it has skipped, so that nobody draws those samples
        again.
        """
        takes, least, habit, known, *rest = reduced
        if not self._habit:
            self._warn_of_equal_samples()
        self.takes = self._own
        self._least = None
        if self._runtime.shardings_differ():  # replica groups may have different numbers of ranks
            self.takes = takes or self._own
            self._least = least or None
        if habit:
            self._accumulates = habit == _SEVERAL
            if self._habit:  # otherwise this member has just joined
                self._habit = habit  # this member may have had a gradient when it skipped a batch
        if known:
            self._together = _ANY - known
        super()._read_opening(rest)

    def _warn_of_equal_samples(self) -> None:
        shards = max((replica.num_shards for replica in self._passes.replicas), default=1)
        if self._ranks == 1 and shards > 1:
            logger.warning(
                AboutResult(
                    "the %d ranks over which FSDP shards the model all train on the same samples of %r; to "
                    "give each rank its own samples, pass their mesh to the loader (`mesh=`)"
                ),
                shards,
                self.name,
            )
        elif self._ranks == 1 and self._runtime.ranks_look_alike:
            logger.warning(_SAME_SAMPLES, self.name)

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the position in the data, with the dataset length, `shuffle`, `seed` and `batch_size`."""
        state = self.stream.state_dict(self.place, self.batch_size)
        if self._manager.settings.planned_epochs:
            # torch's distributed checkpoints cannot load into a state with more keys than they have stored,
            # so the place in the script's loop shares a key.
            state["batch_size"] = self.batch_size, self.ledger.place.loop, self.ledger.place.index
        return state

    def _state_with_loop(self) -> dict[str, object]:
        place = self.ledger.place
        state = self.stream.state_dict(self.place, self.batch_size)
        return SAMPLES.stamp(state | {"loop": place.loop, "index": place.index})

    def load_state_dict(self, state: Any) -> None:
        """Load a saved data position. Raise `JobMismatch` if a peer's dataset or shuffling differs."""
        state = SAMPLES.read(state) if isinstance(state, dict) else state
        within = self.stream.place_of(state, self.name, state_of(self._manager).edits)
        if isinstance(state.get("batch_size"), tuple | list):
            state = state | dict(zip(("batch_size", "loop", "index"), state["batch_size"], strict=True))
        # The result of `state_dict` does not count the draws.
        loop, offset = (
            (0, within.position) if self.stream.total else divmod(within.position, self.stream.length)
        )
        index = state.get("index", offset // self._planned_size)
        self.ledger.move_to(Place(0, within, state.get("loop", loop), index))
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

    def on_update(self) -> None:
        """Let the schedulers wait if a dead replica's samples need a step beyond the plan."""
        if self._loop is None and self.ledger.lost_without(self._manager.members()):
            loops_of(self._manager).pace.extend()

    def on_commit(self) -> None:
        """Advance the position past the samples of the committed step."""
        if self.ledger.after is not None:
            self._num_failed = 0
            self._note_habit()
        super().on_commit()
        self._voted = True
        self.lost = False

    def _note_habit(self) -> None:
        if self.draws:
            self._habit = _SEVERAL if len(self.draws) > 1 and not self._passes.dropped else _ONE

    def on_abort(self) -> None:
        """Forget the draws of a failed step, so that its samples are drawn again."""
        self._note_habit()
        if not self._runtime.counts:  # The peers must not adopt anything from it.
            self._habit = 0
            self._together = _ANY
            self._num_failed = 0
        super().on_abort()
        self._voted = True
        self.lost = False
