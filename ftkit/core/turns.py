"""Decide when a replica may join a training loop that alternates between optimizers, as in a GAN.

A joining replica starts at the top of the loop, with the first optimizer. If its peers continued with the
second optimizer, the replicas would average the gradients of different parameters. A script that counts its
iterations declares that top, and may then also step one optimizer many times, as in PPO. So may the
body of a data loop within `epochs` or Lightning, which is expected to do so as often as for recent batches.

A job *measures* its first batch. That batch has a savepoint, but is expected to make one update, as in most
scripts. It *overruns* if a second step begins in it. A join or an exit that was agreed too early then repeats
the batch.

All guesses about the updates of an iteration are in this module. `Iteration` owns its object.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakSet

PATIENCE = 100
"""For how many optimizer steps a joining replica waits for a new iteration of the training loop.

The limit is needed because the script may never return to its first optimizer.
"""
ALONE = 20
"""For how many optimizer steps a join is delayed while only one of several optimizers has stepped.

This limit is lower than `PATIENCE`, because such a script may never alternate between its optimizers. It may
be training two models one after the other.
"""
RECENT = 64
"""How many recent optimizer steps are used to predict the end of a loop iteration.

A script may run an extra optimizer step in only some iterations. ftkit therefore assumes that an iteration
has ended only if none of the recent iterations continued past the same point.
"""


class Turns:
    """Learns the order in which a script calls its optimizers.

    For example, a GAN steps the discriminator and then the generator. A new replica must join at the start of
    that cycle, not in its middle.
    """

    def __init__(self) -> None:
        self.following = 0
        """How far into the loop iteration the next optimizer step is expected to be.

        0 means that the step starts a new iteration. New replicas may join only then.
        """
        self._knows_top = False
        """Whether the training loop has ever returned to its first optimizer after using another one."""
        self.optimizers: WeakSet[object] = WeakSet()
        """The optimizers that each run a training step of their own, like the two optimizers of a GAN.

        The set holds only weak references.
        """
        self._first = 0
        self._place = (0, 0)
        """The current position in the training loop, as a pair.

        The first item is the id of the optimizer that stepped last. The second is how many times in a row it
        has stepped.
        """
        self._ends: dict[tuple[int, int], bool] = {}
        """For each position in the training loop, whether the iteration ended there the last time.

        `_place` describes how a position is represented.
        """
        self._goes_on: dict[tuple[int, int], int] = {}
        """For each position in the training loop, when an iteration last continued past that position.

        The values are counts of optimizer steps (`_num_votes`). `_place` describes how a position is
        represented.
        """
        self._num_votes = self._waits = 0
        self.is_declared = False
        """Whether the script counts its iterations, so that `restart` is called at the top of each."""
        self.lengths = [0] * 8
        """How many updates the recent counted iterations have committed. This is replicated.

        The longest one predicts the end of an iteration, because a join must be agreed in its last vote.
        """
        self.per_batch: list[int] = []
        """The same for the recent batches of a data loop, with the latest one last."""
        self._is_in_batch = self.is_measuring = self._first_goes_on = False
        self._num_taken = 0

    @property
    def has_top(self) -> bool:
        """Whether the script cycles through several optimizers, as a GAN does.

        The value becomes True once the first optimizer steps after another one. At the start of training,
        that cannot have happened yet. For the first `ALONE` steps, any script with several optimizers is
        therefore assumed to cycle.
        """
        if self.is_declared:
            return max(self.lengths) != 1 or self.following > 0
        if len(self.optimizers) < 2:
            return max(self.per_batch, default=1) > 1
        return self._knows_top or self._num_votes < ALONE

    def load(self, lengths: Sequence[int] | None, per_batch: Sequence[int]) -> None:
        """Take the replicated attributes from a peer or a checkpoint."""
        self.lengths[:] = lengths or self.lengths  # A savepoint may hold this list.
        self.per_batch = list(per_batch)

    def merge(self, optimizer: object) -> None:
        """Remove `optimizer` from the recorded order in which the script calls its optimizers.

        This is for an optimizer that shares its training step with another optimizer.
        """
        self.optimizers.discard(optimizer)
        if len(self.optimizers) < 2 and not (self.is_declared or self.has_top):
            self.following = 0

    def restart(self) -> None:
        """Record that the loop iteration has ended or was abandoned, so the next step begins a new one."""
        self.following = self._waits = self._num_taken = 0
        self._place = (0, 0)

    @contextmanager
    def declared(self) -> Iterator[None]:
        """Follow a loop whose iterations the script counts."""
        self.is_declared = True
        self.restart()
        try:
            yield
        finally:
            self.is_declared = False
            self.restart()

    def begin_batch(self, may_measure: Callable[[], bool]) -> None:
        """Record that the body of a data loop begins. `may_measure()` says if a savepoint is affordable."""
        self._is_in_batch = True
        self._num_taken = 0
        self.is_measuring = not self.per_batch and (self.has_top or may_measure())

    def begin_step(self) -> None:
        """Record that a step is about to begin, which shows whether the measured batch goes on."""
        if self.is_measuring and len(self.optimizers) < 2 and 0 < self._num_taken < PATIENCE:
            self.following = self._num_taken
            self._first_goes_on = True

    @property
    def has_overrun(self) -> bool:
        """Whether a further step has begun in the measured batch."""
        return self.is_measuring and self._first_goes_on and self._num_taken > 0

    def end_batch(self, *, is_whole: bool) -> None:
        """Record that such a body has ended, if one was running. `is_whole` means that no update failed."""
        if self._is_in_batch and is_whole:
            self.per_batch = [*self.per_batch[-7:], self._num_taken if self._num_taken < PATIENCE else 0]
        if self._is_in_batch and len(self.optimizers) < 2:  # Otherwise their order shows the iteration's end.
            self.restart()
        self._is_in_batch = self.is_measuring = False

    def commit(self, iteration: int) -> None:
        """Record that an update of a counted iteration is committed."""
        if self._num_taken:
            self.lengths[iteration % len(self.lengths)] = self._num_taken

    def take(self, optimizer: object) -> None:
        """Record that `optimizer` is stepping now, and predict whether a new loop iteration follows."""
        self._num_taken += 1
        if self.is_declared:
            self.following = 0 if self._num_taken == max(self.lengths) else self._num_taken
        elif len(self.optimizers) > 1:
            self._follow_order(optimizer)
        elif self._is_in_batch:
            expected = max(self.per_batch, default=PATIENCE if self._first_goes_on else 1)
            self.following = self._num_taken if self._num_taken < expected else 0

    def _completes_batch(self) -> bool:
        """Return whether this batch has had as many updates as the job's recent ones.

        A process that has just joined or resumed has not seen the order of the optimizers yet. Without this
        measurement, it could neither leave nor save at the end of its first iteration.
        """
        return self._is_in_batch and self._num_taken == max(self.per_batch, default=0)

    def _follow_order(self, optimizer: object) -> None:
        number = id(optimizer)
        (before, times) = self._place
        self._first = self._first or number
        self._num_votes += 1
        place = (number, min(times + 1, PATIENCE) if number == before else 1)
        self._ends[self._place] = ends = place == (self._first, 1)
        if not ends:
            self._goes_on[self._place] = self._num_votes
        self._knows_top = self._knows_top or (ends and before > 0)
        self._place = place
        has_ended = self._ends.get(place, number != self._first and self._completes_batch())
        is_end = has_ended and self._num_votes > self._goes_on.get(place, -RECENT) + RECENT
        self._waits = 0 if is_end else self._waits + 1
        patience = PATIENCE if place[0] != self._first or self._knows_top else ALONE
        self.following = self._waits if self._waits < patience else 0
