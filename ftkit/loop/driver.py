"""Count the epochs and steps of a script's own loops, across failed steps, heals and resumes.

A loop body runs as a whole, but a replica may receive its state at a point inside the body. The body then
repeats work that the state already contains, such as the code at the start of an epoch. This module undoes
the effects of repeated code on the schedulers, the learning rates and the script's plain dicts.

A replica that was suspended may receive the state of a later epoch. Its current epoch is then *stale*: the
data loop ends at once, the rest of the body runs without peers and is undone, and the job's epoch begins.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from ftkit.core.role import STALE_ROLES, Role, RoleEvent
from ftkit.core.script import Script
from ftkit.errors import FtkitError
from ftkit.loop.iterations import Iterations
from ftkit.loop.lone_exit import LoneExit
from ftkit.loop.pace import Batch, Pace, steps_left
from ftkit.loop.repeats import undone, without_new_groups
from ftkit.loop.savepoint import Savepoint
from ftkit.loop.small_state import SmallState
from ftkit.runtime.checkpoints.loop import LoopWatch
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.exit_code import has_crashed
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer

logger = logging.getLogger(__name__)

_IDLE_LIMIT = 100
"""How many iterations of `steps` in a row may end without `optimizer.step()`."""

_NO_UPDATE = (
    "the body of manager.steps() has run %d times without optimizer.step(), so the step number cannot "
    "advance. To accumulate gradients, run all micro-batches of a step in an inner loop. To skip a batch "
    'that depends on the step number, use manager.steps(n, count="iterations")'
)
_SEVERAL_UPDATES = (
    "the body of manager.steps(n) has made %d steps, so it runs fewer than n times. To run n times, it "
    'must step the optimizer once, or the loop must be manager.steps(n, count="iterations")'
)
_NO_POSITION = (
    "an epoch has ended whose batches came from no prepared loader, so a restarted replica cannot continue "
    "in the middle of it. Prepare the DataLoader, or count the steps with manager.steps()"
)
_SAVED_EARLY = (
    "the script has changed a scheduler or a dict after save_checkpoint(), and a resume from that checkpoint "
    "would skip the change. Call save_checkpoint() last in the epoch"
)
_SAVED_AFTER_BREAK = (
    "save_checkpoint() has followed a `break` from the data loop, so a resume from that checkpoint would "
    "continue that loop and repeat the code after it. Shorten the epoch with the loader's sampler instead"
)
_BREAK_IN_FAILED_STEP = (
    "the script has left its loop in a failed step, in which average_metrics returns this replica's own "
    "values. To stop early, break after optimizer.step(), and only if optimizer.committed is true"
)
_REPEATS_END = (
    "the checkpoint was written at the end of epoch %d, so the data loop runs for one batch that is not "
    "committed, and the code after it runs again"
)
_READ_EARLY = (
    "current_step() was last read before this replica joined, and the job was already at step %d. If the "
    "loop counts from that value, use `for step in manager.steps(n)`, or call manager.join() first"
)
_COMPLETE = (
    "skipping the loop, because the job has already completed its %d %s. Variables that only the loop sets, "
    "such as the last loss, do not exist; keep them in a dict in Manager(state=...). To train again, pass a "
    "higher number or use another checkpoint_dir"
)
_FINISHED = (
    "skipping the loop, because the loaded state is from a run that broke out of the loop early and then "
    "finished. To continue training, pass a number above %d"
)


class Stage(enum.IntEnum):
    """How far the body of an epoch has run. The values are stored in checkpoints."""

    START = 0
    DATA = 1
    END = 2


class Loops(Feature):
    """The position of a script in its loops over epochs and steps."""

    def __init__(
        self,
        script: Script,
        driver: StepDriver,
        step: TrainingStep,
        state: StateRegistry,
        writer: Writer,
        has_loader: Callable[[], bool],
        watch: LoopWatch,
        save_final: Callable[[], None],
        lone_exit: LoneExit,
    ) -> None:
        self._script = script
        self._step = step
        self._state = state
        self._writer = writer
        self._has_loader = has_loader
        self._lone_exit = lone_exit
        self._driver, self._watch, self._save_final = driver, watch, save_final
        self.small = SmallState(self._state.objects, self._step.passes.updates)
        self.on_epoch: list[Callable[[], None]] = []
        """The callbacks that run when the body of an epoch has ended."""
        self.on_step: list[Callable[[], None]] = []
        """The callbacks that run when the body of `steps` has ended."""
        self.on_iteration: list[Callable[[], None]] = []
        """The callbacks that run when `count_iterations` has begun a step."""
        self.iterations = Iterations(self.small)
        self.pace = Pace()
        # The replicated state.
        self.epoch, self._stage = 0, Stage.START
        self._ended: set[str] = set()
        """The names of the data loops that have ended in this epoch."""
        self._rewind: Any = None
        """The small state from the moment when the code at the end of the epoch began."""
        self._finished = 0
        """If the state comes from a finished run, the limit of that run's last loop. Otherwise 0."""
        # Local to this process.
        self._limit = 0
        self._skips: set[str] = set()
        """The data loops that had ended in the received state, and that the script has yet to pass."""
        self._dismissed: set[str] = set()
        """The data loops that were ended because their epoch is stale."""
        self._begun: Savepoint | None = None
        """The small state at the beginning of the running step."""
        self._undo: Savepoint | None = None
        """The small state that is restored when the script next asks for a batch, a step or an epoch."""
        self._held: Savepoint | None = None
        """The schedulers before the latest batch, if they may have to wait."""
        self._saved: Savepoint | None = None
        """The small state that `save_checkpoint` has written at the end of this epoch."""
        self._has_steps = self._read_early = self._has_left_data = self._saved_after_break = False
        self._left_at: int | None = None
        self._warned: set[str] = set()
        self._dry_loop = ""
        """The name of the data loop whose body runs without any effect; see `runs_dry`."""
        self._repeats = ExitStack()
        """Closing it undoes the effects of repeated code on the models and optimizers."""
        watch.is_own = lambda: not (watch.is_managed or self._step.passes.has_framework)
        self._state.before_save.insert(0, self.take_back)
        self._state.after_load.append(self._keep_received)

    @property
    def is_running(self) -> bool:
        """Whether the script is inside `epochs` or `steps`."""
        return bool(self._script.running)

    @property
    def is_in_epoch(self) -> bool:
        """Whether the innermost running loop is `epochs`."""
        return self._script.running[-1:] == ["epochs"]

    @property
    def is_complete(self) -> bool:
        """Whether a loop has run to its end, and the script has not trained since."""
        return self._script.has_completed(self._driver.current_step())

    def note_writer_query(self) -> None:
        """Record that the script asks whether it should save, and stop it if it has left its loop alone."""
        self._lone_exit.check()
        if not (self._script.running or has_crashed()):
            self._script.stopped_at = self._left_at

    @property
    def num_ended(self) -> int:
        """The number of epochs whose data is used up."""
        return self.epoch + (self._stage is Stage.END)

    def warn(self, message: str, *arguments: object) -> None:
        """Log a warning, unless it was logged before."""
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments)

    # -- the loops -------------------------------------------------------------------------------------

    def epochs(self, number: int) -> Iterator[int]:
        """Join the job, and yield the epoch numbers from the job's current epoch up to `number`."""
        with self._loop("epochs", number, lambda: self.epoch) as runs:
            while runs and self.epoch < number:
                self._driver.join()
                self._end_stale_epoch()
                if self.epoch >= number:
                    break
                self._undo = None if self._stage is Stage.START else self.small.savepoint()
                if self._rewind is not None:
                    logger.warning(_REPEATS_END, self.epoch)
                self._writer.choose()
                before = self._script.num_commits
                with ExitStack() as body:
                    if self._stage > Stage.START:  # The head may go on after it has looked at a batch.
                        body.enter_context(without_new_groups(self._state, only_known=True))
                        self._begin_repeat()
                    body.callback(self._repeats.close)
                    yield self.epoch
                has_position = self._has_loader() or self._has_steps or self._step.passes.has_framework
                if self._script.num_commits > before and not has_position:
                    self.warn(_NO_POSITION)
                if self._step.rank.role in STALE_ROLES:
                    self.take_back()
                else:
                    self._end_epoch()

    def _begin_repeat(self) -> None:
        """Prepare to undo the script's next code, because the received state contains its effects."""
        if self._step.rank.role.may_serve:  # Otherwise a heal follows.
            self._repeats.enter_context(undone(self._state))
        self._repeats.enter_context(without_new_groups(self._state))

    def _end_stale_epoch(self) -> None:
        self._step.rank.change_role(RoleEvent.STALE_EPOCH_ENDED)
        self._dismissed = set()

    def _end_epoch(self) -> None:
        if self._saved is not None and self.small.has_changed(self._saved):
            self.warn(_SAVED_EARLY)
        if self._saved_after_break:  # Until now, the script might have meant to stop within the epoch.
            self.warn(_SAVED_AFTER_BREAK)
        self._has_left_data = False
        self.epoch, self._stage, self._ended, self._skips = self.epoch + 1, Stage.START, set(), set()
        self._rewind = self._held = self._begun = self._undo = self._saved = None
        for callback in self.on_epoch:
            callback()

    def steps(self, number: int) -> Iterator[int]:
        """Join the job, and then begin steps and yield their numbers until `number` steps are committed."""
        self._has_steps = True
        num_idle = 0
        with self._loop("steps", number, self._driver.current_step) as runs:
            if self.runs_dry("steps"):
                yield number - 1
            while runs and self.begin_step("steps", lambda: self._driver.current_step() >= number):
                begun, before = self._step.passes.step, self._script.num_commits
                yield self._driver.current_step()
                for callback in self.on_step:
                    callback()
                num_idle = num_idle + 1 if self._step.started and self._step.passes.step == begun else 0
                if num_idle == _IDLE_LIMIT:
                    raise FtkitError(_NO_UPDATE % num_idle)
                if self._script.num_commits > before + 1:
                    self.warn(_SEVERAL_UPDATES, self._script.num_commits - before)

    def count_iterations(self, number: int) -> Iterator[int]:
        """Join the job, and yield the number of each iteration until `number` iterations are committed."""
        iterations = self.iterations
        self._has_steps = True
        num_idle = 0

        def num_done() -> int:
            return self._driver.current_step() if iterations.num_done is None else iterations.num_done

        with self._loop("steps", number, num_done) as runs, iterations.counting(self._step.quorums.features):
            if self.runs_dry("steps"):
                yield number - 1
            while runs and self.begin_step("steps", lambda: num_done() >= number):
                begun = self._step.passes.step
                iteration = iterations.begin(num_done(), num_idle)
                for callback in () if num_idle else self.on_iteration:
                    callback()
                yield iteration
                if self._step.started and iteration + 1 == number:  # No later update could commit this step.
                    self._step.passes.skip_gradients()
                    self._driver.should_commit()
                num_idle = num_idle + 1 if self._step.started and self._step.passes.step == begun else 0
                self._driver.finish_step()
                for callback in () if num_idle else self.on_step:
                    callback()

    @contextmanager
    def _loop(self, kind: str, limit: int, position: Callable[[], int]) -> Iterator[bool]:
        """Enter a loop, and yield whether it may run. The outermost loop joins, and saves at its end."""
        driver, is_outermost = self._driver, not self._script.running
        self._step.passes.note_loop()
        self._watch.is_managed = True
        if is_outermost:
            self._script.completed_at = self._script.left_alone_at = self._script.stopped_at = None
            self._lone_exit.close()
            if self._limit and self._stage is Stage.END:  # The script has broken out of an earlier loop.
                self._end_epoch()
            self._join(driver.join)
            self._limit = limit
            if limit > self._finished:
                self._finished = 0
            elif position() < limit:
                logger.warning(_FINISHED, self._finished)
            if 0 < limit <= position() and not self._script.num_commits:
                self.warn(_COMPLETE, limit, kind)
        self._script.running.append(kind)
        try:
            yield not self._finished
        except GeneratorExit:
            self._left_at = (
                self._script.num_commits if is_outermost and self._step.rank.role.may_decide else None
            )
            if is_outermost and not self._step.rank.role.may_decide:
                self._script.left_alone_at = self._script.num_commits
            elif self._step.lacks_averages and not driver.closed:
                self.warn(_BREAK_IN_FAILED_STEP)
            raise
        finally:
            self._script.running.pop()
            if is_outermost:
                self._script.num_loops_left += 1
                self._lone_exit.note_exit(
                    self._script.num_loops_left, is_alone=self._script.has_left_alone and not driver.closed
                )
                self._step.rank.change_role(RoleEvent.STALE_EPOCH_ENDED)
        if is_outermost:
            if self._step.rank.role is Role.REHEARSING:  # The rest of the script must not run on a copy.
                self._join(lambda: driver.join(may_rehearse=False))
            with driver.channel() as channel:  # If the checkpoint writer has died, this elects another one.
                channel.average({"ended": 1.0}, 1.0, by_all_ranks=True)
            self._script.completed_at = driver.current_step()
            self._save_final()  # The rest of the script may fail or change the model. A resume repeats it.

    def _join(self, enter: Callable[[], object]) -> None:
        """Call `enter`, and choose a checkpoint writer even if no step was committed since a resume."""
        enter()
        if self._undo is not None:  # The script's `on_heal` hooks may have changed the received state.
            self._undo = self.small.savepoint()
        self._writer.choose()

    # -- what the data loops call ----------------------------------------------------------------------

    def runs_dry(self, name: str) -> bool:
        """Return whether the data loop `name` should yield an example instead of calling `begin_step`.

        If the job has left that loop, its body runs once without any effect. The code after it may read the
        last loss, or divide by the number of batches. That body gets examples from other loaders too.
        """
        if self._dry_loop:
            return self._step.is_dry and name != self._dry_loop
        if name not in self._skips or not self._script.running or self._step.started:
            return False
        self._dry_loop = name
        self._repeats.enter_context(self._driver.dry_run())
        return True

    def begin_step(self, name: str, has_ended: Callable[[], bool]) -> bool:
        """Begin a step for the data loop `name` unless one is running. Return False if that loop must end.

        Joining may move the job's position, so `has_ended` is asked before and after it. No step begins at
        the end of a loop, because the peers may have finished.
        """
        self._driver.finish_step()  # for a script that calls `should_commit` and updates the model itself
        self.end_batch()
        if name in self._dismissed:  # The script cycles through its loader, so it must continue from here.
            self._end_stale_epoch()
        for enter in (None,) if self._step.started else (self._driver.join, self._driver.start_step, None):
            if self._step.rank.role in STALE_ROLES or name in self._skips or has_ended():
                self.end_data(name)
                return False
            if "epochs" in self._script.running:
                self._stage, self._rewind, self._saved = Stage.DATA, None, None
                self._ended.discard(name)
            if enter is not None:
                self._watch.begin()
                self._join(enter)
        if self._begun is None:
            self._begun, self._undo = self.small.savepoint(), None
            for schedule in self.small.schedules():
                if (left := steps_left(schedule)) < 1:  # The script's next call repeats the last step.
                    schedule.last_epoch += left - 1
        return True

    @property
    def later_epochs(self) -> int | None:
        """How many epochs follow the running one, or None if the script counts in another way."""
        return self._limit - self.epoch - 1 if self._script.running == ["epochs"] else None

    def note_batch(self, batch: Batch) -> None:
        """Record the place of a batch that the script is about to receive."""
        self.pace.draw(batch)
        if self.pace.may_wait and self.small.schedules():
            self._held = self.small.savepoint(only_schedules=True)

    def end_batch(self) -> None:
        """Record that the body of a data loop has ended."""
        self.take_back()
        self._held = None
        self._dry_loop = ""

    def has_yet_to_pass(self, name: str) -> bool:
        """Return whether the data loop `name` has ended in an epoch that the script has not entered yet."""
        return name in self._skips and not self._script.running

    def note_last_batch(self, name: str) -> None:
        """Record that the last step of the data loop `name` is committed."""
        if "epochs" in self._script.running:
            self._stage = Stage.END
            self._ended.add(name)

    def end_data(self, name: str) -> None:
        """Record that the script leaves the data loop `name`."""
        self._step.quorums.features.call(Feature.on_loop_end)
        self.take_back()
        if self._step.rank.role in STALE_ROLES:
            self._dismissed.add(name)
            self._begin_repeat()
            return
        if self._script.running:  # Otherwise the script only looks at a batch before its loop.
            self._skips.discard(name)
        self._begun = None  # A step that spans two epochs must not undo the code between them.
        if not self._skips and (self._stage is Stage.END or not self._ended):
            self._undo = None
        if "epochs" in self._script.running and self._undo is None:
            self.note_last_batch(name)
            self._rewind = self.small.export()

    def leave_data(self) -> None:
        """Record that the script has broken out of a data loop, possibly after a failed step."""
        if name := self._dry_loop:
            self.end_batch()
            if self._step.passes.num_begun:  # Otherwise the script has only looked at a batch.
                self.end_data(name)
        self._step.quorums.features.call(Feature.on_loop_end)
        if self._stage > Stage.START and not (
            self._step.rank.role in STALE_ROLES or self._skips or self._driver.closed
        ):
            self.end_batch()
            self.keep()
            self._has_left_data = self._stage is Stage.DATA

    def keep(self) -> None:
        """Keep the small state as it is now."""
        self._begun = self._undo = None

    def take_back(self) -> None:
        """Undo what the script has done to its small state since a failed step or a heal."""
        self._repeats.close()
        if self._undo is not None:
            self._undo.restore()
        if self._held is not None and self.pace.waits:
            self._held.restore()

    def note_save(self) -> None:
        """Record that the script saves a checkpoint. At the end of an epoch, the epoch counts as done."""
        self._saved_after_break = self._has_left_data and not self._step.started
        if self._rewind is not None and not self._step.started:
            self._saved = self.small.savepoint()

    def note_read(self) -> None:
        """Record that the script has read the step number, which may be outdated after a resume."""
        self._read_early = not self._driver.joined
        self._watch.read(is_within_step=self._step.started and not self._step.committing)

    # -- events ----------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Undo repeated code before a step that no data loop has begun."""
        self._repeats.close()

    def on_commit(self) -> None:
        """Keep the small state, and warn if the script counts steps from an outdated number."""
        self.pace.commit()
        if not self._script.running:
            self._skips.clear()
        self.keep()
        self._rewind, self._script.num_commits = None, self._script.num_commits + 1
        self._has_left_data = self._saved_after_break = False
        is_outdated = self._read_early and self._script.num_commits == 2 < self._driver.current_step()
        if is_outdated and self._watch.is_own() and not self._driver.is_local:
            logger.warning(_READ_EARLY, self._driver.current_step() - 2)

    def on_abort(self) -> None:
        """Prepare to undo the loop body of a failed step."""
        self.pace.abort()
        if self._step.passes.has_loop:
            self._begun, self._undo = None, self._undo or self._begun or self.small.savepoint()

    # -- the replicated state --------------------------------------------------------------------------

    def save_entries(self) -> Mapping[str, object]:
        """Return the position in the loops."""
        return {"loops": self.state_dict()}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Continue at the received position, if there is one."""
        if "loops" in entries:
            self.load_state_dict(entries["loops"])

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the loops.

        If the code at the end of an epoch is running, the receiver runs that code again from its start. The
        frameworks' scripts continue with the next epoch instead, as they do after their own checkpoints.
        """
        finished = max(self._limit if self._driver.has_finished else 0, self._finished)
        counts = {
            "finished": finished,
            "iterations": self.iterations.num_done,
            "pace": self.pace.state_dict(),
        }
        if self._stage is Stage.END and (self._saved or finished or self._step.passes.has_framework):
            return {"epoch": self.epoch + 1, **counts}
        within = {"stage": int(self._stage), "ended": sorted(self._ended), "rewind": self._rewind}
        return {"epoch": self.epoch, **counts, **within}

    def load_state_dict(self, state: Any) -> None:
        """Continue at a position from a peer or a checkpoint."""
        epoch, stage = int(state["epoch"]), Stage(state.get("stage", Stage.START))
        has_moved = epoch != self.epoch or stage < self._stage or self._stage is Stage.END
        if has_moved and "epochs" in self._script.running:
            self._step.rank.change_role(RoleEvent.STALE_EPOCH_BEGAN)
            self._writer.follow_vote(committed=False)  # A `break` must not end the training.
        self.epoch, self._stage, self._finished = epoch, stage, int(state.get("finished", 0))
        self.iterations.resume(state.get("iterations"))
        self.pace.load_state_dict(state.get("pace"))
        self._ended, self._rewind = set(state.get("ended", ())), state.get("rewind")
        self._skips, self._watch.repeats_end = set(self._ended), stage is Stage.END
        self._begun = self._undo = self._saved = None

    def _keep_received(self) -> None:
        if self._rewind is not None:
            self.small.adopt(self._rewind)
        if self._script.running and (
            self._step.rank.role in STALE_ROLES or self._stage > Stage.START or not self.is_in_epoch
        ):
            self._undo = self.small.savepoint()
