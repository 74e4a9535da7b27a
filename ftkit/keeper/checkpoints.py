"""Pass the ranks' reports about checkpoints on, and warn if a job without checkpoints has lost its state."""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftkit.config import Settings
from ftkit.core.model import FRESH, Quorum
from ftkit.core.quorum import View
from ftkit.etcd.keys import NewestCheckpoint
from ftkit.keeper.messages import CheckpointReport
from ftkit.keeper.news import Herald

logger = logging.getLogger(__name__)


class CheckpointStatus:
    """What one keeper knows about the job's checkpoints."""

    def __init__(
        self, settings: Settings, view: View, herald: Herald, publish: Callable[[NewestCheckpoint], None]
    ) -> None:
        self._is_on = settings.checkpoint_dir is not None
        self._job = settings.job
        self._view = view
        self._herald = herald
        self._publish = publish
        self.error = ""
        """Why the group's last checkpoint has failed, or an empty string after a success."""
        self._has_finished = self._has_warned = False
        self._starts_over = False
        """Whether the last quorum began at step 0 without a way to resume."""

    def hear(self, report: CheckpointReport) -> None:
        """Handle a rank's report."""
        self.error = report.error
        self._herald.saved(report.step, report.error, report.failed_step)
        if report.publishes:
            self._publish(NewestCheckpoint(step=report.step, time=report.time))

    def look(self) -> None:
        """Remember whether the job has finished, because the next quorum deletes that record from etcd."""
        self._has_finished = self._has_finished or self._view.finished is not None

    def offered(self, quorum: Quorum) -> None:
        """Handle a quorum that the ranks are about to enter."""
        if self._is_on:
            self._herald.saved(None, "")
        self._starts_over = quorum.newest() <= FRESH and not (self._is_on or self._has_finished)
        if self._starts_over:
            self.trained_before(max((gone.version.step for gone in self._view.departed.values()), default=0))

    def trained_before(self, step: int) -> None:
        """Warn once if the job has reached `step` before, and no member of the new quorum has any state."""
        if self._starts_over and step > 0 and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "ALL TRAINING STATE IS LOST: job %r had reached at least step %d, but no replica with its "
                "state is left, so training starts again at step 0. Set checkpoint_dir (FTKIT_CHECKPOINT_DIR "
                "or `ftkit launch --checkpoint-dir`) to resume from a checkpoint instead",
                self._job,
                step,
            )
