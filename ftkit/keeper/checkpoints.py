"""Track the job's checkpoints in the keeper, which is the helper process of a replica group.

The ranks report to the keeper whether a checkpoint has succeeded, and this module publishes the result. It
also warns the user when a job without checkpoints has lost all replicas and starts again at step 0.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftkit.config import Settings
from ftkit.core.model import FRESH, Quorum
from ftkit.core.quorum import View
from ftkit.core.snapshots import NewestSnapshot
from ftkit.etcd.keys import NewestCheckpoint
from ftkit.keeper.messages import CheckpointReport
from ftkit.keeper.status_pipe import StatusWriter

logger = logging.getLogger(__name__)


class CheckpointStatus:
    """What one keeper knows about the job's checkpoints."""

    def __init__(
        self,
        settings: Settings,
        view: View,
        status: StatusWriter,
        publish: Callable[[NewestCheckpoint], None],
    ) -> None:
        self._is_on = settings.checkpoint_dir is not None
        self._job = settings.job
        self._view = view
        self._launcher = status
        self._publish = publish
        self.snapshot = NewestSnapshot()
        self._outage = ""
        self._error = ""
        """The error message of this group's last checkpoint. It is empty if that checkpoint has succeeded."""
        self._has_finished = self._has_warned = False
        self._starts_over = False
        """Whether the current replicas have started at step 0, with checkpoints turned off.

        This is normal in a new job. In a job that has trained before, it means that the progress is lost. The
        value is False if the earlier training had finished.
        """

    @property
    def error(self) -> str:
        """Why the checkpoint directory does not work or the last checkpoint has failed, or else ""."""
        return self._outage or self._error

    def hear(self, report: CheckpointReport) -> None:
        """Handle a rank's report that a checkpoint has succeeded or failed, or that the store is down."""
        if report.outage is not None:
            self._outage = report.outage
            return
        self._error = report.error
        self._launcher.saved(report.step, report.error, report.failed_step)
        if report.publishes:
            self._publish(
                NewestCheckpoint(
                    step=report.step,
                    time=report.time,
                    directory=report.directory,
                    non_finite=report.non_finite,
                    token=report.token,
                    interval_s=report.interval_s,
                )
            )

    def look(self) -> None:
        """Remember whether etcd has ever marked the job as finished.

        A finished job that starts again at step 0 has lost nothing, so the keeper must not warn about lost
        state. etcd deletes the `finished` key when training starts again, so the keeper has to remember it.
        """
        self._has_finished = self._has_finished or self._view.finished is not None

    def unfinished(self, newest: NewestCheckpoint | None) -> CheckpointReport | None:
        """Describe etcd's record `newest` for a rank, if it names a checkpoint of an unfinished training."""
        if newest is None or newest.step is None or self._has_finished:
            return None
        return CheckpointReport(
            step=newest.step, time=newest.time, directory=newest.directory, token=newest.token
        )

    def offered(self, quorum: Quorum) -> None:
        """Check whether training is about to start again from step 0, and warn if progress was lost.

        `quorum` is the set of replicas that will train together next. Earlier progress is known from the
        records that exited replicas have left in etcd.
        """
        if self._is_on:
            self._launcher.saved(None, "")
        self._starts_over = quorum.newest() <= FRESH and not (self._is_on or self._has_finished)
        if self._starts_over:
            self.trained_before(max((gone.version.step for gone in self._view.departed.values()), default=0))

    def trained_before(self, step: int) -> None:
        """Take note that the job once reached `step`, and warn if that progress is now lost.

        The progress is lost if checkpoints are turned off and none of the current replicas has any training
        state. The warning is logged only once.
        """
        if self._starts_over and step > 0 and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "ALL TRAINING STATE IS LOST: job %r had reached at least step %d, but no replica with its "
                "state is left, so training continues at step 0 from what the script has built or loaded. "
                "Set checkpoint_dir (FTKIT_CHECKPOINT_DIR or `ftkit launch --checkpoint-dir`) to resume from "
                "a checkpoint instead",
                self._job,
                step,
            )
