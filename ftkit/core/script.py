"""Decide what a script's loop begins, draws, undoes or stops, so that each part of an epoch has one effect.

An epoch has a *head*, data loops and a *tail*. Its body always runs from the top, but a replica may receive
a state from any point in it. The script then repeats work that the state contains, and that work is undone.
`script_states.py` names the states. `ftkit.loop` reports the events and carries out the returned actions in
their order. The runtime only reads.

The *small state* consists of the schedulers, the learning rates and the plain dicts in `state`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Any

from ftkit.core.script_states import ScriptEvent, State


class Stage(IntEnum):
    """How far the job has run the body of its epoch. The values are stored in checkpoints."""

    HEAD = 0
    DATA = 1
    TAIL = 2


class Undo(Enum):
    """When the small state returns to the latest `Do.MARK`."""

    NEVER = auto()
    IF_STEP_FAILS = auto()
    DUE = auto()
    """It returns when the script next asks for a batch, a step or an epoch, or when the state is saved."""


class Exit(Enum):
    """How the script has left its outermost loop."""

    COMPLETED = auto()
    CLOSED = auto()
    """A `break` or an exception has closed the loop. They look the same."""
    STOPPED = auto()
    """It was a `break`, because the script has since asked whether it should save."""
    ALONE = auto()
    """The peers did not run that iteration, so they have not made the same decision."""


class Do(Enum):
    """An action that the machine asks for."""

    MARK = "take a savepoint of the small state"
    RESTORE = "restore that savepoint; under a Trainer, load the received state again"
    REPEAT_HEAD = "run a Trainer's hooks for the start of the job's epoch"
    PROTECT = "take a savepoint of the whole state"
    BEGIN_UNCOUNTED = "begin a step that the peers do not see, and that fails"
    RELEASE = "end an uncounted step, and restore the savepoint of the whole state, if there is one"
    MARK_TAIL = "take a savepoint of the small state, from which a receiver runs this tail again"
    REPLAY_TAIL = "set the numbers in the dicts as they were before the job's last tail"
    END_EPOCH = "tell the loaders that the epoch has ended"
    SET_ROLE = "tell the protocol whether the epoch is stale"


class Script:
    """The position of a script in its loops over epochs, batches and steps."""

    def __init__(self) -> None:
        # The job's position, which is replicated.
        self.epoch = 0
        self.stage = Stage.HEAD
        self._ended: set[str] = set()
        """The names of the data loops that have ended in this epoch."""
        self.has_tail_mark = False
        self.finished_limit = 0
        """If the state comes from a finished run, the limit of that run's last loop. Otherwise 0."""
        self.num_iterations: int | None = None
        """How many iterations of `steps(n, count="iterations")` are committed, if the job counts them."""
        # This script's position.
        self.state = State.OUTSIDE
        self._running: list[str] = []
        """The kinds of the running loops, from the outermost to the innermost."""
        self._limit = self.num_commits = self.num_loops_left = 0
        self.iteration: int | None = None
        """The running iteration, if the script counts them. One without an update leaves its step open."""
        self._to_pass: set[str] = set()
        """The data loops that had ended in the received state, and that the script has yet to pass."""
        self.uncounted_loop = ""
        """The one among them whose body is running on an example."""
        self._cut_short: set[str] = set()
        """The data loops that were ended because their epoch is stale."""
        self._undo = Undo.NEVER
        self.is_tail_saved = self.has_broken_out = False
        """Whether the script has saved a checkpoint in this tail, and has broken out of a data loop."""
        self.exit: Exit | None = None
        """It is None in a loop, and if the script has trained since it left the loop."""

    def _handle(self, event: ScriptEvent) -> None:
        self.state = self.state.after(event)

    @property
    def is_stale(self) -> bool:
        """Whether the script is in an epoch that the job has left, or further in it than the job."""
        return self.state is State.STALE

    @property
    def is_undo_due(self) -> bool:
        """Whether `take_back` would undo what the script does now."""
        return self._undo is Undo.DUE

    @property
    def is_running(self) -> bool:
        """Whether the script is inside `epochs` or `steps`."""
        return bool(self._running)

    @property
    def is_in_epoch(self) -> bool:
        """Whether the innermost running loop is `epochs`."""
        return self._running[-1:] == ["epochs"]

    @property
    def counts_only_epochs(self) -> bool:
        """Whether the loop over epochs runs, and no other loop limits it."""
        return self._running == ["epochs"]

    @property
    def num_epochs(self) -> int | None:
        """The limit of the loop over epochs, if only that loop runs."""
        return self._limit if self.counts_only_epochs else None

    # -- the loops over epochs and steps -----------------------------------------------------------------

    def approach_loop(self) -> list[Do]:
        """Prepare for an outermost loop. A `break` from the tail of an earlier loop has ended that epoch."""
        self.exit = None
        return self.end_epoch() if self._limit and self.stage is Stage.TAIL else []

    def enter_loop(self, kind: str, limit: int) -> None:
        """Enter a loop over "epochs" or "steps". A higher limit continues a finished run."""
        if not self._running:
            self._limit = limit
            self.finished_limit = self.finished_limit if limit <= self.finished_limit else 0
        self._running.append(kind)

    def leave_loop(self, *, is_closed: bool, is_rehearsal: bool) -> list[Do]:
        """Leave the innermost loop. `is_closed` means that it has not run to its end."""
        self._running.pop()
        self.iteration = None
        if self._running:
            return []
        self.num_loops_left += 1
        if is_closed:
            self.exit = Exit.ALONE if self.is_stale or is_rehearsal else Exit.CLOSED
        return self.leave_epoch()

    def complete(self) -> None:
        """Record that the replicas have run the outermost loop to its end."""
        self.exit = Exit.COMPLETED

    def ask_for_writer(self) -> None:
        """Record that the script asks whether it should save, which it does not do after an exception."""
        self.exit = Exit.STOPPED if self.exit is Exit.CLOSED else self.exit

    def begin_epoch(self) -> list[Do]:
        """Begin the body of an epoch. If the job is past the head, the head is undone."""
        self._handle(ScriptEvent.EPOCH_BEGAN)
        if self.stage > Stage.HEAD:
            self._handle(ScriptEvent.JOB_IS_AHEAD)
            self._undo = Undo.DUE
            return [Do.MARK, Do.PROTECT]
        self._undo = Undo.NEVER if self._undo is Undo.DUE else self._undo
        return []

    def end_epoch(self) -> list[Do]:
        """End the body of an epoch. A stale one is undone, and does not advance the job."""
        if self.is_stale:
            return self.take_back()
        self._handle(ScriptEvent.EPOCH_LEFT)
        self.epoch += 1
        self._move(Stage.HEAD, set(), set())
        self.has_broken_out = False
        return [Do.END_EPOCH]

    def leave_epoch(self) -> list[Do]:
        """Leave an epoch that is stale or that has not ended, so that the job's epoch can begin."""
        return self._return_to_job(ScriptEvent.EPOCH_LEFT)

    def _return_to_job(self, event: ScriptEvent) -> list[Do]:
        self._handle(event)
        self._cut_short = set()
        return [Do.SET_ROLE]

    def _move(self, stage: Stage, ended: set[str], to_pass: set[str]) -> None:
        self.stage = stage
        self._ended = ended
        self._to_pass = set(to_pass)
        self.has_tail_mark = self.is_tail_saved = False
        self.keep()

    # -- the data loops; a loop over steps is one too ----------------------------------------------------

    def has_yet_to_pass(self, name: str) -> bool:
        """Return whether the data loop `name` has ended in an epoch that the script has not entered yet."""
        return name in self._to_pass and not self._running

    def offer_example(self, name: str, *, in_step: bool) -> list[Do]:
        """Begin an uncounted iteration if the job has ended the data loop `name`, and the script has not.

        The tail may read the last loss, or divide by the number of batches, so the body must run once.
        """
        if self.uncounted_loop or name not in self._to_pass or not self._running or in_step:
            return []
        self._handle(ScriptEvent.EXAMPLE_BEGAN)
        self.uncounted_loop = name
        return [Do.BEGIN_UNCOUNTED]

    def end_batch(self, name: str = "") -> list[Do]:
        """End the body of a data loop. `name` is the loop that asks for the next batch, if any.

        A script that asks a loop that was cut short cycles through its loader, and continues from here.
        """
        self.uncounted_loop = ""
        if self.state is State.UNCOUNTED:
            self._handle(ScriptEvent.EXAMPLE_ENDED)
        return self.take_back() + (
            self._return_to_job(ScriptEvent.CAUGHT_UP) if name in self._cut_short else []
        )

    def admit(self, name: str, *, has_ended: bool) -> bool:
        """Return whether the data loop `name` goes on. Ask again after each join, which may move the job."""
        if self.is_stale or name in self._to_pass or has_ended:
            return False
        self._handle(ScriptEvent.BATCH_ADMITTED)
        if "epochs" in self._running:
            self.stage = Stage.DATA
            self._ended.discard(name)
            self.has_tail_mark = self.is_tail_saved = False
        return True

    def begin_batch(self) -> list[Do]:
        """Hand out a batch. A failed step returns to the moment of its first one."""
        before = self._undo
        self._undo = Undo.IF_STEP_FAILS
        return [] if before is Undo.IF_STEP_FAILS else [Do.MARK]

    def commit_last_batch(self, name: str) -> None:
        """Record that the last step of the data loop `name` is committed."""
        if "epochs" in self._running:
            self.stage = Stage.TAIL
            self._ended.add(name)

    def end_data(self, name: str, *, is_rehearsal: bool) -> list[Do]:
        """Leave the data loop `name`, whose latest batch was taken back if necessary.

        A tail that runs without peers starts from the numbers with which they began their last tail. It then
        decides as they did. Otherwise it would count one epoch twice, and might stop early alone.
        """
        self._handle(ScriptEvent.DATA_ENDED)
        if self.is_stale:
            self._cut_short.add(name)
            return [Do.PROTECT, Do.REPLAY_TAIL]
        if self._running:  # Otherwise the script only looks at a batch before its loop.
            self._to_pass.discard(name)
        if self._undo is Undo.DUE and (self._to_pass or (self._ended and self.stage is not Stage.TAIL)):
            self._handle(ScriptEvent.JOB_IS_AHEAD)
            return []  # The job is in a later data loop, so the code up to that loop is repeated too.
        self.keep()  # A step that spans two epochs must not undo the code between them.
        if "epochs" not in self._running:
            return []
        self.commit_last_batch(name)
        self.has_tail_mark = True
        return [Do.MARK_TAIL, Do.REPLAY_TAIL] if is_rehearsal else [Do.MARK_TAIL]

    def break_out(self) -> list[Do]:
        """Leave a data loop early, possibly after a failed step. The code after it counts."""
        if self.stage is Stage.HEAD or self.is_stale or self._to_pass:
            return []
        self.has_broken_out = self.stage is Stage.DATA
        return self.start_afresh()

    # -- steps and undoing -------------------------------------------------------------------------------

    def begin_iteration(self, num_done: int, num_idle: int) -> int:
        """Begin the iteration that follows `num_idle` without an update, and return its number."""
        self.num_iterations = num_done
        self.iteration = num_done + num_idle
        return self.iteration

    def progress(self) -> tuple[int, list[str], int | None]:
        """Return what the commits of an iteration advance, for its savepoint."""
        return int(self.stage), [*self._ended], self.num_iterations

    def return_to(self, progress: tuple[int, list[str], int | None]) -> None:
        """Return to the start of an iteration, whose savepoint also restores the small state."""
        stage, ended, self.num_iterations = progress
        self._move(Stage(stage), set(ended), self._to_pass)

    def commit(self) -> None:
        """Count a committed step, with the running iteration and all before it."""
        self.keep()
        self.num_commits += 1
        self.has_tail_mark = self.has_broken_out = False
        self.exit = None
        self._to_pass = self._to_pass if self._running else set()
        self.num_iterations = self.num_iterations if self.iteration is None else self.iteration + 1

    def abort(self) -> list[Do]:
        """Prepare to undo the loop body of a failed step."""
        before = self._undo
        self._undo = Undo.DUE
        return [Do.MARK] if before is Undo.NEVER else []

    def take_back(self) -> list[Do]:
        """Undo what the script has done since a failed step or a heal."""
        return [Do.RELEASE, Do.RESTORE] if self._undo is Undo.DUE else [Do.RELEASE]

    def start_afresh(self) -> list[Do]:
        """Undo what is due, and keep whatever the script does next."""
        actions = self.take_back()
        self.keep()
        return actions

    def keep(self) -> None:
        """Keep the small state as it is now."""
        self._undo = Undo.NEVER

    def continue_alone(self) -> list[Do]:
        """Protect a state that has arrived in the middle of code which the peers are not running."""
        return [Do.PROTECT] if self._undo is Undo.DUE else []

    def join(self) -> list[Do]:
        """Keep what the script's hooks have changed in a state that it has just received."""
        return [Do.MARK] if self._undo is Undo.DUE else []

    # -- the replicated state ----------------------------------------------------------------------------

    def save(self, *, in_step: bool) -> bool:
        """Record that the script saves a checkpoint, and return whether that completes the epoch."""
        self.is_tail_saved |= self.has_tail_mark and not in_step
        return self.has_tail_mark and not in_step

    def position(self, *, has_finished: bool, skips_tail: bool) -> dict[str, Any]:
        """Return the job's position.

        A receiver runs an unfinished tail again, unless the script has saved in it. With `skips_tail`, it
        continues with the next epoch, as the frameworks' scripts do after their own checkpoints.
        """
        finished = max(self._limit if has_finished else 0, self.finished_limit)
        counts = {"epoch": self.epoch, "finished": finished, "iterations": self.num_iterations}
        if self.stage is Stage.TAIL and (self.is_tail_saved or finished or skips_tail):
            return counts | {"epoch": self.epoch + 1}
        return counts | {"stage": int(self.stage), "ended": sorted(self._ended)}

    def load(self, position: Mapping[str, Any]) -> list[Do]:
        """Continue at a position from a peer or a checkpoint. A script cannot go back within its epoch."""
        epoch = int(position["epoch"])
        stage = Stage(position.get("stage", Stage.HEAD))
        ended = set(position.get("ended", ()))
        passed = self._ended - self._to_pass
        # In the tail stage, the job has not yet run the code after the last loop that has ended.
        is_ahead = stage < self.stage or not (passed < ended if stage is Stage.TAIL else passed <= ended)
        has_moved = epoch != self.epoch or self.stage is Stage.TAIL or is_ahead
        if has_moved and "epochs" in self._running:
            self._handle(ScriptEvent.JOB_MOVED)
        elif self.state is State.HEAD and stage > Stage.HEAD:
            self._handle(ScriptEvent.JOB_IS_AHEAD)
        self.epoch = epoch
        is_in_failed_step = self._undo is Undo.DUE and not self._running
        self._move(stage, ended, ended if has_moved or not self._running else ended - passed)
        self._undo = Undo.DUE if is_in_failed_step else Undo.NEVER
        self.finished_limit = int(position.get("finished", 0))
        self.num_iterations = position.get("iterations")
        return [Do.SET_ROLE] if self.is_stale else []

    def receive(self, *, has_tail_mark: bool) -> list[Do]:
        """Protect a completely loaded state from the script, unless a head that counts is running."""
        self.has_tail_mark = has_tail_mark
        actions = [Do.MARK_TAIL] if has_tail_mark else []
        is_repeated = self._running and (self.is_stale or self.stage > Stage.HEAD or not self.is_in_epoch)
        if is_repeated or self._undo is Undo.DUE:  # The rest of a failed step's body may follow in any loop.
            self._undo = Undo.DUE
            actions.append(Do.MARK)
        return actions
