"""Find the members that have died together with their keeper, so that nobody waits for their leases.

If a container or a scheduler's job is killed as a whole, no keeper is left to write the proof of death. The
survivors' collective fails at once, but their next quorum would wait for the dead member's ticket. While it
does, a proposer connects to the rendezvous port of each awaited member, and reports those that refuse. The
kernel accepts connections for a busy or suspended process, so such a member is not reported. Neither is a
host that does not answer at all, because a slow network looks the same.
"""

from __future__ import annotations

import asyncio
import logging

from ftkit.core import events as ev
from ftkit.core.quorum import quorum_id
from ftkit.groups.reach import MOST, refusing
from ftkit.keeper.core_driver import CoreDriver
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

FIRST_S = 0.03
"""The seconds from a request for a quorum to the first probe. Most tickets and proofs arrive before it."""


class Absentees:
    """Probes the members for which the next quorum waits. Use it only on the keeper's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, core: CoreDriver) -> None:
        self._loop, self._core = loop, core
        self._is_running = False

    def look(self) -> None:
        """Start a probe on a background thread, if this keeper waits for members."""
        # An address with a token belongs to a store of ftkit, which listens as long as its group lives.
        addresses = {r.replica_id: r.rendezvous for r in self._core.member.awaited() if "#" in r.rendezvous}
        # A refusal changes nothing until most members have asked, so a large job is not probed before that.
        if 0 < len(addresses) <= MOST and not self._is_running:
            self._is_running, number = True, quorum_id(self._core.seen)
            start_daemon("keeper probe", self._probe, number, addresses)

    def _probe(self, number: int, addresses: dict[str, str]) -> None:
        self._loop.call_soon_threadsafe(self._report, ev.Refusing(number, frozenset(refusing(addresses))))

    def _report(self, event: ev.Refusing) -> None:
        self._is_running = False
        for name in sorted(event.replica_ids - self._core.seen.refusing):
            logger.info("%s refuses connections, so it has probably died with its keeper", name)
        self._core.feed_now(event)
