"""Watch the progress of a group's ranks for a hang.

The keeper does this, because a hung trainer may hold the GIL. `core/hang.py` makes the decision.
"""

from __future__ import annotations

from collections.abc import Mapping

from ftkit.config import Settings
from ftkit.core.hang import PATIENCE, Activity, HangDetector, Verdict
from ftkit.keeper.progress import RankProgress, StepPhase

SECTION_TIMEOUTS = 10
"""The default time limit of a `Manager.section` block, as a multiple of the `timeout` setting.

A script uses such a block to mark slow work that must not be mistaken for a hang.
"""

SILENT_S = 0.5
"""The seconds of silence after which the keeper assumes that a rank is stuck while holding the GIL.

Each rank has a watchdog thread that writes regular reports. That thread cannot run without the GIL.
"""


def patience_s(settings: Settings) -> float:
    """Return the number of seconds after which a wait for peers suggests that one of them hangs."""
    return PATIENCE * min(settings.timeout, settings.collective_timeout)


class HangMonitor:
    """A monitor that finds out whether a replica group hangs.

    It summarizes what the group's ranks report about their progress. A `HangDetector` then makes the
    decision.
    """

    def __init__(self, settings: Settings) -> None:
        self._detector = HangDetector(patience_s(settings), settings.hang_grace)
        self._section_s = SECTION_TIMEOUTS * settings.timeout
        self._ranks: Mapping[int, RankProgress] = {}
        self._complaint = 0

    @property
    def hangs(self) -> bool:
        """Whether this replica group is excluded from training because it hangs."""
        return self._detector.hangs

    def check(self, ranks: Mapping[int, RankProgress], complaint: int, passed_s: float) -> Verdict | None:
        """Check whether the ranks on this machine hang. Return the action to take, or None.

        `passed_s` is the number of seconds since the last check. Other replica groups report when they have
        waited for this group. `complaint` is the quorum id in the latest report, or 0 if there is none.
        """
        self._ranks = ranks
        if not ranks:
            return None
        found = ranks.values()
        activity = Activity(
            progress=[p.since for p in found],
            waits=any(p.blocked or p.phase not in (StepPhase.COMPUTE, StepPhase.VOTING) for p in found),
            asks=all(p.phase is StepPhase.WAITING for p in found),
            allowed_s=max((p.section_s or self._section_s for p in found if p.section_name), default=0.0),
        )
        # A complaint counts one check later, so that a rank on another machine can first report that it has
        # been waiting too. The ranks here have then only waited for that rank.
        confirmed, self._complaint = min(complaint, self._complaint), complaint
        return self._detector.observe(activity, confirmed, passed_s)

    def describe(self) -> str:
        """Return a message that says how long the group has hung, and at which step and `Manager.section`."""
        step = min((p.version.step for p in self._ranks.values()), default=0)
        section = next(
            (f" in section {p.section_name!r}" for p in self._ranks.values() if p.section_name), ""
        )
        return f"no progress for {self._detector.idle_s:.0f} s{section} after step {step}"
