"""Find out how full etcd's database is, and warn long before etcd refuses writes.

etcd keeps every old value of a key until its history is compacted, and by default it never compacts. A
database that reaches its quota stops all jobs that use it. ftkit does not compact the history itself, because
other applications may depend on it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time

from ftkit.errors import EtcdError
from ftkit.etcd import metrics
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd

DEFAULT_QUOTA = 2 << 30
WARNING_FRACTION = 0.5
CHECK_S = 60.0
REMEDY = (
    "run `etcdctl compact <revision>` (see `etcdctl endpoint status -w json`) and `etcdctl defrag "
    "--cluster`; start etcd with `--auto-compaction-retention=1h`, so that it does not fill up again"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Space:
    """The current size of an etcd server's database and its quota, both in bytes.

    The server refuses writes once the size reaches the quota.
    """

    size: int
    quota: int
    """The server's quota, or etcd's default if the server does not report one."""

    @property
    def fraction(self) -> float:
        """The part of the quota that is used, where 1 means full."""
        return self.size / self.quota

    @property
    def is_low(self) -> bool:
        """Whether so little space is left that an operator should act."""
        return self.fraction >= WARNING_FRACTION

    def __str__(self) -> str:
        used, quota = self.size / 2**20, self.quota / 2**20
        return f"etcd's database uses {self.fraction:.0%} of its quota ({used:.1f} of {quota:.0f} MiB)"

    @property
    def warning(self) -> str:
        """A message that says how full etcd is and how to free space, or "" if there is enough space."""
        return f"{self}, and a full etcd stops the job: {REMEDY}" if self.is_low else ""


def read_space(etcd: Etcd) -> Space | None:
    """Return the database size and quota of the connected etcd server, or None if it reports no size."""
    text = metrics.page(etcd.settings, etcd.channel.endpoint, "/metrics")
    size = metrics.number(text, metrics.SIZE)
    if not size:
        with contextlib.suppress(EtcdError):
            size = etcd.channel.call(lambda c: c.maintenancestub.Status, rpc.StatusRequest()).dbSize
    quota = metrics.number(text, metrics.QUOTA) or DEFAULT_QUOTA
    return Space(size, quota) if size else None


class SpaceGauge:
    """Caches the result of `read_space`, so that etcd is asked at most once a minute."""

    def __init__(self, etcd: Etcd) -> None:
        self._etcd = etcd
        self._space: Space | None = None
        self._read_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the cached result has expired, so that the next call of `read` sends a request to etcd."""
        return time.monotonic() >= self._read_at + CHECK_S

    def read(self) -> Space | None:
        """Return how full etcd is, or None if that is unknown. This call blocks if it asks etcd."""
        if self.is_due:
            self._read_at = time.monotonic()
            self._space = read_space(self._etcd)
        return self._space
