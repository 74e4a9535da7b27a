"""Judge whether a job is healthy, and remember the replicas that it has lost. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import msgspec

from ftkit.core.exits import Kind
from ftkit.core.model import Departed
from ftkit.dashboard.job import JobView
from ftkit.dashboard.status import CheckpointSummary, MemberStatus, Report
from ftkit.dashboard.timeline import QuorumSpan

NUM_FORMER = 50
"""The maximum number of replicas that the dashboard still lists after they have stopped running."""
RECENT_S = 3600.0
"""When a dashboard starts, it looks this many seconds into the past for replicas that have failed."""

HEALTHS = (
    "healthy",
    "degraded",
    "at-risk",
    "non-finite",
    "stalled",
    "waiting",
    "finished",
    "stopped",
    "unknown",
)
"""The possible values of a job's health. docs/monitoring.md explains them."""
TRAINING = ("in epoch", "leaving")
"""The values of `MemberStatus.state` in which a replica takes part in training steps."""


class FormerMembers:
    """Remembers the replicas that have stopped running.

    The dashboard keeps listing these replicas until they return.
    """

    def __init__(self) -> None:
        self._last: dict[str, MemberStatus] = {}
        """Maps each replica in the previous status report to its status, with its last known host."""
        self._former: dict[str, MemberStatus] = {}
        self._departed: dict[str, Departed] = {}
        self._is_first = True

    def update(self, job: JobView, status: Report, spans: Sequence[QuorumSpan]) -> list[MemberStatus]:
        """Return the replicas in a new status report, followed by the replicas that have stopped running."""
        listed = {member.replica_id for member in status.members}
        exited = [name for name, gone in job.departed.items() if self._departed.get(name) != gone]
        names = dict.fromkeys((*self._former, *self._last, *exited))
        self._departed = job.departed
        if self._is_first:  # A replica whose machine has died leaves no key, except in past quorums.
            recent = (span for span, following in pairwise(spans) if following.time > status.time - RECENT_S)
            names = dict.fromkeys((*(name for span in recent for name in span.members), *names))
        self._is_first = False
        absent = [name for name in names if name not in listed][-NUM_FORMER:]
        self._former = {name: self._describe(name, job) for name in absent}
        self._last = {m.replica_id: self._with_host(m) for m in status.members}
        return [*status.members, *self._former.values()]

    def _with_host(self, member: MemberStatus) -> MemberStatus:
        last = self._last.get(member.replica_id, member)
        return member if member.live else msgspec.structs.replace(member, host=last.host)

    def _describe(self, name: str, job: JobView) -> MemberStatus:
        last = self._former.get(name) or self._last.get(name) or MemberStatus(replica_id=name, state="gone")
        row = MemberStatus(
            replica_id=name, state="gone", live=False, host=last.host, incarnation=last.incarnation
        )
        gone = job.departed.get(name)
        if gone is not None and (not last.incarnation or gone.proves(last.incarnation)):
            note = f"gone: {gone.how or 'ended'}"
            step = gone.version.step
            return msgspec.structs.replace(
                row,
                host=gone.cause.host if gone.host else last.host,
                step=step,
                note=note,
                has_left=gone.cause.kind is Kind.LEFT,
            )
        # A relaunch may bring a new etcd, which does not know how the replica has exited.
        note = last.note if last.note.startswith("gone: ") else "gone: its lease has expired"
        return msgspec.structs.replace(
            row, step=None if last.live else last.step, note=note, has_left=last.has_left
        )


def is_lost(member: MemberStatus) -> bool:
    """Return whether a replica has failed, as opposed to running or having left gracefully."""
    return not member.live and not member.has_left


def expected_replicas(job: JobView, spans: Sequence[QuorumSpan], num_training: int, num_lost: int) -> int:
    """Return how many replicas should be training.

    The result is the setting `expected_replicas` if that exceeds `min_replicas`. Otherwise it counts the
    training replicas, plus the failed replicas that have not been replaced yet.
    """
    config = job.config
    if config is not None and config.expected_replicas > config.min_replicas:
        return config.expected_replicas
    largest = max((span.num_members for span in spans), default=0)
    return max(0 if config is None else config.min_replicas, min(largest, num_training + num_lost))


class ProgressWatch:
    """A tracker of when a job last made progress."""

    def __init__(self) -> None:
        self.moved_at: float | None = None
        """The Unix time at which the dashboard last saw progress, or first saw the job train."""
        self._position: tuple[int, int] | None = None

    def update(self, status: Report) -> None:
        """Update the time of the job's last progress from a new status report."""
        if status.step is None:
            return
        position = status.step, max((member.inner_steps or 0 for member in status.members), default=0)
        last = self._position
        self._position = position
        # A lower step is no progress. The step falls when the job resumes from a checkpoint.
        if last is None or position[0] > last[0] or position[1] > last[1]:
            self.moved_at = status.time


def judge(status: Report, *, num_training: int, expected: int, etcd_error: str = "") -> tuple[str, str]:
    """Return the job's health (one of `HEALTHS`) and the reason, which is empty for a healthy job."""
    checkpoint = status.checkpoint or CheckpointSummary()
    if status.ending and status.epoch:
        return status.ending, status.reason
    if status.state == "empty" and not status.ending:  # The job's name may be mistyped.
        return "unknown", status.reason
    if status.state != "training":
        return "stalled" if status.state == "stalled" else "waiting", status.reason
    if status.alarm:
        return "at-risk", status.reason
    if checkpoint.non_finite:
        return "non-finite", "the newest checkpoint has NaN or infinite values; restart the job to go back"
    if num_training < expected:
        return "degraded", f"only {num_training} of {expected} expected replicas are training"
    if checkpoint.error:
        return "at-risk", "the job trains, but its progress is not being saved"
    if etcd_error or status.broken:
        return "unknown", "etcd does not answer" if etcd_error else "some of the job's keys cannot be read"
    return "healthy", ""
