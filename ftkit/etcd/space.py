"""Find out how full etcd's database is and whether it has an alarm, and warn long before it refuses writes.

etcd keeps every old value of a key until its history is compacted, and by default it never compacts. A
database that reaches its quota stops all jobs that use it. ftkit does not compact the history itself, because
other applications may depend on it. The alarm of a full database stays on when space has been freed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Sequence

from ftkit.errors import EtcdError
from ftkit.etcd import metrics
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd, read_alarms

DEFAULT_QUOTA = 2 << 30
WARNING_FRACTION = 0.5
CHECK_S = 60.0
WATCH_S = 5.0
"""The seconds between two checks by a keeper, and by a command that an operator is watching."""
REMEDY = (
    "run `etcdctl compact <revision>` (see `etcdctl endpoint status -w json`) and `etcdctl defrag "
    "--cluster`; start etcd with `--auto-compaction-retention=1h`, so that it does not fill up again"
)


def alarm_advice(alarms: Sequence[str]) -> str:
    """Return all steps that make an etcd with these alarms accept writes again."""
    if all(alarm.startswith("NOSPACE") for alarm in alarms):
        return f"{REMEDY}; raise `--quota-backend-bytes` if it stays full; then run `etcdctl alarm disarm`"
    return (
        "replace the server that `etcdctl alarm list` names, or restore etcd from a snapshot; then run "
        "`etcdctl alarm disarm`"
    )


@dataclasses.dataclass(frozen=True, slots=True)
class Space:
    """The current size of an etcd server's database and its quota, both in bytes.

    The server refuses writes once the size reaches the quota.
    """

    size: int
    """The size, or 0 if the server does not report it."""
    quota: int
    """The server's quota, or etcd's default if the server does not report one."""
    alarms: tuple[str, ...] | None = ()
    """The cluster's alarms, or None if they could not be read. Any alarm makes etcd refuse writes."""

    @property
    def fraction(self) -> float:
        """The part of the quota that is used, where 1 means full."""
        return self.size / self.quota

    @property
    def is_low(self) -> bool:
        """Whether so little space is left that an operator should act."""
        return self.fraction >= WARNING_FRACTION

    def __str__(self) -> str:
        used = self.size / 2**20
        quota = self.quota / 2**20
        return f"etcd's database uses {self.fraction:.0%} of its quota ({used:.1f} of {quota:.0f} MiB)"

    @property
    def alarm(self) -> str:
        """A short message that names the alarms, or "" if none is known."""
        return f"etcd refuses writes (alarm {', '.join(self.alarms)})" if self.alarms else ""

    @property
    def warning(self) -> str:
        """A message that says what is wrong with etcd and how to repair it, or "" if all is well."""
        if self.alarms:
            return f"{self.alarm}, and any failure then stops the job: {alarm_advice(self.alarms)}"
        if self.is_low:
            return f"{self}, and a full etcd stops the job: {REMEDY}"
        return "etcd's alarms could not be read; run `ftkit doctor`" if self.alarms is None else ""


def read_space(etcd: Etcd) -> Space:
    """Return the database size and quota of the connected etcd server, and the cluster's alarms."""
    text = metrics.page(etcd.settings, etcd.channel.endpoint, "/metrics")
    size = metrics.number(text, metrics.SIZE)
    if not size:
        with contextlib.suppress(EtcdError):
            size = etcd.channel.call(lambda c: c.maintenancestub.Status, rpc.StatusRequest()).dbSize
    quota = metrics.number(text, metrics.QUOTA) or DEFAULT_QUOTA
    return Space(size, quota, read_alarms(etcd.channel))


class SpaceGauge:
    """Caches the result of `read_space`, so that etcd is asked at most once in `every_s` seconds."""

    def __init__(self, etcd: Etcd, every_s: float = CHECK_S) -> None:
        self._etcd = etcd
        self._every_s = every_s
        self._space = Space(0, DEFAULT_QUOTA)
        self._read_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the cached result has expired, so that the next call of `read` sends a request to etcd."""
        return time.monotonic() >= self._read_at + self._every_s

    def read(self) -> Space:
        """Return how full etcd is. This call blocks if it asks etcd."""
        if self.is_due:
            self._read_at = time.monotonic()
            self._space = read_space(self._etcd)
        return self._space
