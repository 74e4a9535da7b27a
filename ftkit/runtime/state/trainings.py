"""Tell apart the trainings that one process runs in sequence, each with a manager of its own.

A restarted script runs from the top, so a training is known by its position. The trials of an Optuna study
are the exception: a restart may go on with the next trial, or draw other parameters for the first. The search
for such a trial is only a fallback for scripts that declare nothing.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter

from msgspec.structs import replace

from ftkit.config import Settings, own_run
from ftkit.config.settings import is_set
from ftkit.core.declaration import Declaration
from ftkit.core.exits import Kind, kind_of_exception
from ftkit.core.experiment import short_hash
from ftkit.core.model import Run
from ftkit.errors import FtkitError
from ftkit.process.exit_code import stack

logger = logging.getLogger(__name__)

_counts: Counter[tuple[str, ...]] = Counter()
"""How many trainings this process has ended under a job name and a replica id.

A third part of the key restricts the count to one trial, or to all trials if it is empty.
"""
_first_configs: dict[tuple[str, str], str] = {}
_interrupted: dict[tuple[str, str], tuple[str, bool]] = {}
"""The exception that has ended the last manager, and whether its training counts as over."""
_results: dict[tuple[str, str], dict[str, str]] = {}
"""What a replica needs in order to skip the trainings that this process has ended."""
_BEGINS = (
    "the previous training has ended with %s, so this manager begins another. To resume after such an "
    "exception instead, let it end the process, and restart that"
)
_CONTINUES = (
    "the previous manager has failed with %s, so this one continues its training. If it is another "
    "experiment, give it its own job and checkpoint_dir"
)


def publish_results(settings: Settings, results: dict[str, str]) -> None:
    """Add `results` to the `user_data` of this replica's later trainings, whichever framework runs them."""
    _results[settings.job, settings.replica_id] = results


class Training:
    """One manager's place among the trainings of its process."""

    def __init__(self, settings: Settings, declaration: Declaration | None = None) -> None:
        self.declaration = declaration
        self._key = settings.job, settings.replica_id
        self._run_id = settings.run_id
        self.index = _counts[self._key]
        """How many trainings this process has ended before this one."""
        digest = "" if declaration is None else short_hash(declaration.hashes)
        self.first_config = _first_configs.get(self._key, "") if self.index else digest
        """A hash of the declaration for the first of those trainings, or else for this one."""
        _first_configs[self._key] = self.first_config
        is_only = settings.awaited_replicas == 1
        self._trial_name, self.trial = ("", "") if digest else _optuna_trial(is_only_replica=is_only)
        self.earlier_results = _results.get(self._key, {})
        self._error, self._is_after_abandoned = _interrupted.get(self._key, ("", False))

    @property
    def place(self) -> tuple[int, str]:
        """What all ranks of a replica group must agree on."""
        return self.index, self._trial_name

    def take(self, place: tuple[int, str]) -> None:
        """Take the place of rank 0, which may be the only rank that holds the trial or has seen its end."""
        self.index, self._trial_name = place

    def warn_of_error(self) -> None:
        """Say what follows from the exception that has ended the previous manager."""
        _interrupted.pop(self._key, None)
        if self._error and not self.is_trial:
            logger.warning(_BEGINS if self._is_after_abandoned else _CONTINUES, self._error)

    @property
    def is_trial(self) -> bool:
        """Whether this training is a trial of a search, and so has an identity besides its position."""
        return bool(self._trial_name)

    @property
    def folder(self) -> str:
        """The subdirectory of a `checkpoint_dir` that all trainings of the script share."""
        own = (*self._key, self._trial_name)
        trials = (*self._key, "")
        # A restarted study leaves out its finished trials, so they do not count for any other training.
        number = _counts[own] if self.is_trial else self.index - _counts[trials]
        return "/".join(filter(None, [self._trial_name, f"training-{number + 1}" if number else ""]))

    def directory(self, checkpoint_dir: str) -> str:
        """Return where this training keeps its checkpoints. Only a variable is shared by all trainings."""
        is_shared = self.folder and is_set("checkpoint_dir")
        return f"{checkpoint_dir.rstrip('/')}/{self.folder}" if is_shared else checkpoint_dir

    def run(self) -> Run:
        """Return the run of this training. The end of one trial says nothing about another training."""
        run = replace(own_run(self._run_id), training=self.index)
        return replace(run, id=f"{run.id}/{self._trial_name}") if self.is_trial else run

    def end(self) -> None:
        """Count this training as over, so that the process's next manager begins another."""
        if self.is_trial and _counts[self._key] <= self.index:
            _counts.update([(*self._key, self._trial_name), (*self._key, "")])
        _counts[self._key] = self.index + 1

    def end_with(self, error: BaseException | None) -> None:
        """Count this training as over if the script has given it up, as a search does with a pruned trial.

        After a fault of a device, a file, a peer or etcd, the next manager continues the same training.
        """
        if not isinstance(error, Exception):
            return
        name = type(error).__name__
        is_own = not isinstance(error, FtkitError | OSError)
        is_over = is_own and kind_of_exception(name, str(error)) is Kind.SCRIPT
        if is_over:
            self.end()
        if not self.is_trial:
            _interrupted[self._key] = name, is_over

    def retry_previous(self) -> None:
        """Let the next manager rejoin the training that an exception has ended here, but not on the peers."""
        if self._is_after_abandoned:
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
