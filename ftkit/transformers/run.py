"""Run one call of `Trainer.train()` as a sequence of fault tolerant steps.

Right after a step's last backward pass, the replicas agree on whether the step succeeded. A failed step is
repeated at once. The Trainer therefore clips and applies only the gradients of successful steps.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from transformers import DefaultFlowCallback

from ftkit import migrations
from ftkit.accelerate.options import ddp_options
from ftkit.accelerate.processes import Processes
from ftkit.algorithms.optimizer import Optimizer
from ftkit.algorithms.replica import Replica
from ftkit.core.script import Exit
from ftkit.core.script_states import State
from ftkit.core.trainer_script import PeersFinished, TrainerScript
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import (
    Manager,
    adapter_interface,
    is_main_process,
    loops_of,
    passes_of,
    refusals_of,
    state_of,
)
from ftkit.preparation.evaluation.division import DividedPass
from ftkit.preparation.evaluation.relay import Relay, open_relay
from ftkit.preparation.group import any_in_group, first_rank_folders
from ftkit.preparation.logged import GOODPUT, REPLICAS
from ftkit.preparation.prepared import place_of, replicate_model
from ftkit.preparation.saving import LoadFailure
from ftkit.runtime.features.trained_weights import WeightChanges
from ftkit.runtime.state.registry import reshard
from ftkit.transformers import checkpoints
from ftkit.transformers import trainer_inside as inside
from ftkit.transformers.collectives import routed
from ftkit.transformers.evaluation import Evaluations
from ftkit.transformers.generation_size import divide_generation_batch
from ftkit.transformers.limits import StepLimits, reach_of
from ftkit.transformers.loader import EpochLoader
from ftkit.transformers.loggers import Loggers
from ftkit.transformers.main_process import MainProcess
from ftkit.transformers.state import TrainerParts

logger = logging.getLogger(__name__)

_TRAINER_LOG = logging.getLogger("transformers.trainer")

Method = Callable[..., Any]

_SAVE_ATTEMPTS = 3
"""The maximum number of attempts to save one checkpoint.

