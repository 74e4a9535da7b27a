"""Pass the ranks' reports about checkpoints on to etcd, to the metrics and to `ftkit launch`."""

from __future__ import annotations

from collections.abc import Callable

from ftkit.etcd.keys import NewestCheckpoint
from ftkit.keeper.messages import CheckpointReport
from ftkit.keeper.news import Herald


class CheckpointStatus:
    """What the ranks of one replica group have last reported about checkpoints."""

    def __init__(self, herald: Herald, publish: Callable[[NewestCheckpoint], None]) -> None:
        self._herald = herald
        self._publish = publish
        self.error = ""
        """Why the group's last checkpoint has failed, or an empty string after a success."""

    def hear(self, report: CheckpointReport) -> None:
        """Handle a rank's report."""
        self.error = report.error
        self._herald.saved(report.step, report.error)
        if report.publishes:
            self._publish(NewestCheckpoint(step=report.step, time=report.time))
