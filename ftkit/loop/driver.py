"""Run the script's loops over epochs, batches and steps, by carrying out what `core/script.py` decides."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, TypeVar

from ftkit.core.course import Reach
from ftkit.core.role import Role, RoleEvent
from ftkit.core.script import Do, Exit, Script, Stage
from ftkit.errors import FtkitError
from ftkit.loop.body import Body
from ftkit.loop.epoch_loaders import EpochLoaders
from ftkit.loop.iterations import Iterations, is_undone
from ftkit.loop.lone_exit import LoneExit
from ftkit.loop.lost_calls import LostCalls
from ftkit.loop.repeats import undone, without_new_groups
from ftkit.loop.savepoint import Savepoint
from ftkit.loop.small_state import SmallState, steps_left
from ftkit.loop.source import UNTRAINED, BatchSource
from ftkit.process.exit_code import has_crashed
from ftkit.runtime.checkpoints.loop_watch import LoopWatch
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.features.meter import Meter
from ftkit.runtime.features.random_streams import RandomStreams
from ftkit.runtime.state.objects import PlainDict
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.survivors import Survivors
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer

T = TypeVar("T")

logger = logging.getLogger(__name__)

_IDLE_LIMIT = 100
"""How many iterations of `steps` in a row may end without `optimizer.step()`."""

_NO_UPDATE = (
    "the body of manager.steps() has run %d times without optimizer.step(), so the step number cannot "
    "advance. To accumulate gradients, run all micro-batches of a step in an inner loop. To skip a batch "
    'that depends on the step number, use manager.steps(n, count="iterations")'
)
_SEVERAL_UPDATES = (
    "the body of manager.steps(n) makes several steps, so it would run fewer than n times. To run it "
    'n times, pass count="iterations". If n counts the updates, pass count="updates"'
)
_NO_POSITION = (
    "an epoch has ended whose batches came from no prepared loader, so a restarted replica cannot continue "
    "in the middle of it. Prepare the DataLoader, or count the steps with manager.steps()"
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
_WENT_BACK = (
    "the script has loaded a state after %d %s, but the job's state after %d has replaced it. To continue "
    "from the script's state, stop all replicas, load it on each, and use a new checkpoint_dir"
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


class Loops(Feature):
    """The loops of one script. It reports their events to `Script`, and owns the savepoints."""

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
        save_again: Callable[[], None],
        load_again: Callable[[], None],
        lone_exit: LoneExit,
        streams: RandomStreams,
        survivors: Survivors,
        meter: Meter,
    ) -> None:
        self.script = script
        self._driver = driver
        self._step = step
        self._turns = step.rank.loop.turns
        self._state = state
        self._writer = writer
        self._has_loader = has_loader
        self._watch = watch
        self._save_final = save_final
        self._save_again = save_again
        self._load_again = load_again
        self._lone_exit = lone_exit
        self._streams = streams
        self.replaying = streams.replaying
        self.small = SmallState(state.objects, lambda: step.passes.updates.wrappers, self.warn)
        self._lost = LostCalls(self.small, {})
        self.defer_heals = step.questions.defer_heals
        self.release_heals = survivors.release_heals
        self.epoch_loaders = EpochLoaders(script, step)
        self.iterations = Iterations(step, self.warn)
        self._body = Body(step, self._large_state)
        step.quorums.features.add(self._body)
        self.on_epoch: list[Callable[[], None]] = []
        """The callbacks that run when the body of an epoch has ended."""
        self.on_iteration: list[Callable[[], Callable[[], None]]] = []
        """Each runs when an iteration begins, and returns what undoes an adapter's part of it."""
        self._mark = self._tail_mark = Savepoint()
        self._repeats = ExitStack()
        """Closing it ends an uncounted step, and undoes the effects of repeated code on the whole state."""
        self._saved: Savepoint | None = None
        """The small state that `save_checkpoint` has written in this tail."""
        self._saves_early = False
        """Whether the script has ever changed that state later, so that a resume must repeat the tail."""
        self._received_tail: Any = None
        self._tail_numbers: dict[str, Any] = {}
        self._last_tail_numbers: dict[str, Any] = {}
        """The numbers in the dicts before the last tail that the job has run to its end."""
        self._has_steps = self._read_before_join = self._saved_after_break = False
        self._has_scheduler = self._has_plain_loop = False
        self._warned: set[str] = set()
        self._meter = meter
        self._share_done = 0.0
        self._num_reads = self._num_iterations = 0
        """How often the step number has been read, and how many iterations this process has committed."""
        # A peer may be healed before the next batch, for example while the script reduces its loss.
        state.before_save.insert(0, self._take_back_batch)
        state.after_load.append(self._protect_received)

    @property
    def _is_rehearsal(self) -> bool:
        return self._step.rank.role is Role.REHEARSING

    @property
    def _undoes_only_schedules(self) -> bool:
        """Whether a plain loop over `ftkit.DataLoader` runs, whose dicts may count the failed steps."""
        return self._has_plain_loop and not self._step.passes.has_loop

    def _large_state(self) -> list[Any]:
        parts = [*self.iterations.covered(), *filter(is_undone, self._state.objects.by_name.values())]
        return [*{id(part): part for part in parts if not self.small.holds(part)}.values()]

    def warn(self, message: str, *arguments: object) -> None:
        """Log a warning, unless it was logged before."""
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments)

    def abandon_after_error(self, reason: str) -> None:
        """Exit without a state if an error has failed the latest step, which has left a trace."""
        if self._step.has_error:
            self._step.abandon_state(reason)

    def counters(self) -> object:
        """Return what changes while the script counts with numbers that a restart restores."""
        return self._num_reads, repr(self.small.numbers())

    def suspect(self, reason: str, *, is_certain: bool) -> None:
        """Refuse a loop that a restart would count wrongly, or warn if a right loop could look the same."""
        if is_certain:
            self._step.refusals.add_for_resume(reason)
        else:
            self.warn(reason)

    # -- the machine's actions -------------------------------------------------------------------------

    def _carry_out(self, actions: list[Do]) -> None:
        for action in actions:
            match action:
                case Do.RELEASE:
                    self._repeats.close()
                case Do.MARK:
                    self._mark = self.small.savepoint(only_schedules=self._undoes_only_schedules)
                    self._body.renew()
                case Do.RESTORE:
                    if self._undoes_only_schedules:
                        self._lost.before_undo(self._mark)
                    self._mark.restore()
                    self._body.restore()
                case Do.PROTECT:
                    if not self._is_rehearsal:  # Otherwise a heal follows.
                        self._repeats.enter_context(undone(self._state, self._load_again))
                    self._repeats.enter_context(without_new_groups(self._state))
                case Do.BEGIN_UNCOUNTED:
                    self._repeats.enter_context(self._driver.uncounted_step())
                case Do.MARK_TAIL:
                    self._tail_mark, self._tail_numbers = self.small.savepoint(), self.small.numbers()
                case Do.REPLAY_TAIL:
                    self.small.set_numbers(self._last_tail_numbers)
                case Do.END_EPOCH:
                    self._end_epoch()
                case Do.SET_ROLE if self.script.is_stale:
                    self._step.rank.change_role(RoleEvent.STALE_EPOCH_BEGAN)
                    self._writer.follow_vote(committed=False)  # A `break` must not end the training.
                case Do.SET_ROLE:
                    self._step.rank.change_role(RoleEvent.STALE_EPOCH_ENDED)

    def _end_epoch(self) -> None:
        is_early = self._saved is not None and self.small.has_changed(self._saved)
        if self._saved is not None:
            is_early = bool(self._step.agree([is_early])[0])
        self._saves_early |= is_early
        # Until now, a script that has saved after a `break` might have meant to stop within the epoch.
        saves_again = is_early or self._saved_after_break
        self._saved = None
        self._saved_after_break = False
        self._share_done = 0.0
        self._state.rewind.end()
        self._last_tail_numbers = self._tail_numbers
        self._tail_numbers = {}
        self.epoch_loaders.end_epoch()
        for callback in self.on_epoch:
            callback()
        if saves_again:
            self._save_again()

    # -- the loops -------------------------------------------------------------------------------------

    def begin_head(self, epoch: int, *, is_repeated: bool) -> None:
        """Give the head of an epoch its random numbers. A Trainer's adapter calls this itself."""
        self._streams.begin_head(is_repeated=is_repeated)
        if self._step.passes.planned.is_on:
            self._step.passes.planned.seed.begin_head(epoch)

    def epochs(self, number: int) -> Iterator[int]:
        """Join the job, and yield the epoch numbers from the job's current epoch up to `number`."""
        script = self.script
        with self._loop("epochs", number, lambda: script.epoch) as runs:
            while runs and script.epoch < number:
                self._driver.join()
                self._carry_out(script.leave_epoch())
                if script.epoch >= number:
                    break
                if script.has_tail_mark:
                    logger.warning(_REPEATS_END, script.epoch)
                self._writer.choose()
                self.epoch_loaders.begin_epoch(self._streams.drawn_by_heads)
                before, counters = self._num_iterations, self.counters()
                with ExitStack() as body:
                    if script.stage > Stage.HEAD:  # The head may go on after it has looked at a batch.
                        body.enter_context(without_new_groups(self._state, only_known=True))
                    body.callback(self._repeats.close)
                    body.callback(self._step.head_answers.end)
                    self._step.head_answers.begin(script.epoch)
                    self._carry_out(script.begin_epoch())
                    self.begin_head(script.epoch, is_repeated=script.stage > Stage.HEAD)
                    yield script.epoch
                # `ftkit.DataLoader` notices no `break`, so its last iteration may have outlasted the tail.
                after_tail = self.small.savepoint() if self._step.rank.loop.is_repeated else Savepoint()
                self._leave_iteration()
                after_tail.restore()
                has_position = self._has_loader() or self._has_steps or self._step.passes.has_framework
                if self._num_iterations > before + 1 and not has_position:
                    self.suspect(_NO_POSITION, is_certain=counters == self.counters())
                self._carry_out(script.end_epoch())

    def declare_trainer(self, reach: Callable[[], Reach | None]) -> None:
        """Record that a Trainer joins before it checks its limits, so that a resume need discard no step."""
        self._meter.follow(reach)
        self._watch.is_managed = True

    def follow_attempts(self, parts: Callable[[], list[Any]]) -> Body:
        """Return what restores these objects and those in `state`, for a Trainer that repeats its steps."""

        def restored() -> list[Any]:
            named = self._state.objects.by_name.values()
            return [*parts(), *(one for one in named if is_undone(one) or isinstance(one, PlainDict))]

        body = Body(self._step, restored, has_rest=False)
        self._step.quorums.features.add(body)
        return body

    def adopt_end(self) -> None:
        """Record that a Trainer's peers have sent their final state, and run no further collective."""
        self._step.questions.skip()
        self._writer.choose()

    def steps(self, number: int, *, allows_several: bool = False) -> Iterator[int]:
        """Join the job, and then begin steps and yield their numbers until `number` steps are committed."""
        num_idle = 0
        with self._loop("steps", number, self._driver.current_step) as runs:
            if self._needs_example("steps"):
                yield number - 1
            while runs and self._begin_step("steps", lambda: self._driver.current_step() >= number):
                begun = self._step.passes.step
                before = self.script.num_commits
                if not num_idle:
                    self._step.passes.planned.begin_body(self._driver.current_step())
                yield self._driver.current_step()
                self.iterations.keep()
                num_idle = num_idle + 1 if self._step.started and self._step.passes.step == begun else 0
                if num_idle == _IDLE_LIMIT:
                    raise FtkitError(_NO_UPDATE % num_idle)
                if self.script.num_commits > before + 1 and not allows_several:
                    self._step.refusals.add(_SEVERAL_UPDATES)

    def count_iterations(self, number: int) -> Iterator[int]:
        """Join the job, and yield the number of each iteration until `number` iterations are committed.

        An iteration without an update counts when its step is committed, and runs again if the step fails.
        """
        script = self.script
        num_idle = 0

        def num_done() -> int:
            return self._driver.current_step() if script.num_iterations is None else script.num_iterations

        with self._loop("steps", number, num_done) as runs, self._turns.declared():
            if self._needs_example("steps"):
                yield number - 1
            while runs and self._begin_step("steps", lambda: num_done() >= number):
                begun = self._step.passes.step
                iteration = script.begin_iteration(num_done(), num_idle)
                if not num_idle:
                    self._begin_iteration()
                    self._step.passes.planned.begin_body(iteration)
                yield iteration
                if self._step.started and iteration + 1 == number:  # No later update could commit this step.
                    self._step.passes.skip_gradients()
                    self._driver.should_commit()
                num_idle = num_idle + 1 if self._step.started and self._step.passes.step == begun else 0
                if not num_idle:
                    self._end_iteration()
                    self._turns.restart()

    @contextmanager
    def _loop(self, kind: str, limit: int, position: Callable[[], int]) -> Iterator[bool]:
        """Enter a loop, and yield whether it may run. The outermost loop joins, and saves at its end."""
        driver = self._driver
        script = self.script
        is_outermost = not script.is_running
        is_closed = False
        self._step.passes.note_loop()
        self._watch.is_managed = True
        self._has_steps |= kind == "steps"
        if is_outermost:
            self._meter.follow(partial(self._reach, kind, limit, position))
            self._lone_exit.close()
            self._tail_numbers = {}  # A tail that has left its loop must not be replayed.
            self._carry_out(script.approach_loop())
            loaded = 0 if driver.joined else position()
            self._join(driver.join)
            # The script may have saved in a tail that the job has not counted yet.
            if position() + (kind == "epochs" and script.stage is Stage.TAIL) < loaded:
                logger.warning(_WENT_BACK, loaded, kind, position())
            if position() < limit <= script.finished_limit:
                logger.warning(_FINISHED, script.finished_limit)
            if 0 < limit <= position() and not script.num_commits:
                self.warn(_COMPLETE, limit, kind)
        self.iterations.keep()  # The script may have looked at a batch.
        script.enter_loop(kind, limit)
        # Python closes a loop that a global variable holds only after it has cleared the modules' names.
        is_finalizing = sys.is_finalizing
        try:
            yield not script.finished_limit
        except GeneratorExit:
            is_closed = True
            raise
        finally:
            if not is_finalizing():
                self._leave_iteration()
                self._carry_out(script.leave_loop(is_closed=is_closed, is_rehearsal=self._is_rehearsal))
                if script.exit is Exit.ALONE and not driver.closed:
                    self._lone_exit.watch(script.num_loops_left)
                elif is_closed and self._step.lacks_averages and not driver.closed:
                    self._step.refusals.add(_BREAK_IN_FAILED_STEP)
        if is_outermost:
            if self._is_rehearsal:  # The rest of the script must not run on a copy.
                self._join(lambda: driver.join(may_rehearse=False))
            driver.finish_step()
            with driver.channel() as channel:  # If the checkpoint writer has died, this elects another one.
                channel.average({"ended": 1.0}, 1.0, by_all_ranks=True)
            script.complete()
            self._save_final()  # The rest of the script may fail or change the model. A resume repeats it.

    def _reach(self, kind: str, limit: int, position: Callable[[], int]) -> Reach | None:
        done = position()
        if not self.script.is_running:
            return None
        if kind == "epochs":
            return Reach(done + min(max(self._share_done, 0.0), 1.0), limit, done, limit)
        # The meter asks during the vote, which the step's number may already include.
        return Reach(done - (self._driver.current_step() - self._step.rank.version.step), limit)

    def _join(self, enter: Callable[[], object]) -> None:
        """Call `enter`, and choose a checkpoint writer even if no step was committed since a resume."""
        enter()
        self._carry_out(self.script.join())
        self._writer.choose()

    # -- the data loops --------------------------------------------------------------------------------

    def next_batch(self, source: BatchSource[T]) -> T | None:
        """Return the source's next batch, or None if its data loop must end. Begin a step if none runs."""
        script = self.script
        name = source.name
        if self._needs_example(name) and (example := source.example()) is not None:
            return example
        is_led = script.is_in_epoch or not source.repeats_steps
        if not source.repeats_steps and source.has_ended(script.epoch):
            self._driver.end_data()
        # An iteration that the script counts is undone as a whole, and not batch by batch.
        is_first = is_led and not self._step.started and script.iteration is None
        if is_first or self._turns.has_overrun:  # The last body may have begun this batch's step.
            self._end_iteration()
        if not is_led:
            self._has_plain_loop = self._has_scheduler
            self._lost.give_back()
        elif not self._begin_step(name, lambda: source.has_ended(script.epoch)):
            return None
        begun = self._step.passes.step
        batch = source.draw(script.epoch if script.is_in_epoch else None)
        if self._undoes_only_schedules:  # The loader begins the step, and may have given one up.
            self._carry_out(
                script.start_afresh() if batch is None else script.take_back() + script.begin_batch()
            )
        if source.repeats_steps and self._step.passes.step != begun:
            if not is_led:
                self._step.passes.note_begun_by_loader()
            elif script.iteration is None:
                is_first = True  # The loader has given up a step, which belongs to the previous batch.
        if batch is None:  # The loader is empty, or the peers have left the epoch.
            if is_led:
                self._end_data(name)
            return None
        self._share_done = source.share_done(script.epoch)
        if is_first:
            self._begin_iteration()
        return batch

    def is_at_end(self, source: BatchSource[Any]) -> bool:
        """Return whether the source's latest batch is the last of its data loop, as an example always is."""
        return self._step.is_uncounted or source.has_ended(self.script.epoch)

    def _needs_example(self, name: str) -> bool:
        """Return whether a data loop runs uncounted. Its body gets examples from other loaders too."""
        is_running = name == self.script.uncounted_loop
        self._carry_out(self.script.offer_example(name, in_step=self._step.started))
        return self._step.is_uncounted and not is_running

    def _begin_step(self, name: str, has_ended: Callable[[], bool]) -> bool:
        """Begin a step for the data loop `name` unless one is running. Return False if that loop must end.

        Joining may move the job's position, so `has_ended` is asked before and after it. No step begins at
        the end of a loop, because the peers may have finished. The step's start must therefore not join
        again: a heal there could leave the step running through the tail and the next head.
        """
        self._driver.finish_step()  # for a script that calls `should_commit` and updates the model itself
        self._carry_out(self.script.end_batch(name))
        if self.script.is_undo_due:
            self._body.end()
        start = partial(self._driver.start_step, has_joined=True)
        for enter in (None,) if self._step.started else (self._driver.join, start, None):
            if not self.script.admit(name, has_ended=has_ended()):
                self._end_data(name)
                return False
            if enter is not None:
                self._watch.begin()
                self._join(enter)
        self._saved = None
        if actions := self.script.begin_batch():
            self._carry_out(actions)
            if not (self._is_rehearsal or self._driver.is_local):
                self._body.begin()
            for schedule in self.small.schedules():
                if (left := steps_left(schedule)) < 1:  # The script's next call repeats the last step.
                    schedule.last_epoch += left - 1
        return True

    def _end_data(self, name: str) -> None:
        self._step.head_answers.end()
        self._carry_out(self.script.take_back())
        actions = self.script.end_data(name, is_rehearsal=self._is_rehearsal)
        self._carry_out(actions)
        settings = self._step.quorums.settings
        may_repeat = settings.checkpoint_dir or not settings.alone
        if Do.MARK_TAIL in actions and may_repeat and not (self._is_rehearsal or self._driver.is_local):
            self._streams.begin_tail()
            self._state.rewind.mark(
                lambda: self._watch.is_tail_repeated(has_finished=self._driver.has_finished)
            )
            self._step.questions.begin_tail()

    def break_out(self) -> None:
        """Record that the script has broken out of a data loop, possibly after a failed step."""
        if name := self.script.uncounted_loop:
            self._carry_out(self.script.end_batch())
            if self._step.passes.num_begun:  # Otherwise the script has only looked at a batch.
                self._end_data(name)
        elif not self._driver.closed:
            if self.script.iteration is None:
                self._leave_iteration()
            self._carry_out(self.script.break_out())

    def forget_peek(self) -> None:
        """Record that the running step began with a peek. A failure must not undo what has followed."""
        self._carry_out(self.script.start_afresh())
        self._begin_iteration()

    # -- undoing a batch -------------------------------------------------------------------------------

    def _begin_iteration(self) -> None:
        self.iterations.begin(*[begin() for begin in self.on_iteration])
        self.iterations.protect(self._savepoint, is_batch=self.script.is_in_epoch)

    def _savepoint(self) -> Savepoint:
        return self.small.savepoint().add(self.script.progress(), self.script.return_to)

    def _take_back_batch(self) -> None:
        """Undo a failed step, and any updates that were committed in the same iteration."""
        self.iterations.take_back()
        self._carry_out(self.script.take_back())

    def _end_iteration(self) -> None:
        self._driver.finish_step()
        self.iterations.end()

    def _leave_iteration(self) -> None:
        """End the last iteration of a loop that the script has left, unless its step is still running."""
        if not (self._step.started or self._step.committing or self._driver.closed):
            self.iterations.end()

    # -- the script's other calls ----------------------------------------------------------------------

    def note_scheduler(self) -> None:
        """Record that the script has prepared a scheduler. In a plain loop, others guard their calls."""
        self._has_scheduler = True

    def note_writer_query(self) -> None:
        """Record that the script asks whether it should save, and stop it if it has left its loop alone."""
        self._lone_exit.check()
        if not (self.script.is_running or has_crashed()):
            self.script.ask_for_writer()

    def note_save(self) -> None:
        """Record that the script saves a checkpoint. In the tail of an epoch, the epoch counts as done."""
        self._saved_after_break = self.script.has_broken_out and not self._step.started
        is_repeated = self._saves_early and not self._state.rewind.lost()
        if self.script.save(in_step=self._step.started or is_repeated):
            self._saved = self.small.savepoint()

    def note_read(self) -> None:
        """Record that the script has read the step number, which may be outdated after a resume."""
        self._read_before_join = not self._driver.joined
        self._num_reads += 1
        self._watch.read(is_within_step=self._step.started and not self._step.committing)

    # -- the step's events -----------------------------------------------------------------------------

    def on_heal_in_script(self) -> None:
        """Undo the code that follows the collective, such as the rest of an outdated tail."""
        if self.script.is_stale or not self._step.rank.all_ask:
            self._carry_out(self.script.continue_alone())

    def before_step(self) -> None:
        """Undo repeated code before a step that no data loop has begun."""
        self._repeats.close()

    def on_begin(self) -> None:
        """Leave out the loaders that a joiner may not have."""
        self.epoch_loaders.detach_outdated()

    def ballot(self) -> Numbers | None:
        """Return the iteration, so that the step fails if only some replicas have skipped one."""
        return None if self.script.iteration is None else Numbers(position=self.script.iteration)

    def on_commit(self) -> None:
        """Keep the small state, and warn if the script counts steps from an outdated number."""
        if self._undoes_only_schedules:
            self._lost.note_commit(self._mark)
        self.script.commit()
        self._num_iterations += self._step.rank.loop.is_at_top
        if self.script.iteration is not None:
            self._turns.commit(self.script.iteration)
        self._mark = self._tail_mark = Savepoint()  # The copies may be large.
        self._state.rewind.clear()
        self._saved_after_break = False
        is_outdated = self._read_before_join and self.script.num_commits == 2 < self._driver.current_step()
        if is_outdated and self._watch.is_own() and not self._driver.is_local:
            # A right loop over `while current_step() < n` may make several steps between its tests.
            self.suspect(_READ_EARLY % (self._driver.current_step() - 2), is_certain=False)

    def on_abort(self) -> None:
        """Prepare to undo the loop body of a failed step."""
        if self._step.passes.has_loop or self._has_plain_loop:
            self._carry_out(self.script.abort())

    def before_exit(self, *, ended: bool) -> None:
        """Let the last checkpoint hold the start of an iteration that this replica cannot complete."""
        self._watch.note_exit()
        if not ended:
            self._step.rank.loop.cut_short()
        elif left := self.epoch_loaders.num_untrained:
            self.warn(UNTRAINED, f"{left} batches of the loaders that it has prepared within its epochs")

    # -- the replicated state --------------------------------------------------------------------------

    def position_for_framework(self) -> dict[str, Any]:
        """Return what `move_to` needs from a framework's own checkpoint, after which the head counts."""
        epoch = self.script.position(has_finished=False, skips_tail=True)["epoch"]
        found: dict[str, Any] = {"epoch": epoch}
        if self.script.stage is Stage.DATA and (loaders := self.epoch_loaders.state_dict()):
            found["loaders"] = loaders
        return found

    def save_entries(self) -> Mapping[str, object]:
        """Return the position in the loops, with what a receiver needs to continue within the epoch."""
        script = self.script
        found = self._watch.position(
            has_finished=self._driver.has_finished, is_replicated=self._state.in_callback
        )
        optional: dict[str, object] = {"last_tail": self._last_tail_numbers, "undone": self._lost.undone}
        optional["renews_loaders"] = self.epoch_loaders.were_used
        optional["saves_early"] = self._saves_early
        optional["untrained"] = self.epoch_loaders.num_untrained
        optional["updates"] = script.num_iterations and [*self._turns.lengths]
        optional["updates_per_batch"] = self._turns.per_batch
        if "stage" in found:
            found["rewind"] = self._tail_mark.export() if script.has_tail_mark else None
            optional["loaders"] = self.epoch_loaders.state_dict()
        return {"loops": found | {k: v for k, v in optional.items() if v}}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Continue at the received position, if there is one."""
        if "loops" in entries:
            self.move_to(entries["loops"])

    def move_to(self, position: Mapping[str, Any]) -> None:
        """Continue at a position from a peer or a checkpoint. Only the key "epoch" is required."""
        self._carry_out(self.script.load(position))
        self._watch.repeats_end = self.script.stage is Stage.TAIL
        self.epoch_loaders.num_untrained = position.get("untrained", 0)
        self.epoch_loaders.load_state_dict(position.get("loaders", {}))
        self.epoch_loaders.were_used |= position.get("renews_loaders", False)
        self._saves_early |= position.get("saves_early", False)
        self._last_tail_numbers = position.get("last_tail", {})
        self._lost = LostCalls(self.small, position.get("undone", {}))
        self._turns.load(position.get("updates"), position.get("updates_per_batch", []))
        self._received_tail = position.get("rewind")
        self._saved = None

    def _protect_received(self) -> None:
        tail = self._received_tail
        self._received_tail = None
        if tail is not None:
            self.small.adopt(tail)
        self._carry_out(self.script.receive(has_tail_mark=tail is not None))
