"""Notice when a script leaves out a batch of `ftkit.DataLoader`, and make all replicas repeat the step.

On one replica, a script may fetch a batch and not train on it. The other replicas would then wait for that
replica's gradient. A batch that is left out again and again is skipped for good.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ftkit.core.draw import Part
from ftkit.core.ledger import TRIES
from ftkit.data.feed import Feed
from ftkit.data.samples.stream import Stream
from ftkit.data.samples.taken import Taken, spans_of
from ftkit.errors import FtkitError
from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.feature import Feature, Numbers, Poll

logger = logging.getLogger(__name__)

_SEVERAL = 1
_ONE = 2
"""The two ways in which a script can draw batches: several per step, or only one.

`LeftOutWatch._habit` holds one of these values.
"""

_ANY = 2**20
"""The initial value of `LeftOutWatch._together`.

At first, the watch does not know how often the script calls `backward()`. This large value turns off the
check for missing backward passes. The watch replaces the value after watching a step.
"""

_ALL_AT_ONCE = _ANY - 1
"""The value of `LeftOutWatch._together` for a script that runs one backward pass for all its batches."""


class LeftOutWatch(Feature):
    """Compares the batches that the script has received in a step with the passes that it has run.

    Args:
        manager: the manager of this replica.
        feed: the feed whose batches are watched.
        stream: the order of its samples.
        is_whole: whether one draw holds all batches of a step.
        gives_up: whether a second draw in a step may mean that the script has left out the first. Otherwise
            it is taken as gradient accumulation.
    """

    def __init__(
        self, manager: Manager, feed: Feed, stream: Stream, *, is_whole: bool, gives_up: bool
    ) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._feed = feed
        self._stream = stream
        self._is_whole = is_whole
        self._gives_up = gives_up
        self.draws: list[Taken] = []
        """This rank's draws in the running step, or in the latest one that has drawn."""
        self.is_open = False
        """Whether `draws` belong to the running step."""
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
        self._habit = 0
        """Whether the script drew one batch (`_ONE`) or several (`_SEVERAL`) in its last step.

        The watch uses this to tell gradient accumulation from a dropped batch. The value is 0 before the
        first step.
        """
        self._accumulates = False
        """Whether the script accumulates gradients by hand, without `no_sync()`.

        The replicas agree on this value. If it is True, a second batch in a step is normal and does not mean
        that the first batch was dropped.
        """
        self._together = _ANY
        """How many batches in a normal step are not directly followed by a call of `backward()`.

        For example, a script may add the losses of two batches and run one backward pass. The watch learns
        this number from earlier steps. A step that exceeds it has dropped a batch.
        """
        self._num_failed = 0
        """How many batches in a row this replica has not trained on."""
        self._passes.on_drop(self._hear_drop)

    @property
    def has_seen_step(self) -> bool:
        """Whether the script has ended a step that counts."""
        return bool(self._habit)

    def note_draw(self, taken: Taken) -> None:
        """Record a draw of the running step."""
        if not self.is_open:
            self.forget()
        self.draws.append(taken)
        self.is_open = True

    def forget(self) -> None:
        """Forget the draws, because they are put back."""
        self.draws = []
        self._handed = []
        self.is_open = False

    def hand_out(self, taken: Taken, part: Part, *, is_last: bool) -> None:
        """Record that the script is about to receive the micro-batch `part`.

        The watch later uses this record to find batches that had no backward pass.
        """
        self._handed.append((taken, part, self._passes.num_ended))
        self._num_forwards = self._passes.num_forwards
        self._passes.begin_batch(is_last=is_last, stands_in=not part.weight)

    def skip(self) -> None:
        """Skip the last batch permanently, so that no replica trains on it."""
        if self.is_open:
            self._skip([(taken, part) for taken, part, _ in self._handed[-1:]])

    def _skip(self, handed: list[tuple[Taken, Part]]) -> None:
        """Mark some micro-batches as never to be trained on, and make all replicas repeat the step.

        A replica with several ranks skips all of its samples in their draws. Without any micro-batch, it
        skips those of its last draw.
        """
        if handed and not self.draws[-1].is_split:
            spans = spans_of([part for _, part in handed])
        else:
            draws = {taken: None for taken, _ in handed} or self.draws[-1:]
            spans = spans_of([part for taken in draws for part in taken.of_group])
        self._feed.ledger.propose((0, span) for span in spans)
        text = f"the script has skipped dataset indices {self._stream.indices(spans)} of {self._feed.name!r}"
        self._runtime.log_event("skipped", text)
        self._lose("this replica has skipped a batch")

    def _without_pass(self) -> list[tuple[Taken, Part]]:
        """Return the micro-batches of this step that were not directly followed by a backward pass."""
        ended = [one[2] for one in self._handed] + [self._passes.num_ended]
        return [one[:2] for one, now in zip(self._handed, ended[1:], strict=True) if now == one[2]]

    def lacks_gradients(self) -> bool:
        """Return True if the script appears to have dropped a batch of this step.

        There are two signs. The script did not fetch all micro-batches, or it ran fewer backward passes than
        it usually does.
        """
        if not self._gives_up or self._passes.num_forwards == self._passes.num_ended == 0:
            return False
        drawn = len(self.draws[-1].parts) if self._is_whole else len(self.draws)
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

    def is_left_out(self) -> bool:
        """Return True if the script seems to have dropped its last batch.

        This is checked when the script asks for another batch in the same step. The script may have caught an
        exception and moved on. It may also be accumulating gradients, which does not count as dropping.
        """
        if not self.is_open:
            return False
        if self._is_whole:
            return True
        if not (self._gives_up and self._passes.watched):
            return self.lost
        if self._passes.by_hand or self._accumulates or not self._runtime.counts:
            return False  # the script continues to the end of its step, where the vote checks it
        # Without a forward pass the script may be reading ahead, unless it took one batch per step before.
        return self.lost or self._passes.num_forwards > self._num_forwards or self._habit == _ONE

    def give_up(self) -> None:
        """End the running step, whose last batch the script has left out, so that all replicas repeat it."""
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
        indices = [i for draw in self.draws for i in self._stream.indices(draw.mine)]
        what = f"samples {str(indices[:8])[1:-1]}{' …' if len(indices) > 8 else ''} of {self._feed.name!r}"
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
        if not self.is_open or self.lost:
            return
        if self.lacks_gradients():
            self._note_failure()
            self._lose("a batch of the step had no backward pass")
        elif self._passes.num_ended:
            self._together = self._num_together()

    def ballot(self) -> Numbers:
        """Return how the script combines its batches, so that the vote fails if one replica discards some."""
        has_trained = self.is_open and self._passes.num_ended and not self.lost
        return Numbers(position=self._together if has_trained else 0)

    def _hear_drop(self) -> None:
        """Abort the step if the script throws away gradients in the middle of accumulating them.

        This replica would need another backward pass to replace the gradients. The other replicas would not
        join that all-reduce, because they are already waiting to commit the step.
        """
        if self._accumulates and self.is_open:
            self.lost = True
            self._runtime.break_off_backward()

    def opening_ballot(self) -> Poll:
        """Return how the script accumulates gradients, in the first step of each quorum."""
        return Poll([self._habit, _ANY - self._together], self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        habit, known = reduced
        if habit:
            self._accumulates = habit == _SEVERAL
            if self._habit:  # otherwise this member has just joined
                self._habit = habit  # this member may have had a gradient when it skipped a batch
        if known:
            self._together = _ANY - known

    def on_commit(self) -> None:
        """Learn from the committed step."""
        if self.is_open:
            self._num_failed = 0
            self._note_habit()
        self.is_open = self.lost = False

    def _note_habit(self) -> None:
        if self.draws:
            self._habit = _SEVERAL if len(self.draws) > 1 and not self._passes.dropped else _ONE

    def on_abort(self) -> None:
        """Learn from a failed step, unless it does not count. The peers must adopt nothing from that."""
        self._note_habit()
        if not self._runtime.counts:
            self._habit = 0
            self._together = _ANY
            self._num_failed = 0
        self.is_open = self.lost = False
