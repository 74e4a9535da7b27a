"""Hugging Face's Trainer over replicas that come and go: `Trainer(callbacks=[FtkitCallback()])`.

The Trainer counts an update as done once it has asked the optimizer. So the vote is cast right before that,
and a step that was not committed is repeated there, before the Trainer goes on. Where nothing calls a
callback, methods that a subclass would override are replaced on the Trainer itself.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import transformers
from packaging.version import Version
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import TrainOutput, get_last_checkpoint

from ftkit.algorithms.hsdp import replicate
from ftkit.algorithms.optimizer import Optimizer
from ftkit.algorithms.replica import Replica
from ftkit.errors import ConfigError, Overtaken
from ftkit.frameworks.batches import Batches, deal
from ftkit.frameworks.numbers import average_statistics
from ftkit.frameworks.prepared import refuse_ranks
from ftkit.manager import Manager, engine_of

__all__ = ["FtkitCallback"]

logger = logging.getLogger(__name__)

_PLACE = "ftkit.json"
"""In a checkpoint's folder: how far the job and the data are."""

_ENDS_SHORT = Version(transformers.__version__) >= Version("5.27.1")
"""Whether the Trainer steps wherever its data ends an epoch; before, only where it has counted the end."""

_UNFINISHED = "unfinished"
"""There, too, until all of it is written: its writer may die."""

_OWN = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks", "trial_name", "trial_params")
"""What the Trainer's state says of one replica only."""


