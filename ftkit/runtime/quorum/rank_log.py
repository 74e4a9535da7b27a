"""Write what happens to one rank into its timeline, the job's event log and the logger."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping

from ftkit.config.scrub import scrub
from ftkit.core.heal_plan import Plan
from ftkit.core.model import Record
from ftkit.core.rank import Rank
from ftkit.keeper.messages import Note
from ftkit.runtime.telemetry import Timeline
from transport import Progress

logger = logging.getLogger(__name__)


class RankLog:
    """Labels one rank's events with its quorum and step, and words the outcomes of heals and comparisons."""

    def __init__(
        self, rank: Rank, timeline: Timeline, tell_keeper: Callable[[Note], None], group_rank: int
    ) -> None:
        self._rank = rank
        self._timeline = timeline
        self._tell_keeper = tell_keeper
        self._group_rank = group_rank
        self._has_discarded = False

    def record(self, kind: str, **detail: object) -> None:
        """Add an event to the timeline, labeled with the current quorum id and step."""
        quorum = self._rank.quorum
        self._timeline.record(kind, 0 if quorum is None else quorum.id, self._rank.version.step, **detail)

    def log_event(self, kind: str, text: str, replica: str = "") -> None:
        """Add an event to the job's log, for `ftkit report`. One rank of one replica should call this.

        The report lists the kind `skipped` as skipped data, and `sick` as a fault of `replica`.
        """
        self._tell_keeper(Note(time.time(), kind, scrub(text), self._rank.version.step, replica))

    def failed_step(self) -> None:
        """Record a step that was not committed, and warn once if a peer has already finished the job."""
        self.record("failed_step", why=self._rank.error or self._rank.failed)
        if self._rank.holds_result and not self._has_discarded:
            self._has_discarded = True
            logger.warning(
                "another replica has finished the job, so the steps of this replica after step %d are "
                "discarded. This can happen if a replica joins in the middle of an inner loop, and starts "
                "that loop at 0. Count with ftkit's epochs() or steps() instead of range()",
                self._rank.version.step,
            )

    def compared(self, plan: Plan, digests: Mapping[str, int], differing: Callable[[], str]) -> None:
        """Name the members whose state differs from the majority's. `differing` names the tensors."""
        speaks = self._rank.replica_id == plan.sources[0] and self._group_rank == 0
        if plan.drifted:
            text = "%s diverged from %s at version %s; tensors that differ: %s"
            details = ", ".join(plan.drifted), ", ".join(plan.sources), plan.version, differing() or "unknown"
            logger.warning(text, *details)
            self.record("drifted", members=list(plan.drifted), kept=list(plan.sources))
            if speaks:
                self.log_event("diverged", text % details)
        if elsewhere := [name for name in plan.healing if digests[name] and name not in plan.drifted]:
            text = (
                f"the state of {', '.join(elsewhere)} is replaced with that of {plan.sources[0]} at "
                f"version {plan.version}. Their scripts are at other places in the loop, so the cause is "
                f"an edit between two epochs or a divergence, in: {differing() or 'unknown'}"
            )
            logger.warning("%s", text)
            if speaks:
                self.log_event("diverged", text)

    def healed(self, plan: Plan, download: Progress, own: Record) -> None:
        """Report the download with which this rank has healed. `own` is its group's record."""
        kept = download.bytes_kept
        seconds = download.elapsed_s
        over_group = download.bytes_over_group
        num = download.bytes_done - kept
        shared = sum(source.bytes_received for source in download.sources if source.address in own.transports)
        ways = {"bytes_kept": kept, "bytes_over_group": over_group, "bytes_from_group": shared}
        self.record("healed", bytes=num, **ways, seconds=seconds)
        names = "its own replica" if shared else ", ".join(plan.sources)
        names += " over the process group" if over_group else ""
        present = f"; {kept / 1e6:.1f} MB were already present" if kept else ""
        text = "healed to version %s: %.1f MB in %.3f s (%.2f GB/s) from %s%s"
        level = logging.DEBUG if self._group_rank else logging.INFO
        logger.log(
            level, text, plan.version, num / 1e6, seconds, num / max(seconds, 1e-9) / 1e9, names, present
        )
