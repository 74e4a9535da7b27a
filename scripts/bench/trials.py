"""Make one replica group of a benchmark job fail, and time the recovery from the job's journals."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ftkit.lab.faults.plan import Fault
from ftkit.lab.history import Life
from ftkit.lab.job import PATIENCE_S, LocalJob
from ftkit.lab.oracle.survivors import pauses
from scripts.bench.figures import Row

FAULTS = {
    "kill": "kill",
    "backward": "kill-in-backward",
    "vote": "kill-in-vote",
    "stop": "freeze-trainer",
    "leave": "drain",
}
"""Maps each failure of a trial to a fault kind in `ftkit.lab.faults.kinds`."""
FOR_GOOD_S = 1e6


def trial(job: LocalJob, victim: str, failure: str) -> Row:
    """Make one group fail, wait until it has rejoined, and return the timings in seconds."""
    groups = len(job.names)
    survivors = [name for name in job.names if name != victim]
    old = job.history.newest_life(victim)
    job.strike(Fault(at=0.0, kind=FAULTS[failure], victim=job.names.index(victim), lasting=FOR_GOOD_S))
    wait_commits(job, survivors, 3, time.monotonic(), groups - 1)
    failed_at = job.history.faults[-1].monotonic
    after = {name: commits(job, name, failed_at, groups - 1) for name in survivors}
    result: Row = {
        "pause_s": [_longest_pause(job, name, failed_at, times[2]) for name, times in after.items()],
        "failed_steps": failed_steps(job, survivors, failed_at),
    }
    if job.history.newest_life(victim) is old:
        # The process is still alive, for example because it is frozen or hung.
        job.victim(victim).strike("kill", may_be_dead=True)
    again = wait_restart(job, victim, old)
    wait_commits(job, job.names, 5, again.since, groups)
    joined = again.commits[0].monotonic
    result["rejoin_s"] = joined - again.since
    since = max(again.since, *(times[2] for times in after.values()))
    result["join_pause_s"] = max(_longest_pause(job, name, since, joined + 1.0) for name in survivors)
    result["join_failed_steps"] = failed_steps(job, survivors, since)
    return result


def wait_restart(job: LocalJob, name: str, old: Life | None) -> Life:
    """Wait until a new process has replaced the process `old` of a replica group, and return the new one."""
    job.wait_for(lambda: job.history.newest_life(name) is not old, f"{name} to start again")
    life = job.history.newest_life(name)
    assert life is not None, "the restarted process is in the history"
    return life


def wait_commits(
    job: LocalJob, names: Sequence[str], num: int, since: float, members: int, limit_s: float = PATIENCE_S
) -> None:
    """Wait until each group in `names` has committed `num` steps after the time `since`.

    A step counts only if exactly `members` groups took part.
    """
    what = f"{', '.join(names)} to train in a quorum of {members}"
    job.wait_for(lambda: all(len(commits(job, name, since, members)) >= num for name in names), what, limit_s)


def commits(job: LocalJob, name: str, since: float, members: int) -> list[float]:
    """Return the times at which the replica group `name` committed steps after the time `since`.

    A step counts only if exactly `members` groups took part. This separates the steps without a failed group
    from the steps with all groups.
    """
    steps = job.history.commits(name)
    return [step.monotonic for step in steps if step.monotonic > since and len(step.members) == members]


def _longest_pause(job: LocalJob, name: str, since: float, until: float) -> float:
    """Return the longest time that the replica group `name` waited for a commit, in seconds.

    Only waits that overlap the period from `since` to `until` are considered.
    """
    mine = [pause for pause in pauses(job.history) if pause.replica == name]
    return max(pause.seconds for pause in mine if pause.until > since and pause.since < until)


def failed_steps(job: LocalJob, names: Sequence[str], since: float) -> int:
    """Return the largest number of steps that any group in `names` has repeated since the time `since`."""
    return max(
        sum(not step.committed and step.monotonic > since for step in job.history.lines(name, "step"))
        for name in names
    )
