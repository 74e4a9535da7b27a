"""Tell apart the trainings that one process runs in sequence, each with a manager of its own.

A restarted script runs from the top, so a training is known by its position. The trials of an Optuna study
are the exception: a restart may go on with the next trial, or draw other parameters for the first.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter

from msgspec.structs import replace

from ftkit.config import Settings, own_run
from ftkit.core.exits import Kind, kind_of_exception
from ftkit.core.experiment import short_hash
from ftkit.core.model import Run
from ftkit.errors import FtkitError
from ftkit.runtime.exit_code import stack

logger = logging.getLogger(__name__)

_counts: Counter[tuple[str, str]] = Counter()
"""How many trainings this process has ended, for each pair of a job name and a replica id."""
_first_of_trial: dict[str, int] = {}
_abandoned: dict[tuple[str, str], str] = {}
"""The exception that has ended the last training, if the next manager may be meant to retry it."""


class Training:
    """One manager's place among the trainings of its process."""

    def __init__(self, settings: Settings) -> None:
        self._key = settings.job, settings.replica_id
        self._run_id = settings.run_id
        self.index = _counts[self._key]
        """How many trainings this process has ended before this one."""
        self._trial_name, self.trial = _optuna_trial(is_only_replica=settings.planned_replicas == 1)
        number = self.index - (
            _first_of_trial.setdefault(self._trial_name, self.index) if self.is_trial else 0
        )
        self.folder = "/".join(filter(None, [self._trial_name, f"training-{number + 1}" if number else ""]))
        """The subdirectory of a `checkpoint_dir` that all trainings of the script share."""
        self._follows = _abandoned.pop(self._key, "")
        if self._follows:
            logger.warning(
                "the previous training has ended with %s, so this manager begins the script's training %d. "
                "To resume after an exception instead, let it end the process, and restart that",
                self._follows,
                self.index + 1,
            )

    @property
    def is_trial(self) -> bool:
        """Whether this training is a trial of a search, and so has an identity besides its position."""
        return bool(self._trial_name)

    def run(self) -> Run:
        """Return the run of this training. The end of one trial says nothing about another."""
        run = replace(own_run(self._run_id), training=self.index)
        return replace(run, id=f"{run.id}/{self._trial_name}") if self.is_trial else run

    def end(self) -> None:
        """Count this training as over, so that the process's next manager begins another."""
        _counts[self._key] = self.index + 1

    def end_with(self, error: BaseException | None) -> None:
        """Count this training as over if the script has given it up, as a search does with a pruned trial.

        After a fault of a device, a peer or etcd, the next manager continues the same training.
        """
        name = type(error).__name__
        is_own = isinstance(error, Exception) and not isinstance(error, FtkitError)
        if is_own and kind_of_exception(name, str(error)) is Kind.SCRIPT:
            self.end()
            _abandoned[self._key] = "" if self.is_trial else name

    def retry_previous(self) -> None:
        """Let the next manager rejoin the training that an exception has ended here, but not on the peers."""
        if self._follows:
            _counts[self._key] = self.index - 1


def _optuna_trial(*, is_only_replica: bool) -> tuple[str, str]:
    """Return a name for the trial that a caller holds and a hash of its parameters, or empty strings."""
    kind = getattr(sys.modules.get("optuna"), "Trial", None)
    held = (value for frame in stack() for value in [*frame.f_locals.values()]) if kind else ()
    trial = next((value for value in held if type(value) is kind), None)
    if trial is None:
        return "", ""
    parameters = short_hash(sorted(trial.params.items())) if trial.params else ""
    # A study in memory has a random name, which differs between the replicas.
    study = trial.study.study_name if is_only_replica else ""
    return f"trial-{trial.number}-{short_hash((study, parameters))}", parameters
