"""Stop a job that a resume would not continue rightly, or has not.

A value that cannot be saved fails every checkpoint, so the job would train on without any.

A script may compute its rate from a counter that is not in the state. That counter begins again after a
resume, so the script replaces the checkpoint's hyperparameters with those of the job's very first step.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.torch_inside import has_scheduler
from ftkit.runtime.step.training_step import TrainingStep

_ENTRY = "first_hyperparameters"
_UNSAVABLE = "no checkpoint can hold the %s. Remove that value from the state, or convert it to plain values"
_BEGINS_AGAIN = (
    "the job has resumed at step %d, but the script has set the learning rate of the job's first step again, "
    "so its schedule depends on a variable that the checkpoint lacks. Compute the rate from "
    "manager.current_step(), or keep that variable in a dict in `state`. Then resume with --accept-changes, "
    "which also accepts a schedule that is meant to begin again here"
)


class ResumeCheck(Feature):
    """Looks at the job's first step, at the first step after a resume, and at failed checkpoints."""

    in_local_training = False  # Each replica follows its own schedule there.

    def __init__(self, state: StateRegistry, step: TrainingStep, checkpoints: Checkpointer) -> None:
        self._state = state
        self._step = step
        self._checkpoints = checkpoints
        self._first: int | None = None
        """The hash of the hyperparameters in the job's first step."""
        self._loaded: int | None = None
        """Their hash in the checkpoint, until the first step after the resume is committed."""
        self._has_committed = False

    def _hash(self) -> int:
        return self._state.hash_hyperparameters(may_wait=True)

    def on_heal(self) -> None:
        """Note what the checkpoint holds. A script with one of torch's schedulers has its own check."""
        is_resume = self._checkpoints.resumed is not None and not self._has_committed
        is_exempt = self._step.quorums.settings.accept_changes or self._checkpoints.is_branch
        wrappers: list[Any] = self._step.passes.updates.wrappers
        if is_resume and not (is_exempt or any(map(has_scheduler, [*self._state.optimizers(), *wrappers]))):
            self._loaded = self._hash()

    def on_vote(self) -> None:
        """Refuse the step if the state cannot be saved, or if the schedule has begun again."""
        step = self._step
        if self._checkpoints.unsavable:
            step.refusals.add_for_resume(_UNSAVABLE % self._checkpoints.unsavable)
        if not step.current_step:
            self._first = self._hash()
        elif (
            self._loaded is not None and not step.is_uncounted and self._loaded != self._hash() == self._first
        ):
            step.refusals.add_for_resume(_BEGINS_AGAIN % step.current_step)

    def on_commit(self) -> None:
        """End the check of a resume."""
        self._loaded = None
        self._has_committed = True

    def save_entries(self) -> Mapping[str, object]:
        """Return the hash of the first step's hyperparameters."""
        return {} if self._first is None else {_ENTRY: self._first}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Take that hash from a peer or a checkpoint."""
        self._first = entries.get(_ENTRY)
