"""Summarize a job for the command `ftkit jobs`.

Only a few etcd keys are read, so the number of requests stays small even for a large job.
"""

from __future__ import annotations

import time
from typing import TypeVar

import msgspec

from ftkit.core.failures import ending, exit_of_writer
from ftkit.core.goodput import Totals
from ftkit.core.model import Abort, Departed, Finished, JobConfig, Quorum, Version
from ftkit.core.quorum import View
from ftkit.dashboard.job import decode
from ftkit.dashboard.status import is_silent, lasting_reports
from ftkit.etcd.client import Etcd
from ftkit.etcd.jobs import count_keys, signs_of_life
from ftkit.etcd.keys import JobKeys, NewestCheckpoint, Stats

T = TypeVar("T")

_NEVER = Abort(epoch=0)


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """One row of `ftkit jobs`. Unknown values are None."""

    job: str
    state: str
    """The job's state.

    While any replica group is running, it is `training`, `stalled` or `waiting`. Otherwise it is `finished`,
    `non-finite` or `stopped`.
    """
    replicas: int
    """The number of live replica groups."""
    quorum: int | None
    step: int | None
    time: float | None
    """The Unix time of the job's last known activity."""


def overview(etcd: Etcd, job: str) -> Overview:
    """Read the summary of one job from etcd.

    All training replicas complete each step together, so only the first replica's progress is read.
    """
    keys = JobKeys(job)

    def get(key: str, kind: type[T]) -> T | None:
        found = etcd.get(key)
        value = None if found is None else decode(found.value, kind)
        return None if isinstance(value, str) else value

    quorum = get(keys.quorum, Quorum) or get(keys.membership, Quorum)
    live = count_keys(etcd, keys.members)
    finished = None
    reports: list[tuple[Version, float]] = []
    stats = gone = saved = None
    if quorum is not None and quorum.members:
        first = quorum.members[0]
        stats = get(keys.stats_of(first.replica_id), Stats)
        if stats is not None and stats.incarnation == first.incarnation:
            reports = [(quorum.newest(), quorum.time), (Version(stats.epoch, stats.step), stats.time)]
        else:
            saved = get(keys.checkpoint, NewestCheckpoint)
            reports = lasting_reports(quorum, get(keys.spent, Totals), saved)
            if (gone := get(keys.departed_of(first.replica_id), Departed)) and gone.proves(first.incarnation):
                reports.append((gone.version, 0.0))
    latest = max((at for _, at in reports), default=0.0)
    if not any(live or count_keys(etcd, prefix) for prefix in signs_of_life(keys)):
        finished = get(keys.finished, Finished)
        view = View(quorum=quorum, departed={gone.replica_id: gone} if gone else {}, finished=finished)
        state, _ = ending(finished, exit_of_writer(view), non_finite=saved is not None and saved.non_finite)
        if is_silent(view, time.time() - latest, (get(keys.config, JobConfig) or JobConfig()).takeover_after):
            state = "stalled"
    elif stats is not None and not live:  # Its ranks are suspended, but its keeper runs.
        state = "stalled"
    elif (
        quorum is None or live < len(quorum.members) or (get(keys.abort, Abort) or _NEVER).epoch >= quorum.id
    ):
        state = "waiting"
    else:
        state = "stalled" if stats is not None and stats.stalled_s else "training"
    step = max(reports)[0].step if reports else None
    return Overview(
        job=job,
        state=state,
        replicas=live,
        quorum=None if quorum is None else quorum.id,
        step=step if finished is None else finished.version.step,
        time=(latest if finished is None else finished.time) or None,
    )
