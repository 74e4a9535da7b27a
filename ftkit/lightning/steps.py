"""Apply each optimizer step of the Trainer only if all replicas commit it, and repeat it otherwise.

Lightning cannot retry a batch. ftkit therefore draws the batches again and repeats a failed step before it
returns control to Lightning. Lightning's loops and callbacks see only committed steps. `Iterations` says
whether to repeat, and undoes the attempt.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from ftkit.algorithms.optimizer import Optimizer
from ftkit.algorithms.replica import Replica
from ftkit.core.trainer_script import PeersFinished
from ftkit.errors import ConfigError
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning.batch_hooks import BatchHooks
from ftkit.lightning.common import CommonStrategy
from ftkit.lightning.loaders import TrainingLoaders
from ftkit.lightning.metrics import metrics_of, save_totals
from ftkit.lightning.progress import count_batches, count_updates, save_counters
from ftkit.lightning.state import SharedState
from ftkit.loop.body import Body
from ftkit.loop.iterations import Iterations
from ftkit.loop.savepoint import Savepoint
from ftkit.manager import Manager, adapter_interface, loops_of, passes_of
from ftkit.runtime.features.update_draws import has_script_hooks
from ftkit.runtime.state.optimizer_state import needs_closure, nested_optimizers
from ftkit.runtime.state.torch_inside import uncompiled

logger = logging.getLogger(__name__)

_NOT_REPEATED = (
    "an update of %s has failed, and Lightning cannot repeat it, because it spans two epochs or follows "
    "another update in its batch"
)


class _NotCommitted(BaseException):
    """Raised to abort `optimizer.step()` when the replicas have not committed the step.

    It derives from `BaseException`, so that an `except Exception` in the script does not catch it.
    """


class _Uncounted(BaseException):
    """Raised to end a batch that does not count, before Lightning counts and logs it."""


class Steps(CommonStrategy):
    """The methods of the strategy that run a training step."""

    manager: Manager | None
    loaders: TrainingLoaders
    iterations: Iterations
    _replica: Replica | None
    _shared: SharedState
    _body: Body
    part_batch: Sequence[Any] = ()
    """While `training_step` runs for a part of `planned_batch`, this holds the part's batch."""

    def _reset_steps(self) -> None:
        self._wrappers: list[Optimizer] = []
        self._num_batches = 0
        """The number of batches that have begun since the last committed step."""
        self.batch_hooks = BatchHooks(partial(getattr, self, "_num_batches"))  # A lambda cannot be pickled.
        self._accumulates = False
        self._in_training_step = False
        self._torchmetrics: list[Any] | None = None
        self._metrics_before = Savepoint()
        self._substitute: tuple[Any, ...] | None = None
        """Replacement arguments for `training_step`, or None.

        A repeated step reads a new batch, but Lightning still passes the old one. These arguments are used
        until Lightning starts its next batch.
        """
        self._failed: list[Savepoint] = []
        """Savepoints of the LR schedulers, taken after an optimizer step that failed and was skipped.

        The script still calls `scheduler.step()` afterwards. Restoring a savepoint undoes that call. The list
        is used only with manual optimization.
        """

    @property
    def _fit_manager(self) -> Manager:
        """The manager, for the methods that Lightning calls only during a fit."""
        assert self.manager is not None, "a fit is running"
        return self.manager

    @property
    def states(self) -> list[Optimizer]:
        """ftkit's wrapper for each optimizer, used to save and load the optimizer's state.

        A hook may replace an optimizer during a fit, so the list is checked on every access.
        """
        known = {id(wrapper.optimizer): wrapper for wrapper in self._wrappers}
        if [*known] != [id(optimizer) for optimizer in self.optimizers]:
            self._wrappers = [
                known.get(id(optimizer)) or Optimizer(self._fit_manager, optimizer, name=f"optimizer{number}")
                for number, optimizer in enumerate(self.optimizers)
            ]
        return self._wrappers

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Prepare for a batch.

        With automatic optimization, this turns off gradient averaging across replicas. `optimizer_step` turns
        it back on for the last batch of the step.
        """
        super().on_train_batch_start(batch, batch_idx)
        self._accumulates = self.lightning_module.automatic_optimization
        self._substitute = None
        module = self.lightning_module
        is_first = not self._num_batches
        if self._accumulates:  # A fit may resume in the middle of a step.
            self._num_batches = batch_idx % module.trainer.accumulate_grad_batches
        if is_first or not self._num_batches:
            if self._torchmetrics is None or batch_idx == 0:
                self._torchmetrics = metrics_of(module)
            self._metrics_before = save_totals(self._torchmetrics, inside.logged_totals(module.trainer))
            if (runner := self.loaders.runner) is not None:
                self._metrics_before.add(runner.logs.save_entries(), runner.logs.load_entries)
            self._begin_attempt(save_counters(module.trainer, is_counted=True))
        elif batch_idx == 0:
            self.iterations.keep()  # Lightning cannot return to the step's batches in the previous epoch.
        else:
            self._body.go_on()
        self._num_batches += 1

    def batch_to_device(self, *args: Any, **kwargs: Any) -> Any:
        """Move a batch to the device."""
        batch = super().batch_to_device(*args, **kwargs)
        if self.manager is not None and self.loaders.runner is not None:
            self.loaders.runner.end_transfer(batch)
        return batch

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's `training_step`.

        When a failed step is repeated, a newly read batch replaces the one that Lightning passes.
        """
        args = (*self.part_batch, *(self._substitute or args)[len(self.part_batch) :])
        self._in_training_step = True
        try:
            if not self.lightning_module.automatic_optimization:
                return self._run_manually(args)
            return self._forward(*args, **kwargs)
        finally:
            self._in_training_step = False

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Validate with the first member's buffers. Under DDP, this step is a forward pass of the wrapper."""
        if self._replica is not None:
            self._replica.buffers.adopt()
        return super().validation_step(*args, **kwargs)

    def _forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run `training_step` as the forward pass of the replicated model, as Lightning does under DDP."""
        assert self._replica is not None, "a fit is running"
        with self._replica.no_sync() if self._accumulates else nullcontext(), self._replica.forward_pass():
            return super().training_step(*args, **kwargs)

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Run the backward pass, which averages the gradients unless more passes follow in this step."""
        if self.manager is not None:  # `training_step` need not call `forward`, whose hooks would do this.
            passes_of(self.manager).mute_filler(closure_loss)
        with self._replica.no_sync() if self._replica is not None and self._accumulates else nullcontext():
            output = super().backward(closure_loss, optimizer, *args, **kwargs)
        self.end_passes()
        return output

    def end_passes(self) -> None:
        """Record that the hooks between two accumulated batches may follow, which a repeat skips."""
        if self._accumulates:
            self._body.pause()

    @uncompiled  # With manual optimization, a compiled `training_step` makes this call.
    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Run an optimizer step that all replicas agree on.

        After the backward pass, the replicas vote on whether the step has succeeded. The weights are updated
        only if it has. Otherwise the step is repeated.
        """
        update = partial(super().optimizer_step, optimizer, model=model, **kwargs)
        automatic = self.lightning_module.automatic_optimization
        runtime = adapter_interface(self._fit_manager)
        while True:
            self._accumulates = False
            # A pre-hook of the optimizer precedes the closure, and so the backup of the step's forward pass.
            is_hooked = automatic and self._num_batches == 1 and has_script_hooks([optimizer])
            buffers = Savepoint().add([*self.lightning_module.buffers()] if is_hooked else None)
            try:
                output = self._vote_and_update(optimizer, closure, update)
            except _NotCommitted:
                if self._in_training_step and not runtime.counts and runtime.awaits_optimizer:
                    return None  # The other optimizers get their turns too.
                if self._in_training_step and (self.iterations.must_repeat or not runtime.counts):
                    raise  # `_run_manually` repeats the batches.
                if automatic and not runtime.counts:
                    raise _Uncounted from None
                if automatic and self.iterations.must_repeat:
                    buffers.restore()
                    self._repeat_accumulation(optimizer, closure)
                    continue
                self._drop(optimizer)
                output = None
            if not self._in_training_step:
                self.iterations.keep()
            self._num_batches = 0
            self.batch_hooks.clear()
            return output

    def _vote_and_update(self, optimizer: Any, closure: Callable[[], Any], update: Callable[..., Any]) -> Any:
        manager = self._fit_manager
        updates = passes_of(manager).updates
        wrapper = next((w for w in self.states if w.optimizer is optimizer), None)
        if wrapper is not None and (needs_closure(optimizer) or nested_optimizers(optimizer)):  # LBFGS, SAM
            output = wrapper.step_with_rollback(update, closure)
            if not wrapper.committed:
                raise _NotCommitted
            return output
        voted = False

        def vote() -> Any:
            nonlocal voted
            if voted:
                raise ConfigError(
                    f"{type(optimizer).__name__} calls its closure more than once per step; make `closure` a "
                    "required argument of its step(), so that ftkit can undo a step that fails"
                )
            voted = True
            loss = closure()
            if not updates.vote(optimizer, manager):
                raise _NotCommitted
            return loss

        try:
            output = update(vote)
        except _NotCommitted:
            raise
        except BaseException as error:
            updates.finish(optimizer, manager, error)
            raise
        updates.finish(optimizer, manager)
        return output

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Call Lightning's method that runs a batch. Call it again if that batch did not count.

        That call joins the job, and so replaces the counters. Its hooks then run as on the other replicas.
        """
        try:
            return advance(fetcher)
        except _Uncounted:
            fetcher.done = False
        self._end_attempt()
        return advance(fetcher)

    def _run_batches(self, advance: Callable[[], None]) -> None:
        """Call Lightning's method that runs an epoch's batches. `StopIteration` ends its loop over epochs."""
        try:
            advance()
        except PeersFinished:
            raise StopIteration from None

    # -- repeating a step ------------------------------------------------------------------------------

    def _begin_attempt(self, counters: Savepoint) -> None:
        """Begin an iteration. A repeat skips the hooks between two batches, so their changes must stay."""
        self.iterations.begin(partial(self._take_back, counters))
        if self.lightning_module.automatic_optimization:
            self._body.begin()
        else:
            self._body.end()

    def _take_back(self, counters: Savepoint) -> None:
        """Undo Lightning's part of an iteration. A heal or a checkpoint may need that between two updates."""
        counters.restore()
        self._metrics_before.restore()
        self._body.restore()

    def _end_attempt(self) -> None:
        """Undo an iteration that has failed or does not count."""
        self.iterations.end()
        adapter_interface(self._fit_manager).restart_turns()
        self._num_batches = 0
        self._substitute = None
        self._failed.clear()
        if not inside.skips_backward(self.lightning_module.trainer):
            for optimizer in self.optimizers:
                optimizer.zero_grad()

    def _draw(self) -> OrderedDict[str, Any]:
        """Draw and count the next batch, and return the arguments of `training_step` for it."""
        trainer = self.lightning_module.trainer
        if not self._num_batches:
            adapter_interface(self._fit_manager).join()
            if self._shared.adopt_end():
                raise PeersFinished
            self._fit_manager.start_step()
        batch = inside.draw_batch(trainer)
        if not self._num_batches:
            self._begin_attempt(save_counters(trainer, is_counted=False))
        self._num_batches += 1
        count_batches(trainer, begun=1)
        return inside.step_arguments(trainer, batch)

    def _repeat_accumulation(self, optimizer: Any, closure: Callable[[], Any]) -> None:
        """Repeat the gradient accumulation of a failed step.

        All batches except the last are run here. Lightning's `closure` runs the last batch afterwards.
        """
        trainer = self.lightning_module.trainer
        self.batch_hooks.num_done = max(self.batch_hooks.num_done, self._num_batches - 1)
        self._end_attempt()
        self._accumulates = True
        arguments = self._draw()
        while (output := inside.accumulate(trainer, arguments, optimizer)) is not None:
            count_batches(trainer, ended=1)
            before = arguments
            arguments = self._draw()
            self.batch_hooks.run_in_repeat(trainer, output, before["batch"], arguments["batch"])
        if self._num_batches > 1:
            inside.keep_gradients(closure)  # the failed step had one batch, at the end of a shorter epoch
        count_updates(trainer, begun=1)
        self._substitute = tuple(arguments.values())

    def _run_manually(self, args: tuple[Any, ...]) -> Any:
        """Run `training_step` for a module that uses manual optimization.

        Such a method may call `optimizer.step()` several times. If one call fails, the earlier updates are
        undone, and the method runs again.
        """
        module = self.lightning_module
        runtime = adapter_interface(self._fit_manager)
        trainer = module.trainer
        owed = 0
        while True:
            num_batches = self._num_batches
            if num_batches == 1:
                self.iterations.protect(is_batch=True)
            if self.loaders.runner is not None:
                args = (self.loaders.runner.for_script(args[0]), *args[1:])
            try:
                output = self._forward(*args)
            except _NotCommitted:
                trainer.profiler.stop("optimizer_step")
                inside.untoggle(module)
            if not (runtime.counts or runtime.in_step):
                raise _Uncounted
            if self.iterations.must_repeat and runtime.counts:
                owed += num_batches
                self._end_attempt()
            else:
                if not self._num_batches:
                    self.iterations.keep()
                while self._failed:
                    self._failed.pop().restore()
                if not owed or trainer.is_last_batch:
                    return output
                count_batches(trainer, ended=1)
            args = tuple(self._draw().values())
            owed = owed - 1

    def _updated_parts(self) -> list[Any]:
        """Return the objects that must be restored to undo a batch."""
        return [self.lightning_module, *self.optimizers, *self._schedulers(), self.precision_plugin]

    def own_schedulers(self) -> dict[str, LRScheduler]:
        """Return the schedulers that the module keeps in its attributes and steps itself, by their names."""
        known = [config.scheduler for config in self.lr_scheduler_configs]
        found = vars(self.lightning_module).items()
        return {name: one for name, one in found if isinstance(one, LRScheduler) and one not in known}

    def _schedulers(self) -> list[Any]:
        return [*(config.scheduler for config in self.lr_scheduler_configs), *self.own_schedulers().values()]

    def _drop(self, optimizer: Any) -> None:
        """Give up on a manual optimizer step that has failed.

        The optimizer's LR schedulers are saved, so that the `scheduler.step()` calls that follow can be
        undone.
        """
        planned = passes_of(self._fit_manager).planned
        if planned.is_on:
            loops_of(self._fit_manager).abandon_after_error(_NOT_REPEATED % type(optimizer).__name__)
        logger.warning(
            "skipping one update of the optimizer %s, because the step failed and cannot be repeated",
            type(optimizer).__name__,
        )
        self._failed += [_save_schedule(s) for s in self._schedulers() if s.optimizer is optimizer]
        count_updates(self.lightning_module.trainer, begun=-1, ended=-1)  # Lightning is about to add one


def _save_schedule(schedule: Any) -> Savepoint:
    """Return a savepoint of a scheduler and of the settings in its optimizer's parameter groups."""
    found = Savepoint().add(schedule.state_dict(), schedule.load_state_dict)
    for group in schedule.optimizer.param_groups:
        found.add({name: value for name, value in group.items() if name != "params"}, group.update)
    return found