class FtkitCallback(TrainerCallback):  # type: ignore[misc]  # transformers has no types that mypy could follow
    """Let each process that runs a `Trainer` be one replica of many, any of which may be lost.

    Give it to the constructor of the Trainer. Each `global_step` is a step that all replicas have committed.
    An epoch has as many steps as `min_replicas` replicas need for one pass over the data. One replica writes
    logs and checkpoints, and each evaluates on the whole dataset. docs/transformers.md says more.

    Args:
        settings: what `ftkit.Manager` takes: `min_replicas`, `job`, `etcd`, `replica_id` …
    """

    def __init__(self, **settings: Any) -> None:
        self.manager: Manager | None = None
        """Made when training begins."""
        self._settings = settings
        self._trainer: Any = None
        self._steps: _Steps | None = None
        self._optimizer: Optimizer | None = None
        self._replica: Replica | None = None
        self._checkpoint: str | None = None
        """From which training goes on."""
        self._epoch: int | None = None
        """In which the Trainer's loop is; None: it has made no step in it yet."""
        self._num_tokens = 0.0
        """What this replica has trained on since the loss was logged last."""
        self._has_warned = False

    # -- before training -------------------------------------------------------------------------------

    def on_init_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Take the place of what a subclass of the Trainer would override."""
        self._trainer = trainer = _calling_trainer()
        train, evaluate, get_loader, get_samples, training_step, save_model, save_checkpoint, log = (
            trainer.train,
            trainer.evaluate,
            trainer.get_train_dataloader,
            trainer.get_batch_samples,
            trainer.training_step,
            trainer.save_model,
            trainer._save_checkpoint,
            trainer.log,
        )

        def train_if_due(resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
            try:
                self._checkpoint = _whole(resume_from_checkpoint, trainer.args.output_dir)
                return train(self._checkpoint, *args, **kwargs)
            except Overtaken:  # who comes back begins the script anew, and goes on to where the others are
                logger.warning("left out a training of the script: the others have ended it")
                self._leave()
                trainer.state.is_world_process_zero = trainer.is_in_train = False
                return TrainOutput(trainer.state.global_step, 0.0, {})

        def count_tokens(*args: Any, **kwargs: Any) -> Any:
            samples, num_tokens = get_samples(*args, **kwargs)
            if self.manager is None or num_tokens is None or not trainer.args.average_tokens_across_devices:
                return samples, num_tokens
            # The model divides its loss by the tokens of this replica: who has more of them counts for more.
            num_tokens = max(num_tokens, 1)
            self._num_tokens += float(num_tokens)
            self.manager.set_weight(float(num_tokens))
            return samples, num_tokens

        def accumulate(*args: Any, **kwargs: Any) -> Any:
            assert self._replica is not None, "training has begun"
            is_last = trainer.accelerator.sync_gradients  # with it the gradients of a step are averaged
            with nullcontext() if is_last else self._replica.no_sync():
                return training_step(*args, **kwargs)

        def evaluate_alike(*args: Any, **kwargs: Any) -> Any:
            if self.manager is not None and trainer.is_in_train and not engine_of(self.manager).is_left_out():
                average_statistics(self.manager, trainer.model)
            return evaluate(*args, **kwargs)

        def save(*args: Any, **kwargs: Any) -> None:
            if trainer.is_world_process_zero():
                save_model(*args, **kwargs)

        def checkpoint(*args: Any, **kwargs: Any) -> None:
            self._average({"here": 1.0})  # the writer may have died in the evaluation since the last step
            if trainer.is_world_process_zero():
                mark = _folder(trainer.args, trainer.state.global_step) / _UNFINISHED
                mark.parent.mkdir(parents=True, exist_ok=True)
                mark.touch()
                save_checkpoint(*args, **kwargs)
            self._average({"saved": 1.0})  # the others may load it next
            best = _folder(trainer.args, trainer.state.best_global_step or 0)
            if best.is_dir():  # the best evaluation may be one after which nothing was saved
                trainer.state.best_model_checkpoint = str(best)

        def log_mean(logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
            losses: dict[str, float] = {name: logs[name] for name in ("loss", "train_loss") if name in logs}
            if losses:
                logs = logs | self._average(losses, weight=self._num_tokens or 1.0)
                self._num_tokens = 0.0
            log(logs, *args, **kwargs)

        trainer.train, trainer.evaluate = train_if_due, evaluate_alike
        trainer.get_batch_samples, trainer.training_step = count_tokens, accumulate
        trainer.is_world_process_zero = lambda: trainer.state.is_world_process_zero
        trainer.save_model, trainer._save_checkpoint, trainer.log = save, checkpoint, log_mean
        trainer.get_train_dataloader = lambda: self._open(get_loader)
        trainer.args.ignore_data_skip = True  # after a resume the data goes on by itself

    def _open(self, get_loader: Any) -> _Steps:
        """Make the manager, and deal the Trainer's samples out."""
        if self._trainer.args.auto_find_batch_size:
            raise ConfigError("replicas need one batch size: find it without FtkitCallback, then set it")
        self.manager = manager = Manager(load_state_dict=self._load, state_dict=self._save, **self._settings)
        manager.__enter__()  # a training that the others have ended is left out
        refuse_ranks(manager)
        given = self._trainer.args
        seed = given.seed if given.data_seed is None else given.data_seed
        batches = deal(
            manager, get_loader(), lambda remaining: None, epochs=None, name="data", seed=seed, splits=True
        )
        self._steps = _Steps(batches, self._trainer)
        return self._steps

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Average the model's gradients from now on."""
        manager, trainer = self.manager, self._trainer
        if manager is None or trainer is None:
            raise ConfigError("give FtkitCallback to the Trainer's constructor: Trainer(callbacks=[...])")
        inner = getattr(trainer.optimizer, "optimizer", trainer.optimizer)  # accelerate wraps it
        self._optimizer = Optimizer(manager, inner)
        self._replica = replicate(manager, trainer.model)
        # Until its first step each replica takes itself for the one that writes, and so makes a progress
        # bar: it may become that one later.
        if self._checkpoint is not None and Path(self._checkpoint, _PLACE).exists():
            self._resume(json.loads(Path(self._checkpoint, _PLACE).read_text(encoding="utf-8")))

    def _resume(self, saved: dict[str, Any]) -> None:
        assert self.manager is not None, "training begins"
        assert self._steps is not None, "on some data"
        self.manager.load_state_dict(saved["manager"])
        self._steps.batches.load_state_dict(saved["data"] or {})

    def _average(self, numbers: dict[str, float], weight: float = 1.0) -> dict[str, float]:
        """Meet the other replicas between two steps: if the one that writes is lost, another one does."""
        if self.manager is None:
            return numbers
        # An excluded replica cannot ask its peers; the next step brings their state.
        if not engine_of(self.manager).is_left_out():
            numbers = self.manager.average_metrics(numbers, weight=weight)
        self._choose_writer()
        return numbers

    def _choose_writer(self) -> None:
        manager, state = self.manager, self._trainer.state
        assert manager is not None, "training has begun"
        state.is_world_process_zero = (
            not engine_of(manager).is_left_out() and manager.participating_rank() == 0
        )
        state.is_local_process_zero = state.is_world_process_zero  # who prints; else all on a machine would

    # -- a step ----------------------------------------------------------------------------------------

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Vote, and repeat the step until all have committed it."""
        assert self.manager is not None, "training has begun"
        while not self.manager.should_commit():
            self._repeat()

    def _repeat(self) -> None:
        """Begin the step anew with those who are there now, whose samples are dealt out again."""
        trainer, steps = self._trainer, self._steps
        assert self.manager is not None, "a step was voted on"
        assert steps is not None, "of which there are several"
        steps.num_drawn = 0
        num_tokens, most = self._num_tokens, trainer.args.gradient_accumulation_steps
        self.manager.start_step()
        samples, num_items = trainer.get_batch_samples(steps, most, trainer.args.device)
        self._num_tokens = num_tokens  # what is logged is the loss of the first attempt
        trainer.current_gradient_accumulation_steps = len(samples)
        scaler = trainer.accelerator.scaler
        if scaler is not None:
            scaler.update(scaler.get_scale())  # forget the gradients that were unscaled, and keep the scale
        trainer.model.zero_grad()
        for i, inputs in enumerate(samples):
            trainer.accelerator.sync_gradients = i == len(samples) - 1
            trainer.training_step(trainer.model_wrapped, inputs, num_items)
        if trainer.args.max_grad_norm > 0:
            trainer.accelerator.clip_grad_norm_(trainer.model.parameters(), trainer.args.max_grad_norm)

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """The update is applied."""
        assert self.manager is not None, "it was voted on"
        assert self._steps is not None, "it had batches"
        self.manager.finish_step()
        self._steps.num_drawn = 0

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """End the epoch where the others do: the loop of one that has joined counts from its own start."""
        assert self.manager is not None, "a step was made"
        assert self._steps is not None, "of some batches"
        self._choose_writer()
        if args.max_steps <= 0 and state.is_world_process_zero and not self._has_warned:
            replicas, counted = self.manager.num_participants(), self.manager.settings.min_replicas
            self._has_warned = _warn_of_passes(args.num_train_epochs, replicas, counted)
        epochs, steps = divmod(state.global_step, self._steps.per_epoch)
        state.epoch = epochs + steps / self._steps.per_epoch
        if self._epoch is None or steps == 0:
            self._epoch = self._steps.epoch
        has_ended = steps == 0 or self._epoch != self._steps.epoch
        control.should_epoch_stop = control.should_epoch_stop or has_ended

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """The first step will tell which epoch this is."""
        self._epoch = None

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Evaluate and save with the others, not where this replica alone ends an epoch.

        It does when it has stood still while they went on to another one.
        """
        assert self._steps is not None, "it had steps"
        if self._epoch != self._steps.epoch and not control.should_training_stop:
            control.should_log = control.should_evaluate = control.should_save = False

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Write down how far the job and the data are."""
        if state.is_world_process_zero and self.manager is not None and self._steps is not None:
            batches = self._steps.batches
            folder = _folder(args, state.global_step)
            place = json.dumps({"manager": self.manager.state_dict(), "data": batches.state_dict()})
            (folder / _PLACE).write_text(place, encoding="utf-8")
            (folder / _UNFINISHED).unlink(missing_ok=True)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Leave the job, once it is known who writes the final model."""
        self._average({"ended": 1.0})
        self._leave()

    def _leave(self) -> None:
        if self._replica is not None:
            self._replica.remove()
        if self.manager is not None:
            self.manager.shutdown()

    # -- what all replicas have alike --------------------------------------------------------------------

    def _save(self) -> dict[str, Any]:
        trainer = self._trainer
        assert self._optimizer is not None, "training has begun"
        fields = dataclasses.asdict(trainer.state)
        return {
            "model": trainer.model.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "scheduler": trainer.lr_scheduler.state_dict(),
            "scaler": {} if trainer.accelerator.scaler is None else trainer.accelerator.scaler.state_dict(),
            "trainer": {name: value for name, value in fields.items() if name not in _OWN},
            "callbacks": [c.state()["attributes"] for c in self._stateful()],
        }

    def _load(self, state: Any) -> None:
        trainer = self._trainer
        assert self._optimizer is not None, "training has begun"
        trainer.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        trainer.lr_scheduler.load_state_dict(state["scheduler"])
        if state["scaler"]:
            trainer.accelerator.scaler.load_state_dict(state["scaler"])
        vars(trainer.state).update(state["trainer"])
        # What is logged of the loss is the mean over the steps that this process has made.
        trainer._globalstep_last_logged = trainer._initial_global_step = trainer.state.global_step
        trainer._total_loss_scalar = 0.0
        for callback, saved in zip(self._stateful(), state["callbacks"], strict=True):
            vars(callback).update(saved)

    def _stateful(self) -> list[Any]:
        return [c for c in self._trainer.callback_handler.callbacks if isinstance(c, ExportableState)]


