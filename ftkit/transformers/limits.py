"""Decide how long the Trainer still trains after it has loaded a state.

`TrainerState` holds the total number of steps. A checkpoint may come from a run with other arguments or with
another number of replicas. The new total then applies, as it does with the Trainer's own checkpoints.
"""

from __future__ import annotations

import logging
from typing import Any

from ftkit.manager import Manager

logger = logging.getLogger(__name__)


class Limits:
    """The length of one call of `Trainer.train()`, and whether that training is complete."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager, self._trainer = manager, trainer
        self._arguments = [trainer.args.max_steps, trainer.args.num_train_epochs]
        self._totals = trainer.state.max_steps, trainer.state.num_train_epochs
        self._has_finished = False

    @property
    def are_reached(self) -> bool:
        """Whether no step is left, because the last step is done or a callback has stopped training."""
        state = self._trainer.state
        return self._has_finished or bool(state.global_step >= state.max_steps)

    def finish(self) -> None:
        """Record that training has ended."""
        self._has_finished = True

    def state_dict(self) -> dict[str, Any]:
        """Return the values that determine the total, and whether training has ended."""
        replicas = self._manager.planned_replicas()
        return {"arguments": self._arguments, "replicas": replicas, "finished": self._has_finished}

    def load_state_dict(self, saved: Any) -> None:
        """Restore this run's own total if it is meant to differ. Call this after loading `TrainerState`."""
        state, replicas = self._trainer.state, self._manager.planned_replicas()
        has_same_arguments = list(saved["arguments"]) == self._arguments
        self._has_finished = saved["finished"] and has_same_arguments
        if self._has_finished or (has_same_arguments and saved["replicas"] == replicas):
            return
        if has_same_arguments and state.max_steps != self._totals[0]:
            logger.warning(
                "the checkpoint was planned for %d replicas and %d steps, but an epoch of %d replicas has "
                "another length, so training now ends at step %d. To keep the schedule, set "
                "expected_replicas=%d",
                *(saved["replicas"], state.max_steps, replicas, self._totals[0], saved["replicas"]),
            )
        state.max_steps, state.num_train_epochs = self._totals
