"""Warn in the keeper's log when etcd's database is filling up."""

from __future__ import annotations

import logging
import threading

from ftkit.etcd.client import Etcd
from ftkit.etcd.space import SpaceGauge

logger = logging.getLogger(__name__)


class SpaceWarner:
    """Logs warnings as etcd's database approaches its size limit.

    The first warning comes at 50 % of the limit. Further warnings follow at 55 %, 60 % and so on.
    """

    def __init__(self, etcd: Etcd) -> None:
        self._gauge = SpaceGauge(etcd)
        self._level = 0

    def check(self) -> None:
        """Start a check in a background thread if one is due."""
        if self._gauge.is_due:
            threading.Thread(target=self._check, name="keeper etcd space", daemon=True).start()

    def _check(self) -> None:
        space = self._gauge.read()
        if space is None:
            return
        before, self._level = self._level, int(space.fraction * 20)
        if space.is_low and self._level > before:
            logger.warning("%s", space.warning)