class _Steps:
    """What the Trainer takes for its data loader: an endless one, whose epochs have equally many steps."""

    def __init__(self, batches: Batches, trainer: Any) -> None:
        self.batches = batches
        self._trainer = trainer
        try:
            self._num_batches: int | None = len(batches)  # before the job is joined: the same on all replicas
        except TypeError:
            self._num_batches = None
        self.num_drawn = 0
        """In the running step."""

    @property
    def dataset(self) -> Any:
        """The Trainer asks for its length."""
        return self.batches.dataset

    def __len__(self) -> int:
        """Return the batches of an epoch, as if its last step had as many as the others.

        The Trainer would count them where this replica's loop ends, and that may be elsewhere.
        """
        if self._num_batches is None:
            raise TypeError("the dataset has no length")
        per_step: int = self._trainer.args.gradient_accumulation_steps
        return self.per_epoch * per_step if _ENDS_SHORT else self._num_batches

    @property
    def per_epoch(self) -> int:
        """How many steps an epoch has; what the Trainer has computed from the length."""
        per_step: int = self._trainer.args.gradient_accumulation_steps
        most: int = self._trainer.state.max_steps
        return max(1, most if self._num_batches is None else -(-self._num_batches // per_step))

    @property
    def epoch(self) -> int:
        """In which one the last step was."""
        step: int = self._trainer.state.global_step
        return (step - 1) // self.per_epoch

    def __iter__(self) -> Iterator[Any]:
        """Go on where the job is."""
        iter(self.batches)
        return self

    def __next__(self) -> Any:
        """Return a batch; an epoch's last step may have fewer, which a replica that joined does not count."""
        per_step = self._trainer.args.gradient_accumulation_steps
        if self._num_batches and (self._trainer.state.global_step + 1) % self.per_epoch == 0:
            per_step = self._num_batches % per_step or per_step
        if self.num_drawn >= per_step:
            raise StopIteration
        try:
            batch = next(self.batches)
        except StopIteration:
            if self._num_batches is None:
                raise
            batch = next(iter(self.batches))
        self.num_drawn += 1
        return batch


def _folder(args: Any, step: int) -> Path:
    """Return where the Trainer puts the checkpoint of a step."""
    return Path(args.output_dir, f"checkpoint-{step}")


def _whole(given: Any, folder: str) -> Any:
    """Return the checkpoint to go on from: an older one, or none, if the given one's writer has died.

    With True there may be none yet: a job that is started again by itself runs one script for all its starts.
    """
    last = given or None
    if last is True:
        last = get_last_checkpoint(folder) if Path(folder).is_dir() else None
        if last is None:
            logger.warning("%s holds no checkpoint yet: this begins at the first step", folder)
    if last is None or not Path(last, _UNFINISHED).exists():
        return last
    whole = [path for path in Path(last).parent.glob("checkpoint-*") if not (path / _UNFINISHED).exists()]
    found = max(whole, key=lambda path: int(path.name.rpartition("-")[2]), default=None)
    logger.warning("%s was never finished; going on from %s", last, found or "the beginning, or the others")
    return None if found is None else str(found)


def _warn_of_passes(epochs: float, replicas: int, counted: int) -> bool:
    """Say so if samples are used more often than the script asks for, since more replicas train."""
    if replicas > counted:
        logger.warning(
            "%d replicas train, but min_replicas=%d: an epoch has as many steps as %d need for the data, so "
            "num_train_epochs=%g is %.3g passes over it. Give FtkitCallback(min_replicas=%d), "
            "or fewer epochs",
            replicas,
            counted,
            counted,
            epochs,
            epochs * replicas / counted,
            replicas,
        )
    return replicas > counted


def _calling_trainer() -> Any:
    """Find the Trainer that is being made: it tells its callbacks about everything but itself."""
    frame = sys._getframe(1)
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back  # type: ignore[assignment]
    if frame is None:
        raise ConfigError("FtkitCallback works with transformers.Trainer and its subclasses only")
    return frame.f_locals["self"]
