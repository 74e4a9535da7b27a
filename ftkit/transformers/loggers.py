"""Open the Trainer's loggers, such as TensorBoard and wandb, only on a replica that writes."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from transformers import TrainerCallback
from transformers.integrations.integration_utils import INTEGRATION_TO_CALLBACK

from ftkit.data.proxy import patched
from ftkit.transformers.trainer_inside import close_wandb_run

_SILENT = {name: lambda *_, **__: None for name in vars(TrainerCallback) if name.startswith("on_")}


class Loggers(ExitStack):
    """Withholds all events from the loggers' callbacks until this replica becomes the writer.

    Some loggers set themselves up only once, at their first event, even on another process than the main one.
    """

    def __init__(self, trainer: Any) -> None:
        super().__init__()
        self._trainer = trainer
        kinds = tuple(INTEGRATION_TO_CALLBACK.values())
        self.callbacks = [one for one in trainer.callback_handler.callbacks if isinstance(one, kinds)]
        self._silenced: list[Any] = []

    def silence(self, callbacks: list[Any]) -> None:
        """Withhold the events from these callbacks."""
        for callback in callbacks:
            self.enter_context(patched(callback, **_SILENT))
        self._silenced += callbacks

    def follow(self, *, is_writer: bool) -> None:
        """Begin the training for the loggers of a new writer, or close a wandb run for its successor."""
        trainer = self._trainer
        handler = self._trainer.callback_handler
        if is_writer and self._silenced:
            self.close()
            with patched(handler, callbacks=self._silenced):
                self._silenced = []
                handler.call_event("on_train_begin", trainer.args, trainer.state, trainer.control)
        elif not is_writer:
            self.silence([one for one in self.callbacks if close_wandb_run(one)])