A new attempt is made when the replica that was writing has died.
"""


class TrainCall:
    """One call of `Trainer.train()` on this replica."""

    _loader: EpochLoader
    _replica: Replica
    _parts: TrainerParts
    _limits: StepLimits

    def __init__(self, manager: Manager, trainer: Any, main: MainProcess) -> None:
        self._main = main
        self._manager = manager
        self._runtime = adapter_interface(manager)
        self._trainer = trainer
        # Before its first step, a replica cannot know whether its peers are setting up or already training.
        self._processes = Processes(manager, trainer.accelerator.state, distributed=False)
        self._failure = LoadFailure()
        self._loggers = Loggers(trainer)
        self._position: dict[str, Any] | None = None
        """The step number and the data position from the checkpoint that is being resumed, or None."""
        self._resumes_data = not trainer.args.ignore_data_skip
        self._has_loader = self._has_begun = self._has_joined = self._has_warned = False
        self._script = TrainerScript()
        self._before_evaluation: dict[str, Any] = {}
        """What a checkpoint needs to repeat the running evaluation; see `TrainerParts.unfinished`."""
        create_pass = partial(DividedPass, manager, by_group=True)
        self._evaluations = Evaluations(trainer, create_pass, self.pause_evaluation, self._follow_writer)
        self._ignore_keys: list[str] | None = None
        self._runtime.declare_validation()
        loops_of(manager).defer_heals()
        loops_of(manager).declare_trainer(partial(reach_of, trainer))
        self._iterations = loops_of(manager).iterations
        self._body = loops_of(manager).follow_attempts(lambda: [trainer.model])
        self._repeated_inputs: Any = None
        """The last batch of a step that had to be repeated.

        The Trainer still holds the batch of the failed attempt. `track_tokens` counts this batch instead.
        """

    @property
    def _was_complete(self) -> bool:
        """Whether training was already complete when this replica joined the job."""
        return self._script.exit is Exit.COMPLETED

    @property
    def _saves_in_evaluation(self) -> bool:
        return self._runtime.joined and self._manager.settings.checkpoint_dir is not None

    # -- before training ---------------------------------------------------------------------------------

    def train(self, train: Callable[[str | None], Any], resume: Any) -> Any:
        """Call `train` with the newest checkpoint that can be loaded, or with None if none can be."""
        args = self._trainer.args
        divide_generation_batch(
            args, self._manager.planned_replicas(), self._manager.settings.group_world_size
        )
        if resume is None:
            folders = checkpoints.newer_than_own(self._manager.settings.checkpoint_dir, args)
        else:
            folders = checkpoints.candidates(resume, args.output_dir)
        self._main.set_rank(rank := rank_before_join(self._manager))
        if rank:
            self._loggers.silence(self._loggers.callbacks)
        no_skipping = patched(args, ignore_data_skip=True)  # the loader continues by itself
        handler = self._trainer.callback_handler
        events = patched(
            handler,
            on_train_begin=partial(self._main.begin_training, handler.on_train_begin),
            on_step_end=partial(self._end_step, handler.on_step_end),
            on_epoch_begin=partial(self._begin_epoch, handler.on_epoch_begin),
            on_epoch_end=partial(self._end_epoch, handler.on_epoch_end),
        )
        _TRAINER_LOG.addFilter(self._is_relevant)
        try:
            with no_skipping, events, routed(self._trainer, self._processes), self._loggers:
                for folder in first_rank_folders(folders):
                    try:
                        self._position = checkpoints.read_position(folder)
                        return train(str(folder))
                    except Exception as error:  # the loaders of the various files raise errors of any type
                        # With FSDP2, the other ranks may be waiting in a collective.
                        if self._has_begun or self._trainer.is_fsdp_enabled or isinstance(error, FtkitError):
                            raise
                        self._failure.record(folder, error)
                self._position = None
                return train(None)
        finally:
            _TRAINER_LOG.removeFilter(self._is_relevant)

    def _is_relevant(self, record: logging.LogRecord) -> bool:
        """Filter out the Trainer's warning about an empty dataset if training is already complete."""
        return not (self._was_complete and "not to be a single sample" in str(record.msg))

    def get_train_dataloader(self, method: Method) -> Any:
        """Return the training loader.

        Before training begins, the result yields only this replica's batches. A later call returns an
        ordinary loader over all the data.
        """
        with self._processes.alone(), self._main.as_in_accelerate():
            if self._has_begun:
                return method()
            if not self._has_loader:
                self._loader = EpochLoader(self._manager, self._trainer, method(), self._processes)
                self._has_loader = True
        return self._loader

    def load_rng_state(self, method: Method, checkpoint: str | None) -> None:
        """Restore the random number generators from a checkpoint. If that fails, only log a warning."""
        try:
            with self._main.as_in_accelerate():
                self.in_group(method, checkpoint)
        except Exception as error:  # torch.load raises errors of any type
            logger.warning("cannot restore the random state from %s: %s", checkpoint, error)

    def begin_training(self) -> None:
        """Connect the model and the optimizer to the other replicas.

        From now on, gradients are averaged across replicas. A replica that joins receives the Trainer's
        state.
        """
        manager = self._manager
        trainer = self._trainer
        self._has_begun = True
        optimizer = Optimizer(manager, getattr(trainer.optimizer, "optimizer", trainer.optimizer))
        options = {} if trainer.is_fsdp_enabled else ddp_options(trainer.accelerator)
        self._replica = replicate_model(manager, trainer.model, **options)
        self._runtime.follow_scaler(trainer.accelerator.scaler)
        self._limits = StepLimits(manager, trainer)
        planned = passes_of(manager).planned
        objects = self._runtime.objects().values()
        self._parts = TrainerParts(
            trainer,
            optimizer,
            self._limits,
            objects,
            shares_loss=lambda: planned.takes_over,
            refuse=refusals_of(manager).add_unsendable,
        )
        manager.register_state_dict_fn("trainer", self._parts.load_state_dict, self._parts.state_dict)
        state_of(manager).declare_schedulers(lambda: [trainer.lr_scheduler])
        state_of(manager).postpone_saves_while(self._is_between_epochs)
        if trainer.state.global_step:
            self._failure.clear()
            # A checkpoint that was written without ftkit has no position, but must not count as step 0.
            position = self._position or {"manager": {"step": trainer.state.global_step}, "data": None}
            position = migrations.TRAINER_POSITION.read(position)
            manager.load_state_dict(position["manager"])
            if position["data"] and self._resumes_data:
                self._loader.batches.load_state_dict(position["data"])

    # -- a step ------------------------------------------------------------------------------------------

    def run_epoch(self, method: Method, *args: Any, **kwargs: Any) -> None:
        """Run an epoch's steps and its tail, unless the peers' final state arrives meanwhile."""
        self._ignore_keys = kwargs.get("ignore_keys_for_eval")
        try:
            method(*args, **kwargs)
        except PeersFinished:
            self._script.skip_training()
            loops_of(self._manager).adopt_end()
            self._trainer.control.should_training_stop = True
            self._choose_writer()

    def get_batch_samples(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Begin a training step and read its batches.

        The Trainer's `method` also counts the tokens in the batches. That count is summed over the replicas.
        No batches are returned if the job has resumed from a state in which training is complete.
        """
        if not self._has_joined:
            self._has_joined = True
            self._runtime.join()
            if not self._runtime.counts:
                self._choose_writer()
                if self._limits.are_reached:  # The rest of the script needs the job's own result.
                    self._manager.join()
            is_stopped = bool(self._parts.unfinished) and self._repeat_evaluation()
            if is_stopped or self._limits.are_reached:
                self._script.skip_training()
            elif self._limits.go_on():  # The loaded state has replaced what the first head has done.
                trainer = self._trainer
                handler = self._trainer.callback_handler
                trainer.control = handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)
        if self._was_complete:
            logger.warning("training has already finished at step %d", self._trainer.state.global_step)
            self._trainer.control.should_training_stop = True
            self._choose_writer()
            return [], None
        self._failure.check(self._manager.start_step())
        self._parts.unfinished = {}  # a step has begun, so it is too late for that evaluation
        self._processes.distribute(True)
        self._choose_writer()
        self._loader.begin_step()
        self._iterations.begin(self._parts.savepoint().restore, self._body.restore)
        self._body.begin()
        return method(*args, **kwargs)

    def training_step(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Run the forward and backward pass of one micro-batch.

        After the last micro-batch of a step, the replicas agree on whether the step succeeded. If it failed,
        this method repeats it until it succeeds.
        """
        method = partial(self._loader.runner.run, method)
        passes_of(self._manager).turn_to_next_batch()
        if not self._trainer.accelerator.sync_gradients:
            with self._replica.no_sync():
                return method(*args, **kwargs)
        loss = method(*args, **kwargs)
        while not self._manager.should_commit() and self._iterations.must_repeat:
            loss = self._repeat_step(method)
        self._choose_writer()  # The script's callbacks may precede ftkit's.
        return loss

    def _repeat_step(self, training_step: Method) -> Any:
        """Run a failed step again with the replicas that are now available, and return the loss.

        A replica that has just joined runs the same step in the Trainer's normal loop. This method makes the
        same calls as that loop, so that callbacks and collectives match on all replicas.
        """
        trainer = self._trainer
        args = self._trainer.args
        self._iterations.end()
        trainer.model.zero_grad()
        self._repeated_inputs = None
        self._runtime.join()
        if self._limits.are_reached:
            raise PeersFinished
        most = args.gradient_accumulation_steps
        samples, num_tokens = trainer.get_batch_samples(self._loader, most, args.device)
        trainer.current_gradient_accumulation_steps = len(samples)
        handler = trainer.callback_handler
        loss = 0.0
        for index, inputs in enumerate(samples):
            trainer.accelerator.sync_gradients = is_last = index == len(samples) - 1
            if index == 0:
                trainer.control = handler.on_step_begin(args, trainer.state, trainer.control)
            passes_of(self._manager).turn_to_next_batch()
            with nullcontext() if is_last else self._replica.no_sync():
                loss = loss + training_step(trainer.model_wrapped, inputs, num_tokens)
            if not is_last:
                getattr(trainer, inside.COUNT_TOKENS)(inputs)
                trainer.control = handler.on_substep_end(args, trainer.state, trainer.control)
        self._repeated_inputs = samples[-1]
        return loss

    def count_items(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Count the labels of a step's batches."""
        return self._loader.runner.count_items(method, *args, **kwargs)

    def track_tokens(self, method: Method, inputs: Any) -> None:
        """Add a batch to the Trainer's token count.

        After a repeated step, `inputs` is still the batch of the failed attempt. The batch that replaced it
        is counted instead.
        """
        repeated = self._repeated_inputs
        self._repeated_inputs = None
        if not self._loader.runner.shares_logs:  # Otherwise the parts have counted their tokens.
            method(inputs if repeated is None else repeated)

    def count_operations(self, method: Method, inputs: Any) -> Any:
        """Estimate the work of all planned replicas on a draw. The Trainer adds up only a group's ranks."""
        return method(inputs) * self._manager.planned_replicas()

    def check_committed(self) -> None:
        """Raise a `ConfigError` if the optimizer is about to apply a step that is not committed."""
        if not self._runtime.is_committing:
            raise ConfigError(
                "the Trainer is about to update the weights, but the replicas have not agreed that the step "
                "succeeded. They agree in ftkit's wrapper around trainer.training_step, so the last backward "
                "pass of each step must run in that method. To customize training_step, override it in a "
                "subclass instead of assigning it after the Trainer was constructed"
            )

    def finish_step(self) -> None:
        """Tell the manager that the optimizer has updated the weights for the current step."""
        self._manager.finish_step()

    def end_step(self, control: Any) -> None:
        """Update the epoch from `global_step`, and end the epoch at the same step as the other replicas.

        The Trainer's own count would be wrong on a replica that joined in mid-epoch.
        """
        loader = self._loader
        state = self._trainer.state
        self._choose_writer()
        self._warn_of_extra_passes()
        epochs, steps = divmod(state.global_step, loader.steps_per_epoch)
        state.epoch = epochs + steps / loader.steps_per_epoch
        self._script.end_step(loader.epoch_of_last_step, is_last=steps == 0)
        if steps == 0 or self._script.is_stale or loader.stream_has_ended:
            control.should_epoch_stop = True

    def _is_between_epochs(self) -> bool:
        """Return whether a resume from the present state might skip `on_epoch_end` or `on_epoch_begin`."""
        state = self._trainer.state
        if self._trainer.control.should_training_stop:
            return self._script.state is not State.TAIL
        return bool(state.global_step % self._loader.steps_per_epoch == 0)

    def _warn_of_extra_passes(self) -> None:
        args = self._trainer.args
        is_writer = self._trainer.state.is_world_process_zero
        if args.max_steps <= 0 and is_writer and not self._has_warned:
            replicas = self._manager.num_participants()
            planned = self._manager.planned_replicas()
            self._has_warned = warn_of_passes(args.num_train_epochs, replicas, planned)

    def _begin_epoch(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Call the callbacks' `on_epoch_begin`, unless this replica continues an epoch that has begun."""
        self._script.begin_head()
        if self._script.counts:
            loops_of(self._manager).begin_head(self._loader.epoch_of_last_step + 1, is_repeated=False)
        with self._epoch_callbacks():
            return method(*args, **kwargs)

    def _end_step(self, method: Method, args: Any, state: Any, control: Any) -> Any:
        """Call the callbacks' `on_step_end`."""
        if DefaultFlowCallback().on_step_end(args, state, dataclasses.replace(control)).should_evaluate:
            self._mark_callbacks(control, owes_step_end=True)
        return method(args, state, control)

    def _end_epoch(self, method: Method, args: Any, state: Any, control: Any) -> Any:
        """Call the callbacks' `on_epoch_end`, and let the Trainer evaluate and save, unless it is stale."""
        self._script.begin_tail(self._loader.epoch_of_last_step, is_last=control.should_training_stop)
        if not self._script.counts:
            control.should_log = control.should_evaluate = control.should_save = False
        elif DefaultFlowCallback().on_epoch_end(args, state, dataclasses.replace(control)).should_evaluate:
            self._mark_callbacks(dataclasses.replace(control, should_epoch_stop=True), owes_step_end=False)
        with self._epoch_callbacks():
            return method(args, state, control)

    def _mark_callbacks(self, control: Any, *, owes_step_end: bool) -> None:
        """Remember the state before the callbacks that precede an evaluation, in case they change weights.

        They may clamp a weight for good, or put a moving average into the model until the evaluation ends.
        ftkit need not know which, because a resume from the remembered state calls them again.
        """
        if self._saves_in_evaluation:
            todo = {
                "control": dataclasses.asdict(control),
                "has_ended_epoch": False,
                "ignore_keys": self._ignore_keys,
                "owes_step_end": owes_step_end,
            }
            with patched(self._parts, unfinished={"evaluation": todo}):
                self._runtime.begin_validation(WeightChanges.LASTING)

    def _epoch_callbacks(self) -> AbstractContextManager[None]:
        return nullcontext() if self._script.counts else patched(self._trainer.callback_handler, callbacks=[])

    # -- between steps -----------------------------------------------------------------------------------

    def in_group(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Call a method as if this replica were the only one, for example to evaluate all samples."""
        with self._processes.in_group():
            return method(*args, **kwargs)

    def evaluate(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Evaluate on all samples, and remember what a checkpoint needs to repeat the evaluation."""
        before = self._before_evaluation  # with several datasets, `evaluate` calls itself
        if not before and self._saves_in_evaluation:
            todo = {
                "control": dataclasses.asdict(self._trainer.control),
                "has_ended_epoch": self._script.state is State.TAIL or self._was_complete,
                "ignore_keys": kwargs.get("ignore_keys"),
            }
            before = {**self._parts.counters(), "evaluation": todo}
            with patched(self._parts, unfinished=before):
                self._runtime.begin_validation(WeightChanges.UNKNOWN, declines=any_in_group)
        with patched(self, _before_evaluation=before):
            found = self.in_group(method, *args, **kwargs)
        if not self._before_evaluation:
            self._runtime.end_validation()
        return found

    def evaluate_on_all(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Run an evaluation that the Trainer itself begins, and that all replicas therefore run."""
        return self._evaluations.run_common(method, *args, **kwargs)

    def evaluation_loop(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Return the outputs and metrics of all batches, which the replicas may divide among them."""
        return self._evaluations.run_loop(method, *args, **kwargs)

    def _follow_writer(self) -> None:
        if self._runtime.joined:
            self._choose_writer()

    def pause_evaluation(self) -> None:
        """Let a replica that has been asked to leave write a checkpoint between two evaluation batches."""
        if self._before_evaluation:
            with patched(self._parts, unfinished=self._before_evaluation):
                self._runtime.before_validation_batch()

    def _repeat_evaluation(self) -> bool:
        """Run the evaluation in which the checkpoint was written, and the work that follows it.

        Return whether training is over.
        """
        trainer = self._trainer
        handler = self._trainer.callback_handler
        todo = self._parts.unfinished.pop("evaluation")
        vars(trainer.control).update(todo["control"])
        self._script.train_in(self._loader.epoch_of_last_step)
        if todo["has_ended_epoch"]:
            self._script.begin_tail(self._loader.epoch_of_last_step, is_last=True)
        self._processes.distribute(True)
        self._choose_writer()
        if todo.get("owes_step_end"):
            trainer.control = handler.on_step_end(trainer.args, trainer.state, trainer.control)
        inside.evaluate_and_save(trainer, todo["ignore_keys"])
        is_stopping = trainer.control.should_epoch_stop or trainer.control.should_training_stop
        if is_stopping and not todo["has_ended_epoch"]:
            trainer.control = handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
            inside.evaluate_and_save(trainer, todo["ignore_keys"])
        if is_stopping and not trainer.control.should_training_stop:
            trainer.control = handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)
        return bool(trainer.control.should_training_stop)

    def log(self, method: Method, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log the mean loss of the replicas. With each training loss, log the job's size and goodput."""
        losses: dict[str, float] = {name: logs[name] for name in ("loss", "train_loss") if name in logs}
        if losses and self._processes.is_distributed:
            # All replicas log the same goodput, because the log is part of their state.
            goodput = self._manager.goodput()
            ratio, knows = (0.0, 0.0) if goodput is None else (goodput.ratio, 1.0)
            means = self._average({**losses, GOODPUT: ratio, "knows": knows})
            logs.update({name: means[name] for name in losses})
            if "loss" in logs:
                logs[REPLICAS] = self._manager.num_participants()
                if means["knows"]:
                    logs[GOODPUT] = round(means[GOODPUT] / means["knows"], 4)
        method(logs, *args, **kwargs)

    def save_checkpoint(self, method: Method, *args: Any, **kwargs: Any) -> None:
        """Save on one replica while the others wait. If the writer is lost, another replica saves."""
        trainer = self._trainer
        state = self._trainer.state
        self._average({"ready": 1.0})  # the writer may have been lost since the last step
        for _ in range(_SAVE_ATTEMPTS):
            is_writer = any_in_group(state.is_world_process_zero)
            if is_writer:
                position = {"manager": self._manager.state_dict(), "data": self._loader.batches.state_dict()}
                position |= checkpoints.stamp(self._manager.settings.checkpoint_dir)
                checkpoints.write(trainer, lambda: self.in_group(method, *args, **kwargs), position)
            if self._average({"saved": float(is_writer)})["saved"]:
                break

    def find_best_checkpoint(self) -> None:
        """Set `best_model_checkpoint` on every replica.

        The Trainer sets this attribute only on the replica that writes the checkpoint.
        """
        state = self._trainer.state
        best = checkpoints.folder_of(self._trainer.args, state.best_global_step or 0)
        if checkpoints.is_finished(best):  # the best evaluation may be one after which nothing was saved
            state.best_model_checkpoint = str(best)

    def load_best_model(self, method: Method) -> None:
        """Load the best checkpoint on the ranks of this replica."""
        reshard(self._trainer.model)  # An evaluation leaves FSDP2's weights gathered, unless a save follows.
        self.in_group(method)

    def end_training(self) -> Relay | None:
        """Decide with the other replicas which one saves the final model, and return a relay to them."""
        self._limits.finish()
        loops_of(self._manager).release_heals()
        relay = open_relay(self._manager, by_group=True)
        self._average({"ended": 1.0})
        return relay

    def _average(self, numbers: dict[str, float]) -> dict[str, float]:
        """Average numbers over the replicas. Call this only between steps.

        The replica that logs and saves may have died, so that role is assigned again afterwards.
        """
        # An excluded replica has no peers until its next step.
        if not any_in_group(self._runtime.is_left_out()):
            numbers = self._manager.average_metrics(numbers, by_all_ranks=True)
        self._choose_writer()
        return numbers

    def _choose_writer(self) -> None:
        rank = _other_rank(self._manager) if self._runtime.is_left_out() else place_of(self._manager)[0]
        self._processes.refresh()
        self._main.set_rank(rank)
        if self._runtime.counts:
            self._loggers.follow(is_writer=rank == 0)


WRAPPED: dict[str, Method] = {
    "get_train_dataloader": TrainCall.get_train_dataloader,
    "get_batch_samples": TrainCall.get_batch_samples,
    "training_step": TrainCall.training_step,
    "evaluate": TrainCall.evaluate,
    "predict": TrainCall.evaluate,
    "evaluation_loop": TrainCall.evaluation_loop,
    "log": TrainCall.log,
    "floating_point_ops": TrainCall.count_operations,
    inside.COUNT_ITEMS: TrainCall.count_items,
    inside.COUNT_TOKENS: TrainCall.track_tokens,
    inside.EVALUATE: TrainCall.evaluate_on_all,
    inside.LOAD_BEST_MODEL: TrainCall.load_best_model,
    inside.LOAD_RNG_STATE: TrainCall.load_rng_state,
    inside.RUN_EPOCH: TrainCall.run_epoch,
    inside.SAVE_CHECKPOINT: TrainCall.save_checkpoint,
}
"""Maps the name of each wrapped Trainer method to the `TrainCall` method that wraps it.

The wrapper receives the Trainer's original method as an argument.
"""


def rank_before_join(manager: Manager) -> int:
    """Return 0 on the writer of a job that starts. A replica that starts into a running job is never it."""
    return 0 if is_main_process(manager, has_rank_zero=False) else _other_rank(manager)


def _other_rank(manager: Manager) -> int:
    return place_of(manager)[0] or manager.settings.group_world_size


def warn_of_passes(epochs: float, replicas: int, planned: int) -> bool:
    """Warn and return True if more replicas are training than planned.

    Each sample is then used more often than the script intends.
    """
    if replicas > planned:
        logger.warning(
            "%d replicas are training, but an epoch is sized for %d, so num_train_epochs=%g makes %.3g "
            "passes over the data. Set expected_replicas=%d, or train for fewer epochs",
            replicas,
            planned,
            epochs,
            epochs * replicas / planned,
            replicas,
        )
    return replicas > planned
