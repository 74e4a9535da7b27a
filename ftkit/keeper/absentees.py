"""Find the members that have died together with their keeper, so that nobody waits for their leases.

If a container or a scheduler's job is killed as a whole, no keeper is left to write the proof of death. The
survivors' collective fails at once, but their next quorum would wait for the dead member's ticket. While it
does, a proposer connects to the rendezvous port of the awaited members, and reports those that refuse. The
kernel accepts connections for a busy or suspended process, so such a member is not reported. Neither is a
host that does not answer at all, because a slow network looks the same.

The quorum must wait for any member that accepts. A proposer therefore probes a few members, and the next few
only after those have asked or refused. Few members are left by then, however large the job is.
"""

from __future__ import annotations

import asyncio
import logging
import random

from ftkit.core import events as ev
from ftkit.core.quorum import NUM_PROPOSERS, quorum_id
from ftkit.groups.reach import MOST, refusing
from ftkit.keeper.core_driver import CoreDriver
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

FIRST_S = 0.03
"""The seconds from a request for a quorum to the first probe. Most tickets and proofs arrive before it."""

FEW = 4
"""How many members a probe covers at first. It covers two more for each member that has refused."""


class Absentees:
    """Probes the members for which the next quorum waits. Use it only on the keeper's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, core: CoreDriver) -> None:
        self._loop = loop
        self._core = core
        self._is_running = False
        self._unheard: set[str] = set()
        """The members of the last probe that have neither asked for a quorum nor refused."""
        self._has_more = False
        """Whether the last probe has left out members that a further one would cover."""

    def look(self) -> None:
        """Start a probe on a background thread, if this keeper waits for members."""
        if self._is_running:
            return
        refused = self._core.seen.refusing
        # An address with a token belongs to a store of ftkit, which listens as long as its group lives.
        awaited = [record for record in self._core.member.awaited() if "#" in record.rendezvous]
        # The other proposers come first. The rest is shuffled, because tickets may arrive in the same order.
        first = awaited[: NUM_PROPOSERS - 1]
        rest = awaited[NUM_PROPOSERS - 1 :]
        awaited = first + random.sample(rest, len(rest))
        # Each report replaces the last, so it must cover the members that have refused.
        awaited.sort(key=lambda record: record.replica_id not in refused)
        addresses = {r.replica_id: r.rendezvous for r in awaited[: min(FEW + 2 * len(refused), MOST)]}
        self._unheard = set(addresses)
        self._has_more = len(refused) < len(addresses) < len(awaited)
        if addresses:
            self._is_running = True
            start_daemon("keeper probe", self._probe, quorum_id(self._core.seen), addresses)

    def heard(self, *names: str) -> None:
        """Note that members have asked or refused. Probe the next ones after all of the last probe have."""
        self._unheard.difference_update(names)
        if self._has_more and not self._unheard:
            self.look()

    def _probe(self, number: int, addresses: dict[str, str]) -> None:
        self._loop.call_soon_threadsafe(self._report, ev.Refusing(number, frozenset(refusing(addresses))))

    def _report(self, event: ev.Refusing) -> None:
        self._is_running = False
        for name in sorted(event.replica_ids - self._core.seen.refusing):
            logger.info("%s refuses connections, so it has probably died with its keeper", name)
        self._core.feed_now(event)
        self.heard(*event.replica_ids)
