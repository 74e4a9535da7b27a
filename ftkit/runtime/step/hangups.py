"""Notice a peer that has died with its keeper, while the script still computes.

No proof of such a death reaches etcd, so the survivors would learn of it only in their next collective.
However, the peer's connection for votes closes at once. The survivors can then regroup during their passes.

A closed connection alone is no reason to abort. Unless the peer also refuses new connections, the next quorum
must wait for its lease, and a salvage that began now would give up before that.
"""

from __future__ import annotations

import time

from ftkit.core.plane import plane_of
from ftkit.core.rank import Phase
from ftkit.groups.reach import refusing
from ftkit.runtime.step.training_step import TrainingStep
from transport.threads import start_daemon

CLOSING_S = 0.02
"""How many seconds a dying process gets to close its other sockets."""


class Hangups:
    """Probes the peers that have closed their connections for votes, at most once in each quorum."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step
        self._quorums = step.quorums
        self._probed_in = 0
        self._refused: tuple[int, tuple[str, ...]] = (0, ())
        """The quorum of the last probe, and the members that have refused it."""

    def look(self, *, has_hangup: bool) -> None:
        """Probe a peer that has hung up, and abort if it is dead. The watchdog calls this regularly."""
        rank = self._step.rank
        connections = self._quorums.connections
        settings = self._quorums.settings
        quorum = rank.quorum
        if quorum is None or rank.error or rank.phase is not Phase.COMPUTING or self._step.in_background:
            return
        refused_in, dead = self._refused
        if dead and refused_in == quorum.id:
            self._step.abort(quorum.id, f"{', '.join(dead)} closed all connections")
        closed = connections.votes.hung_up() if has_hangup else []
        offer = self._quorums.offers.get(quorum.id)
        if not closed or offer is None or rank.quorum is not quorum or self._probed_in == quorum.id:
            return
        self._probed_in = quorum.id
        plane = plane_of(quorum, offer.records, settings.replica_id, settings.group_rank, connections.copies)
        names = {quorum.members[plane.group_of(peer, len(quorum.members))].replica_id for peer in closed}
        addresses = {name: offer.records[name].rendezvous for name in names - {settings.replica_id}}
        start_daemon("ftkit-probe", self._probe, quorum.id, addresses)

    def _probe(self, quorum_id: int, addresses: dict[str, str]) -> None:
        time.sleep(CLOSING_S)
        self._refused = quorum_id, refusing(addresses)
