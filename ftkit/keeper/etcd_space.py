"""Warn in the keeper's log when etcd's database is filling up."""

from __future__ import annotations

import logging

from ftkit.etcd.client import Etcd
from ftkit.etcd.space import SpaceGauge
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

_ALARM = 1000
"""The level of an alarm, which is above that of any size."""


class SpaceWarner:
    """Logs warnings as etcd's database approaches its size limit.

    The first warning comes at 50 % of the limit. More follow at 55 %, 60 % and so on, and at an alarm.
    """

    def __init__(self, etcd: Etcd) -> None:
        self._gauge = SpaceGauge(etcd)
        self._level = 0

    def check(self) -> None:
        """Start a check in a background thread if one is due."""
        if self._gauge.is_due:
            start_daemon("keeper etcd space", self._check)

    def _check(self) -> None:
        space = self._gauge.read()
        if not (space.size or space.alarms):
            return
        before = self._level
        self._level = _ALARM if space.alarms else int(space.fraction * 20)
        if (space.is_low or space.alarms) and self._level > before:
            logger.warning("%s", space.warning)
