"""Notice that the network between two members has failed, although both still reach etcd.

No lease expires in that case, so the members would wait for their collective's timeout. A rank that has
waited for a while therefore probes the hosts of the members that follow it in the quorum. A host's kernel
answers even if its trainer is busy or suspended.

A host is silent if it answers neither a new connection nor the open ones. That only ends the quorum, which
is always safe. The members then test their connections again, and their tickets name the peers that still do
not answer (invariant I6).

A replica probes eight hosts every 2 s, so a job of more than 17 replicas needs up to 2 s longer for each
further 16 to find one failed link.
"""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass

from ftkit.core.model import Quorum
from ftkit.core.rank import Phase
from ftkit.groups.open_connections import still_work
from ftkit.groups.reach import falls_silent
from ftkit.groups.store import host_of
from ftkit.runtime.step.training_step import TrainingStep
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

OVERDUE_S = 1.0
"""After how many seconds of waiting a rank begins to probe."""

REPEAT_S = 2.0
"""The seconds from the start of one probe of a host to the start of the next."""

SILENT_S = 5
"""The seconds that a host gets to answer, unless `lease_ttl` is longer. A full link may delay its answer."""

NUM_PROBED = 8
"""How many probes a rank starts within `REPEAT_S`. With over 17 members, it takes the hosts in turn."""


@dataclass
class _Probe:
    began: float
    is_silent: bool | None = None
    """The result, or None while the probe runs."""


class Partitions:
    """Probes the peers' hosts while this rank waits for them. Only the watchdog's thread calls it."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step
        self._quorums = step.quorums
        self._limit_s = max(SILENT_S, step.quorums.settings.lease_ttl)
        self._probes: dict[str, _Probe] = {}
        """The latest probe of each address. An address never has two probes that are running."""
        self._idle_at = -math.inf
        """The last time at which there was no reason to probe. Earlier probes do not count."""

    def look(self) -> str | None:
        """Start the probes that are due. Return a reason to abort if a host is silent, or else None."""
        quorums = self._quorums
        quorum = self._step.rank.quorum
        now = time.monotonic()
        offer = None if quorum is None else quorums.offers.get(quorum.id)
        if offer is None or self._step.rank.error:
            return None
        since = quorums.waits.read().since
        # No quorum can form without etcd, whereas the collective may still end if the network returns.
        if now - since < OVERDUE_S or quorums.mailbox.silence_s() > self._limit_s:
            self._idle_at = now
            quorums.doubt_network({})
            return None
        own = quorums.settings.replica_id
        since = max(since, self._idle_at)
        addresses = {name: record.rendezvous for name, record in offer.records.items() if name != own}
        names = self._probed(offer.quorum)
        self._start_due([addresses[name] for name in names], since, now)
        probes = {name: self._probes[addresses[name]] for name in names if addresses[name] in self._probes}
        is_late = any(p.is_silent is not False and now - p.began > OVERDUE_S for p in probes.values())
        quorums.doubt_network(addresses if is_late else {})
        silent = [name for name, probe in probes.items() if probe.is_silent and probe.began >= since]
        if not silent:
            return None
        named = ", ".join(f"{name} at {host_of(addresses[name])}" for name in silent)
        why = f"{own} has had no answer from the host of {named} for {self._limit_s} s"
        logger.warning("%s, although etcd answers. The network between the replicas may have failed", why)
        return why

    def _probed(self, quorum: Quorum) -> list[str]:
        """Return the members to probe. A probe tests both directions, so half of them cover all pairs.

        A member whose lease has expired is excluded anyway. A quorum contains a member that this rank has
        reported as unreachable only if it cannot do without it, and aborting would just use up the retries.
        """
        names = [entry.replica_id for entry in quorum.members]
        own = names.index(self._quorums.settings.replica_id)
        known = {*self._quorums.mailbox.suspects(quorum.id)[0], *self._quorums.unreached}
        following = (names[own + 1 :] + names[:own])[: max(NUM_PROBED, len(names) // 2)]
        return [name for name in following if name not in known]

    def _start_due(self, addresses: list[str], since: float, now: float) -> None:
        """Probe the addresses whose last answers are the oldest, for the wait that began at `since`."""
        self._probes = {a: p for a, p in self._probes.items() if p.is_silent is None or p.began >= since}
        num_recent = sum(p.began >= since and now - p.began < REPEAT_S for p in self._probes.values())
        last = {
            address: self._probes.get(address, _Probe(-math.inf, is_silent=False)) for address in addresses
        }
        due = [a for a, probe in last.items() if probe.is_silent is False and now - probe.began >= REPEAT_S]
        for address in sorted(due, key=lambda a: last[a].began)[: max(0, NUM_PROBED - num_recent)]:
            self._probes[address] = _Probe(now)
            start_daemon("ftkit-probe", self._run, address, self._probes[address])

    def _run(self, address: str, probe: _Probe) -> None:
        is_silent = falls_silent(address, self._limit_s)
        # Members that are still meeting depend on new connections.
        probe.is_silent = is_silent and (self._step.rank.phase is Phase.MEETING or not still_work(address))
        logger.debug("probed %s: %s", host_of(address), "silent" if probe.is_silent else "it answers")
