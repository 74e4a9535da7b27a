"""Attach ftkit to a Hugging Face Trainer through a callback.

Some Trainer methods have no callback hook, so the callback wraps them on the Trainer instance. During
`train()`, these wrappers forward to a `TrainCall` object.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from functools import partial, wraps
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_callback import CallbackHandler
from transformers.trainer_utils import TrainOutput

from ftkit.accelerate.options import check_accelerator, with_timeout
from ftkit.config import Settings, is_set
from ftkit.errors import ConfigError
from ftkit.manager import Manager, note_final_hooks
from ftkit.preparation.evaluation.relay import Relay
from ftkit.preparation.evaluation.relayed import RelayedPass
from ftkit.preparation.group import any_in_group
from ftkit.preparation.prepared import is_sharded
from ftkit.preparation.trainings import settings_of_training
from ftkit.process.exit_code import install_exit_code
from ftkit.process.private_names import check_private_names
from ftkit.transformers import trainer_inside as inside
from ftkit.transformers.arguments import check_training_arguments
from ftkit.transformers.evaluation import Evaluations
from ftkit.transformers.main_process import MainProcess
from ftkit.transformers.run import WRAPPED, TrainCall, rank_before_join

logger = logging.getLogger(__name__)

_SECTIONS = {"evaluate": "evaluation", "predict": "evaluation", inside.SAVE_CHECKPOINT: "saving"}
"""The slow Trainer methods, each with the name of the `Manager.section` in which it runs.

