"""Decide at which step the Hugging Face Trainer stops after it has loaded a saved state.

The total number of steps is part of `TrainerState`, so loading a checkpoint overwrites the total. But the
checkpoint may come from a run with other arguments or with another number of replicas. In that case, the
current run keeps its own total. The Trainer treats its own checkpoints in the same way.
"""

from __future__ import annotations

import logging
from typing import Any

from ftkit.core.course import Reach
from ftkit.manager import Manager, state_of
from ftkit.preparation.prepared import check_ranks

logger = logging.getLogger(__name__)


class StepLimits:
    """Tracks how many steps one call of `Trainer.train()` should run, and whether it has finished."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager = manager
        self._trainer = trainer
        self._arguments = [trainer.args.max_steps, trainer.args.num_train_epochs]
        self._totals = trainer.state.max_steps, trainer.state.num_train_epochs
        self._has_finished = False
        self._is_extended = False
        """Whether the state is from a finished run with other limits, and no epoch has begun since."""

    @property
    def are_reached(self) -> bool:
        """Whether no step is left, because the last step is done or a callback has stopped training."""
        state = self._trainer.state
        return self._has_finished or bool(state.global_step >= state.max_steps)

    def go_on(self) -> bool:
        """Record that training continues, and return whether it does so from the end of a finished run."""
        was_extended = self._is_extended
        self._is_extended = False
        return was_extended

    def finish(self) -> None:
        """Record that training has ended."""
        self._has_finished = True

    def state_dict(self) -> dict[str, Any]:
        """Return the values that determine the total number of steps, and whether training has ended.

        The values are the arguments `max_steps` and `num_train_epochs`, the planned number of replicas, and
        the total that follows from them.
        """
        replicas = self._manager.planned_replicas()
        return {
            "arguments": self._arguments,
            "replicas": replicas,
            "ranks": self._manager.settings.group_world_size,
            "steps": self._totals[0],
            "finished": self._has_finished,
            "extended": self._is_extended,
        }

    def load_state_dict(self, saved: Any) -> None:
        """Choose between the saved total number of steps and the total of the current run.

        The current run's total applies if `max_steps` or `num_train_epochs` has changed. It also applies if
        the saved run is unfinished and was planned for another number of replicas or amount of data.
        Otherwise the saved total stays.

        Call this method after loading `TrainerState`, which contains the saved total.
        """
        check_ranks(self._manager, saved)
        state = self._trainer.state
        replicas = self._manager.planned_replicas()
        has_same_arguments = list(saved["arguments"]) == self._arguments
        self._has_finished = saved["finished"] and has_same_arguments
        self._is_extended = saved.get("extended", False) or (saved["finished"] and not has_same_arguments)
        if self._has_finished:
            return
        if has_same_arguments and saved["replicas"] == replicas:
            edits = state_of(self._manager).edits
            steps = self._totals[0]
            if edits is None or saved.get("steps", steps) == steps:
                return
            edits.append(f"the data makes {steps} steps instead of {saved['steps']}")
        elif has_same_arguments and state.max_steps != self._totals[0]:
            logger.warning(
                "the checkpoint is from a run planned for %d replicas and %d steps. This run expects %d "
                "replicas, which changes the number of steps per epoch, so training now ends at step %d. To "
                "keep the original schedule, set expected_replicas=%d",
                *(saved["replicas"], state.max_steps, replicas, self._totals[0], saved["replicas"]),
            )
        state.max_steps, state.num_train_epochs = self._totals


def reach_of(trainer: Any) -> Reach:
    """Return how far a `Trainer` has come. With `max_steps`, its number of epochs may be a placeholder."""
    state = trainer.state
    if trainer.args.max_steps > 0:
        return Reach(state.global_step, state.max_steps)
    return Reach(state.global_step, state.max_steps, int(state.epoch or 0), state.num_train_epochs)
