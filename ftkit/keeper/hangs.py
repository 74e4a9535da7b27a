"""Watch the progress of a group's ranks for a hang, and exclude, readmit or kill the group.

The keeper does this, because a hung trainer may hold the GIL. `core/hang.py` makes the decision.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.hang import PATIENCE, SECTION_TIMEOUTS, Activity, HangAction, HangDetector
from ftkit.keeper.progress import RankProgress, StepPhase

if TYPE_CHECKING:  # The trainers import this module too, and do not need the state machine.
    from ftkit.core.machine import Member

logger = logging.getLogger(__name__)

SILENT_S = 0.7
"""The seconds of silence after which the keeper assumes that a rank is stuck while holding the GIL.

Each rank has a watchdog thread that writes regular reports. That thread cannot run without the GIL.
"""


def patience_s(settings: Settings) -> float:
    """Return the number of seconds after which a wait for peers suggests that one of them hangs."""
    return PATIENCE * min(settings.timeout, settings.collective_timeout)


class HangMonitor:
    """A monitor that finds out whether a replica group hangs.

    It summarizes what the group's ranks report about their progress. A `HangDetector` then makes the
    decision, and the monitor passes it on to the state machine.
    """

    def __init__(self, settings: Settings, member: Member, feed: Callable[[ev.Event], None]) -> None:
        """Monitor the group of the state machine `member`, to which `feed` passes an event."""
        self._settings = settings
        self._member = member
        self._feed = feed
        self._slow_s = SECTION_TIMEOUTS * settings.timeout
        self._detector = HangDetector(patience_s(settings), settings.hang_grace, self._slow_s)
        self._ranks: Mapping[int, RankProgress] = {}
        self._complaint = 0
        self.has_copies = False
        """Whether the ranks hold copies of the model. A rank may then be waiting for another one."""
        self.trains_locally = False
        """Whether the group runs LocalSGD or DiLoCo. It then reports by itself that it has missed a round."""
        self._silent_s: dict[int, float] = {}
        self._num_reports = 0
        self._has_warned = False
        """Whether the log says that the group is spared in its current hang."""

    @property
    def hangs(self) -> bool:
        """Whether this replica group is excluded from training because it hangs."""
        return self._detector.hangs

    def check(self, ranks: Mapping[int, RankProgress], passed_s: float) -> HangAction | None:
        """Check whether the ranks on this machine hang, and exclude or readmit the group.

        Return the verdict, or None if nothing changes. The caller kills a group that stays hung. `passed_s`
        is the number of seconds since the last check.
        """
        before = self._ranks
        self._ranks = ranks
        if not ranks:
            return None
        detector = self._detector
        name = self._settings.replica_id
        # A complaint counts one check later, so that a rank on another machine can first report that it has
        # been waiting too. The ranks here have then only waited for that rank.
        complaint = self._member.complaint(has_copies=self.has_copies)
        confirmed = min(complaint, self._complaint)
        self._complaint = complaint
        if self.trains_locally:
            confirmed = self._missed_round(before, passed_s) or confirmed
        was_awaited = detector.is_awaited
        is_last_holder = self._member.is_last_holder()
        # Within one lease, the keeper learns whether the other holders of the state have died.
        limit_s = self._settings.lease_ttl if self._member.is_told_to_leave else math.inf
        verdict = detector.observe(
            self._activity(), confirmed, passed_s, is_last_holder=is_last_holder, leave_within_s=limit_s
        )
        awaited_s = detector.section_left_s(passed_s, is_missed=self._member.is_missed())
        if detector.is_awaited and not was_awaited:
            awaited_s = detector.longest_s
        if awaited_s:
            self._feed(ev.Stalled(min(p.version for p in ranks.values()), awaited_s))
        if self._member.is_missed() and detector.busy_left_s:
            self._feed(ev.Busy(min(p.version for p in ranks.values()), detector.busy_left_s))
        if verdict is HangAction.HANGS:
            self._exclude()
        elif verdict is HangAction.IS_BACK:
            logger.warning("%s has resumed, and joins the job again", name)
            self._feed(ev.Frozen(False))
        elif detector.is_spared and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s still hangs, but it is not killed, because no other replica is known to hold its state. "
                "If it will not resume, kill it yourself. `progress_timeout` would kill it automatically",
                name,
            )
        return verdict

    def _missed_round(self, before: Mapping[int, RankProgress], passed_s: float) -> int:
        """Return a new number for the detector's complaint if the group is overdue at a round, or else 0.

        A rank whose GIL is held cannot see that its peers wait, so its silence counts instead.
        """
        silent = [rank for rank, p in self._ranks.items() if rank in before and before[rank].mark == p.mark]
        self._silent_s = {rank: self._silent_s.get(rank, 0.0) + passed_s for rank in silent}
        quorum = self._member.last_quorum
        has_peers = quorum is not None and len(quorum.members) > 1 and not self._member.leaving
        is_silent = has_peers and max(self._silent_s.values(), default=0.0) >= self._settings.timeout
        self._num_reports += 1
        return self._num_reports if is_silent or any(p.is_overdue for p in self._ranks.values()) else 0

    def _activity(self) -> Activity:
        found = self._ranks.values()
        has_remote_ranks = len(found) < self._settings.group_world_size  # any of them may be evaluating
        waits = [p.blocked or p.phase not in (StepPhase.COMPUTE, StepPhase.VOTING) for p in found]
        return Activity(
            # The forward pass after an evaluation is progress too, although it begins no new phase.
            progress={rank: (p.since, p.is_between_steps) for rank, p in self._ranks.items()},
            waits=all(waits) if self.has_copies else any(waits),
            asks=all(p.phase is StepPhase.WAITING for p in found),
            allowed_s=max((p.section_s or self._slow_s for p in found if p.section_name), default=0.0),
            between_steps=[rank for rank, p in self._ranks.items() if p.is_between_steps or has_remote_ranks],
        )

    def _exclude(self) -> None:
        how = f"hangs: {self.describe()}"
        self._has_warned = False
        logger.warning(
            "%s %s. Its peers were waiting and now continue without this replica. The replica will be killed "
            "unless it resumes within %.0f s or is the last one that holds the state. If this phase is just "
            "slow, put it in manager.section() or raise `timeout`. The stacks of its threads follow",
            self._settings.replica_id,
            how,
            self._detector.grace_s,
        )
        self._feed(ev.Frozen(True, how))

    def describe(self) -> str:
        """Return a message that says how long the group has hung, and at which step and `Manager.section`."""
        step = min((p.version.step for p in self._ranks.values()), default=0)
        section = next(
            (f" in section {p.section_name!r}" for p in self._ranks.values() if p.section_name), ""
        )
        return f"no progress for {self._detector.idle_s:.0f} s{section} after step {step}"
