"""Move a replicated place through a stream of samples: forward on commit, and only then.

The place is part of the state that a healing member receives. It follows from the state before, from who
began the step and who committed it, which all members see alike. It knows nothing of datasets, workers or
tensors; the arithmetic is in `stream`.

A script may leave a batch out, on one replica only. The others wait for its gradient then, so the step is
given up, and all repeat it. What nobody is to train on must be known to all: they tell each other in the
first step of each epoch, since a step that is given up ends one.
"""

from __future__ import annotations

import logging
from typing import Any

from ftkit.data.stream import Draw, Part, Span, Stream, StreamPosition, least_of
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, engine_of

logger = logging.getLogger(__name__)

_TRIES = 3
"""How often a replica gets a batch that it does not train on, before that is left out."""

_SEVERAL, _ONE = 1, 2
"""How many batches a replica takes in a step."""

_ANY = 2**20
"""How many batches of a step may go without a backward pass while nobody knows the script."""

_ALL_AT_ONCE = _ANY - 1
"""The same where all batches of a step have one pass together."""

_LENGTH_BITS = 20
"""Members tell each other a span as one number: its start, and in the lowest bits its length."""


class Cursor:
    """The place of a job in its stream, equal on all replicas at the start of each step.

    `group_rank` and `group_world_size` other than 0 and 1 make the ranks of a replica group split the
    group's batch among them. `name` tells several streams of one job apart.

    With `accumulate` (batches per rank) or `global_batch_size` (samples of all members) a draw is all that a
    step takes. Without them a script may draw several times in a step, if it accumulates under `no_sync()`.
    """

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
        group_world_size: int = 1,
        name: str = "data",
    ) -> None:
        """`gives_up`: a draw without a vote on the one before means that the script has left that out."""
        counts = {"batch_size": batch_size, "accumulate": accumulate, "global_batch_size": global_batch_size}
        for what, number in counts.items():
            if number is not None and number < 1:
                raise ConfigError(f"{what} must be at least 1, not {number}")
        if accumulate is not None and global_batch_size is not None:
            raise ConfigError("global_batch_size says how much is accumulated: leave out accumulate")
        if not 0 <= group_rank < group_world_size:
            raise ConfigError(f"group rank {group_rank} is not within a group of {group_world_size}")
        self.stream = stream
        self.batch_size = batch_size
        self.place = StreamPosition()
        """What the whole job has trained on, in committed steps."""
        self.draws: list[Draw] = []
        """What this rank has drawn in the current step; after the vote, until the next draw, in the last."""
        self._handed: list[tuple[Part, int]] = []
        """What the script has got of that, and how many backward passes had ended by then."""
        self._num_forwards = 0
        """How many forward passes had begun when the last part was handed out."""
        self.lost = False
        """Whether this replica has left out something in the running step, so that it is repeated."""
        self.whole = accumulate is not None or global_batch_size is not None
        self._manager = manager
        self._engine = engine_of(manager)
        self._global_batch_size = global_batch_size
        self._gives_up = gives_up
        self._group_rank = group_rank
        self._ranks = group_world_size
        self.takes = self._own = (accumulate or 1) * batch_size * group_world_size
        """How many samples each group takes in a step: as many as the one that would take most by itself."""
        self._least: int | None = None
        """Of those, how many a rank takes at least, where groups have different numbers of ranks."""
        self._name = name
        self._begun_by: tuple[str, ...] = ()
        self._voted = False
        self._after: StreamPosition | None = None
        """The place once the running step is committed; None: it moves nothing."""
        self._skipped: tuple[Span, ...] = ()
        """What this replica leaves out for good, until a committed step has told all members."""
        self._skipped_by_all: tuple[Span, ...] = ()
        self._habit = 0
        """How many batches this replica took in its last step (`_SEVERAL`, `_ONE`); 0: there was none."""
        self._accumulates = False
        """Whether all members take several in a step, though none of them within `no_sync()`."""
        self._together = _ANY
        """How many batches of a step have no backward pass of their own: the model gets several at once."""
        self._num_failed = 0
        """How many batches in a row were not trained on here."""
        manager.register_state_dict_fn(name, self.load_state_dict, self.state_dict)
        self._engine.passes.on_drop(self._hear_drop)
        self._engine.on_quorum(self._hear_members)
        manager.on_vote(self._check)
        manager.on_commit(self._commit)
        manager.on_abort(self._abort)

    @property
    def _at_once(self) -> int:
        """The most samples that this rank takes at once."""
        return self.batch_size if self.whole else -(-self.takes // self._ranks)

    @property
    def finished(self) -> bool:
        """Whether every sample of the stream has been committed."""
        return self.place.ended(self.stream.total)

    def draw(self) -> Draw | None:
        """Start the step if need be and take this rank's part of the next global batch.

        Several draws in one step (gradient accumulation) follow each other. After a failed vote the
        same positions are drawn again, split anew. None means that the stream has ended: then no step
        is started, since the peers may have left already.
        """
        self._manager.finish_step()  # of a script that asks `should_commit` and updates the model by itself
        while not self.finished:
            if self._is_left_out():
                self._give_up()
            self._manager.start_step()
            follows = bool(self.draws) and not self._voted
            start = self.draws[-1].after if follows else self.place.skipping(self._skipped_by_all)
            if not start.ended(self.stream.total):
                return self._draw_at(start)
            if follows:
                if not self.lost and not self._lacks_gradients():
                    break
                self._give_up()
                continue
            # All that was left is skipped. Only a vote moves the place, so that all end here or none does.
            self._forget_draws()
            self._after = start
            self._engine.passes.skip_gradients()
            if self._manager.should_commit():
                self._manager.finish_step()
        return None

    def _draw_at(self, start: StreamPosition) -> Draw:
        if self._voted:
            self._forget_draws()
        # Not who is a member now: that may change in the middle of a step, and not for all at once.
        self._begun_by = self._engine.step_members()
        drawn = Draw.at(
            start,
            batch_size=self._at_once,
            least=self._least,
            size=self._global_batch_size or self.takes * len(self._begun_by),
            shares=len(self._begun_by) * self._ranks,
            share=self._begun_by.index(self._manager.replica_id) * self._ranks + self._group_rank,
            ranks=self._ranks,
            total=self.stream.total,
        )
        self.draws.append(drawn)
        self._after = drawn.after
        if drawn.short or self._global_batch_size is not None:
            # All replicas see the same batch, so all of them set a weight in this step.
            self._weigh(float(sum(d.weight for d in self.draws)))
        return drawn

    def _weigh(self, weight: float) -> None:
        """Enter the step with a weight. It is not saved without a member that dies then, but repeated."""
        if self.lost:  # this replica does not ask, and the others wait for its weight before any gradient
            self._engine.break_off_backward()
        try:
            self._manager.set_weight(weight)
        except FtkitError as error:
            # The member with the only samples has died: nobody can commit this step, the next is split anew.
            self._repeat(error)
        if self._global_batch_size is not None and self._manager.members() != self._begun_by:
            self._repeat(FtkitError("a member has died, whose samples belong to this step"))

    def _repeat(self, error: Exception) -> None:
        """Let all members repeat the step, once they have voted on it."""
        self._manager.report_error(error, at_once=False)

    def rewind(self) -> None:
        """Forget what was drawn since the last vote: it will be drawn again."""
        if self._voted or not self.draws:
            return
        if self._engine.passes.num_begun:
            self._give_up()  # an exception has ended the last iteration
        else:  # who only looks at a batch harms nobody
            self._forget_draws()

    def _forget_draws(self) -> None:
        self.draws, self._handed, self._after, self._voted = [], [], None, False

    # -- what is left out ------------------------------------------------------------------------------

    def hand_out(self, part: Part) -> None:
        """Note that the script gets this part of the last draw now."""
        passes = self._engine.passes
        self._handed.append((part, passes.num_ended))
        self._num_forwards = passes.num_forwards
        passes.begin_batch(is_last=part.is_last, stands_in=not part.mine)

    def skip(self) -> None:
        """Leave out what was handed out last for good: neither this replica nor another one trains on it."""
        if not self._voted and self.draws:
            self._skip([part for part, _ in self._handed[-1:]])

    def _skip(self, parts: list[Part]) -> None:
        """Skip these parts of the step, or all that this replica takes of its last draw."""
        if parts and self._ranks == 1:
            self._skipped += tuple(span for part in parts for span in part.mine)
        else:  # the other ranks of the group have parts of their own
            for draw in {part.draw: None for part in parts} or self.draws[-1:]:
                self._skipped += draw.of_replica(draw.share // draw.ranks)
        self._lose("this replica skips samples")

    def _without_pass(self) -> list[Part]:
        """Return what no backward pass has followed before the script has got the next batch."""
        ended = [number for _, number in self._handed] + [self._engine.passes.num_ended]
        return [part for (part, before), now in zip(self._handed, ended[1:], strict=True) if now == before]

    def _lacks_gradients(self) -> bool:
        """Say whether the script has left out a batch of the step, as far as it tells of its passes."""
        passes = self._engine.passes
        if not self._gives_up or passes.num_forwards == passes.num_ended == 0:
            return False
        drawn = self.draws[-1].num_parts if self.whole else len(self.draws)
        return len(self._handed) < drawn or self._num_together() > self._together

    def _num_together(self) -> int:
        """Return how many batches of the step had no pass of their own: `_ANY` if there was none at all.

        A script that has one for all of them does so however many there are.
        """
        missing, handed = len(self._without_pass()), len(self._handed)
        if 0 < missing >= handed - 1:
            return _ANY if missing == handed else _ALL_AT_ONCE
        return missing

    def _lose(self, why: str) -> None:
        self.lost = True
        self._repeat(FtkitError(f"{why}, so that all members repeat the step"))

    def _is_left_out(self) -> bool:
        """Say whether the script asks for the next batch, but has not trained on the last one."""
        if self._voted or not self.draws:
            return False
        if self.whole:
            return True
        passes = self._engine.passes
        if not (self._gives_up and passes.watched):
            return self.lost
        if passes.by_hand or self._accumulates:
            return False  # it goes on to the end of its step, where the vote will tell
        # Without a forward pass it may also read ahead, or only look; but not if it did otherwise before.
        return self.lost or passes.num_forwards > self._num_forwards or self._habit == _ONE

    def _give_up(self) -> None:
        # If all members do so, they accumulate by hand; if only this one does, the others wait for its vote.
        habit = self._habit if self.lost or self._without_pass() else _SEVERAL
        if not self.lost:
            self._note_failure()
        self._engine.give_step_up("optimizer.step() has not followed on a batch, so that all repeat the step")
        self._habit = habit

    def _note_failure(self) -> None:
        """A batch was not trained on: it will be handed out again, or is skipped after some attempts."""
        self._num_failed += 1
        indices = [i for draw in self.draws for i in self.stream.indices(draw.mine)]
        what = f"samples {str(indices[:8])[1:-1]}{' …' if len(indices) > 8 else ''} of {self._name!r}"
        if self._num_failed < _TRIES:
            logger.warning(
                "%s were handed out, but optimizer.step() has not followed: they are given back. To train on "
                "several batches in a step give the DataLoader `accumulate`; to leave some out call `skip()`",
                what,
            )
            return
        logger.warning("%s were not trained on %d times in a row: they are skipped", what, _TRIES)
        self._skip(self._without_pass())
        self._together = _ANY  # if that happens at once again, it is what the script does

    def _check(self) -> None:
        """Before a vote: the gradients of all batches of the step must be there, and all at one place."""
        if self._after is not None:
            # The hash of a tuple of numbers is the same in all processes.
            self._engine.passes.add_position(hash(self._after) >> 8)
        if self._voted or not self.draws or self.lost:
            return
        if self._lacks_gradients():
            self._note_failure()
            self._lose("a batch of the step had no backward pass")
        elif self._engine.passes.num_ended:
            self._together = self._num_together()
            # If only one replica discards batches, the vote fails.
            self._engine.passes.add_position(self._together)

    def _hear_drop(self) -> None:
        """A script that was taken for one that accumulates has left out a batch.

        The others vote by now: nobody would answer to another backward pass.
        """
        if self._accumulates and self.draws and not self._voted:
            self.lost = True
            self._engine.break_off_backward()

    def _hear_members(self) -> None:
        """In the first step of an epoch, hear what its members leave out: one span after the other.

        And hear before whether they accumulate by hand.
        """
        if not self._habit:
            self._warn_of_equal_samples()
        self.takes, self._least = self._own, None
        if self._engine.cuts_differ():  # then groups may have different numbers of ranks
            self.takes = self._engine.highest(self._own) or self._own
            self._least = self._engine.highest(least_of(self._at_once)) or None
        if habit := self._engine.highest(self._habit):
            self._accumulates = habit == _SEVERAL
            if self._habit:  # else this member has just joined
                self._habit = habit  # it may have had a gradient when it left out a batch
        if known := self._engine.highest(_ANY - self._together):
            self._together = _ANY - known
        own = {
            at << _LENGTH_BITS | min(stop - at, 2**_LENGTH_BITS - 1)
            for start, stop in self._skipped
            for at in range(start, stop, 2**_LENGTH_BITS - 1)
        }
        found: list[Span] = []
        while highest := self._engine.highest(max(own, default=0)):
            own.discard(highest)
            start = highest >> _LENGTH_BITS
            found.append((start, start + highest % 2**_LENGTH_BITS))
        self._skipped_by_all = tuple(found)

    def _warn_of_equal_samples(self) -> None:
        shards = max((replica.num_shards for replica in self._engine.passes.replicas), default=1)
        if self._ranks == 1 and shards > 1:
            logger.warning(
                "the %d ranks of this group, over which FSDP divides the model, all train on the same "
                "samples of %r: for each to take its own, give the loader the mesh that they form (`mesh=`)",
                shards,
                self._name,
            )

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the place in the stream, and what the stream is made of."""
        return self.stream.state_dict(self.place, self.batch_size)

    def load_state_dict(self, state: Any) -> None:
        """Take over a place in the same stream; a different stream is refused."""
        self.place = self.stream.place_of(state, self._name)
        if state.get("batch_size") != self.batch_size:
            logger.warning(
                "batch_size of %r is %s here and %s in the state received: right after a restart from a "
                "checkpoint, wrong between members of one epoch",
                self._name,
                self.batch_size,
                state.get("batch_size"),
            )
        self._forget_draws()

    def _commit(self) -> None:
        if self._after is not None:
            voters = self._manager.members()
            unused = [
                span
                for draw in self.draws
                for rank, replica_id in enumerate(self._begun_by)
                if replica_id not in voters
                for span in draw.of_replica(rank)
            ]
            self.place = self._after.without(unused)
            self._skipped = self._skipped_by_all = ()
            self._num_failed = 0
            self._note_habit()
        self._voted, self._after, self.lost = True, None, False

    def _note_habit(self) -> None:
        if self.draws:
            self._habit = _SEVERAL if len(self.draws) > 1 and not self._engine.passes.dropped else _ONE

    def _abort(self) -> None:
        self._note_habit()
        self._voted, self._after, self.lost = True, None, False
        self._skipped_by_all = ()