The section tells ftkit that the process is busy, so that the long pause is not mistaken for a hang.
"""

_early: dict[FtkitCallback, Manager] = {}
"""The manager that has chosen the writer for a Trainer that has yet to train. There is at most one."""


class FtkitCallback(TrainerCallback):  # type: ignore[misc]  # transformers has no types that mypy could follow
    """Make the processes that run one `Trainer` a replica of a fault tolerant job.

    Pass the callback to the Trainer's constructor. Each `global_step` is a step that all replicas have
    committed. The number of steps per epoch is fixed, and is computed for the planned number of ranks. One
    replica writes logs and checkpoints, and each replica gets the metrics of the whole evaluation set. See
    docs/frameworks.md.

    Args:
        settings: the arguments of `ftkit.Manager`, such as `planned_world_size`, `job` and `etcd`.
    """

    def __init__(self, **settings: Any) -> None:
        install_exit_code()  # an option may be refused before the manager exists
        check_private_names("transformers")
        check_private_names("accelerate")
        self.manager: Manager | None = None
        """The manager of this replica, which is set when `train()` is called."""
        self._settings = settings
        self._run: TrainCall | None = None
        self._relay: Relay | None = None
        """Reaches the replicas that have finished the last `train()` together with this one."""
        self._num_trainings = 0

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Accept the call of a subclass. The setup precedes the `on_init_end` of all callbacks."""

    def _set_up(self, args: Any) -> None:
        """Check the arguments, wrap the Trainer's methods, and learn whether this is the main process."""
        trainer = inside.calling_trainer()
        if any(kind.__module__ == "trl.trainer.grpo_trainer" for kind in type(trainer).__mro__):
            check_private_names("trl")
        check_training_arguments(args)
        check_accelerator(trainer.accelerator)
        train = trainer.train
        save_model = trainer.save_model
        loop = trainer.evaluation_loop
        main = MainProcess(trainer)

        @wraps(train)
        def train_on_replicas(*args: Any, **kwargs: Any) -> Any:
            return self._train(trainer, main, train, *args, **kwargs)

        @wraps(save_model)
        def save_on_writer(*args: Any, **kwargs: Any) -> None:
            agree = any_in_group if is_sharded(trainer.model) else bool  # all shards are needed
            if agree(trainer.is_world_process_zero()):
                save_model(*args, **kwargs)

        @wraps(loop)
        def divide_after_training(*args: Any, **kwargs: Any) -> Any:
            if self._relay is None or self._run is not None:
                return loop(*args, **kwargs)
            create_pass = partial(RelayedPass, self._relay, trainer.model, any_rank=any_in_group)
            return Evaluations(trainer, create_pass).divide(loop, *args, **kwargs)

        trainer.evaluation_loop = divide_after_training
        trainer.train = train_on_replicas
        trainer.save_model = save_on_writer
        trainer.hyperparameter_search = partial(self._search, trainer.hyperparameter_search)
        trainer.is_world_process_zero = lambda: trainer.state.is_world_process_zero
        for name, wrapper in WRAPPED.items():
            setattr(trainer, name, self._wrap(getattr(trainer, name), wrapper, _SECTIONS.get(name)))
        # Without a job's address, the script may only evaluate, and must not wait for an etcd.
        if self._settings.get("etcd") or is_set("etcd"):
            if not _early:
                _early[self] = self._create_manager(args)
            main.set_rank(rank_before_join(*_early.values()))

    def _create_manager(self, args: Any) -> Manager:
        settings = settings_of_training(self._settings, self._num_trainings + 1)
        return Manager(**with_timeout(settings, timedelta(seconds=args.ddp_timeout)))

    def _search(self, search: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Refuse a search, unless this process has neither peers nor a checkpoint to take its values from."""
        known = {name: value for name, value in self._settings.items() if name in ("alone", "checkpoint_dir")}
        settings = Settings.resolve(**known)
        if not settings.alone or settings.checkpoint_dir:
            raise ConfigError(
                "FtkitCallback does not support hyperparameter_search: each replica and each restart would "
                "draw its own trials, but train with the job's values. Search in a Trainer without the "
                "callback, or start one job per trial"
            )
        return search(*args, **kwargs)

    def _wrap(
        self, method: Callable[..., Any], wrapper: Callable[..., Any], section: str | None
    ) -> Callable[..., Any]:
        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            run = self._run
            if run is None or self.manager is None:
                return method(*args, **kwargs)
            with self.manager.section(section) if section else nullcontext():
                return wrapper(run, method, *args, **kwargs)

        return call

    def _train(
        self,
        trainer: Any,
        main: MainProcess,
        train: Any,
        resume_from_checkpoint: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        self._relay = None
        own = _early.pop(self, None)
        if _early:  # The script has constructed another Trainer first.
            _early.popitem()[1].shutdown()
        self.manager = own or self._create_manager(trainer.args)
        self._num_trainings += 1
        with self.manager as manager:  # the manager suppresses the error if its peers are past this call
            self._run = TrainCall(manager, trainer, main)
            try:
                return self._run.train(lambda folder: train(folder, *args, **kwargs), resume_from_checkpoint)
            finally:
                self._run = None
        logger.warning("skipping this call of train(), because the other replicas have completed it")
        main.set_rank(trainer.args.process_index or 1)
        trainer.is_in_train = False
        return TrainOutput(trainer.state.global_step, 0.0, {})

    def _running(self) -> TrainCall:
        if self._run is None:
            raise ConfigError("pass FtkitCallback to the Trainer's constructor: Trainer(callbacks=[...])")
        return self._run

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start averaging the model's gradients across the replicas."""
        self._running().begin_training()

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Check that the replicas have agreed to apply this step, before the weights change."""
        self._running().check_committed()

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Tell the manager that the optimizer has updated the weights for the current step."""
        self._running().finish_step()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """End the epoch at the same step as the other replicas."""
        self._running().end_step(control)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Accept the call of a subclass. `TrainCall` handles this event, which it may have to withhold."""

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Accept the call of a subclass. `TrainCall` handles this event, which it may have to withhold."""

    def on_prediction_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Let a replica that has been asked to leave write a checkpoint between two evaluation batches."""
        if self._run is not None:
            self._run.pause_evaluation()

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Set `state.best_model_checkpoint` on every replica, not only on the one that saved."""
        self._running().find_best_checkpoint()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Decide together with the other replicas which one saves the final model."""
        call = self._running()
        if self.manager is not None:
            note_final_hooks(self.manager)
        self._relay = call.end_training()


def _set_up_first(on_init_end: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the handler's event, because an earlier callback may delete files if it is on the main process."""

    @wraps(on_init_end)
    def call(handler: Any, args: Any, *others: Any, **kwargs: Any) -> Any:
        for callback in handler.callbacks:
            if isinstance(callback, FtkitCallback):
                callback._set_up(args)
        return on_init_end(handler, args, *others, **kwargs)

    return call


CallbackHandler.on_init_end = _set_up_first(CallbackHandler.on_init_end)
