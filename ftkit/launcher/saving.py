"""Tell the user of `ftkit launch` or `ftkit run` whether the last step was saved. This module does no I/O."""

from __future__ import annotations

from ftkit.keeper.status_pipe import Saved


class Saving:
    """What the launched replica groups have reported about checkpoints."""

    def __init__(self) -> None:
        self._is_on = False
        self._step: int | None = None
        self._error = ""
        self._failed_step: int | None = None
        self.has_trained = False
        """Whether a group has committed a step. Otherwise its state may still be that in `resume_from`."""

    def receive(self, message: Saved) -> None:
        """Record a replica group's report that a checkpoint was saved or could not be saved."""
        self._is_on = True
        if message.error:
            self._error = message.error
            self._failed_step = message.failed_step
        elif message.step is not None:
            self._step = message.step
            if message.step >= (self._failed_step or 0):
                self._error = ""
                self._failed_step = None

    @property
    def is_failing(self) -> bool:
        """Whether the latest attempt to save has failed."""
        return bool(self._error)

    def holds(self, step: int) -> bool:
        """Return whether the newest checkpoint is that of `step`."""
        return self._step == step

    def has_failed(self, step: int) -> bool:
        """Return whether saving the checkpoint of `step` has failed.

        The result is False if another replica group of this launcher has saved that step.
        """
        return self._failed_step == step != self._step

    def after_loss(self) -> str:
        """Return a message that tells the user where training restarts after all replicas have died."""
        own = "training continues from the state that the script has built or loaded"
        if not self._is_on:
            return f"{own}. Pass --checkpoint-dir to resume automatically"
        if self._step is None:
            return f"ftkit had no checkpoint yet, so {own}"
        return "training resumes from the newest checkpoint, or from a later snapshot"

    def at_end(self, step: int, unit: str, *, is_complete: bool) -> list[str]:
        """Return the closing messages that tell the user whether a checkpoint holds `step`.

        `step` is the last step that the job has completed. `is_complete` is True if the replica groups ended
        by themselves. It is False if they were asked to stop.
        """
        if not self._is_on:
            advice = "ftkit has written no checkpoint, because checkpoint_dir (--checkpoint-dir) is not set"
            return [] if is_complete or not step else [advice]
        if self._step is not None and self._step >= step and not self.has_failed(step):
            return [f"the checkpoint of {unit} {self._step} is saved"]
        if not step or (is_complete and not self.has_trained and not self._error):
            return []
        newest = "no checkpoint" if self._step is None else f"the checkpoint of {unit} {self._step}"
        why = f"it could not be saved ({self._error})" if self._error else "no replica here has saved it"
        return [
            f"{unit} {step} is lost if no replica elsewhere continues the job: {why}; a restart "
            f"would find {newest}"
        ]
