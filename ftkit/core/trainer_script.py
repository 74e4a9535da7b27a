"""Decide which heads and tails count in the loop of a framework's `Trainer`.

A Trainer keeps the job's position in its own counters, which its adapter replicates. The adapter therefore
tells the machine the epoch, and nothing of the machine is stored. The head and the tail are the hooks for the
start and the end of an epoch.
"""

from __future__ import annotations

from ftkit.core.script import Do, Exit, Script, Stage
from ftkit.core.script_states import ScriptEvent, State


class PeersFinished(BaseException):
    """An adapter raises this to leave a failed step that the peers have committed as their last one.

    It derives from `BaseException`, so that an `except Exception` in the script does not catch it.
    """


class TrainerScript(Script):
    """The position of a `Trainer` in its loop over epochs."""

    @property
    def counts(self) -> bool:
        """Whether the running hooks may take effect. Otherwise the state already contains their effects."""
        return self.state not in (State.REPEATED_HEAD, State.STALE)

    @property
    def is_alone(self) -> bool:
        """Whether the loop is, or has ended, elsewhere than that of its peers."""
        return self.is_stale or self.exit is Exit.ALONE

    def begin_head(self) -> list[Do]:
        """End the running epoch and begin the next. Return how to run a head that the job has passed."""
        if self.is_running:
            self.end_epoch()
            self.leave_epoch()
        else:
            self.enter_loop("epochs", 0)
        self.begin_epoch()
        return [] if self.counts else [Do.REPEAT_HEAD, Do.RESTORE]

    def train_in(self, epoch: int) -> None:
        """Continue in the data loop of the job's `epoch`."""
        self.epoch = epoch
        self.stage = Stage.DATA if self.is_running else Stage.HEAD  # A hook may look at a batch early.
        self._handle(ScriptEvent.CAUGHT_UP if self.is_stale else ScriptEvent.BATCH_ADMITTED)

    # -- a loop whose counters can be moved before a batch, as in Lightning ------------------------------

    def receive_counters(self, *, is_in_epoch: bool) -> None:
        """Receive a state. One from within an epoch makes a running loop stale until its next batch."""
        self.stage = Stage.DATA if is_in_epoch else Stage.HEAD
        self.exit = None
        if self.is_running and is_in_epoch:
            self._handle(ScriptEvent.JOB_MOVED)
        elif self.is_stale:
            self._handle(ScriptEvent.CAUGHT_UP)

    def catch_up(self, own_epoch: int, epoch: int) -> list[Do]:
        """Return what must precede a batch of the job's `epoch`, after the head of `own_epoch`.

        The loop stays stale until `train_in`, because its peers are in a step and do not run these hooks.
        """
        if not self.is_stale:
            return []
        return [Do.RESTORE] if epoch == own_epoch else [Do.REPEAT_HEAD, Do.RESTORE]

    def end_loop(self) -> None:
        """Leave the loop. If a callback runs it again, its first head counts."""
        self.leave_loop(is_closed=True, is_rehearsal=False)
        self.stage = Stage.HEAD

    # -- a loop with a fixed number of steps per epoch, as in transformers -------------------------------

    def end_step(self, epoch: int, *, is_last: bool) -> None:
        """End a step of the job's `epoch`. A loop that becomes stale must begin a new epoch.

        It has spent steps in another epoch, so it would run out of them before its peers. That does not
        matter if `is_last`, which means that the peers' tail follows too.
        """
        if is_last or epoch == self.epoch or self.state not in (State.DATA, State.STALE):
            self.train_in(epoch)
        else:
            self._handle(ScriptEvent.JOB_MOVED)

    def begin_tail(self, epoch: int, *, is_last: bool) -> None:
        """End the data loop. The arguments are those of `end_step`, which a heal may have changed since."""
        if self.exit is not Exit.COMPLETED:
            self.end_step(epoch, is_last=is_last)
        self._handle(ScriptEvent.DATA_ENDED)

    def skip_training(self) -> None:
        """Record that the received state is the final one, which contains the last tail."""
        self._handle(ScriptEvent.JOB_MOVED)
        self.complete()
