"""Check that the other replica groups can connect to this group, and tell the user if they cannot.

The check runs in the keeper, which is the group's helper process. The keeper asks a few other groups (peers)
to open a connection to this group's addresses. `ftkit.groups.reach` implements these requests.

A new group asks to join the training only after the first check. A wrong address therefore does not disturb
the groups that are already training. The check is repeated when this group's address changes. It is also
repeated when several attempts to train together fail without committing a step.

This group is considered unreachable only if it can connect to a peer, but the peer cannot connect back. A
failure in both directions may be a network partition, so no group exits because of it.

A replica that has already trained may hold the only copy of the state, so it exits only if its address is
certainly wrong and it has trained for less than 10 minutes. An address is certainly wrong if it is on
loopback, or if the replica cannot connect to it either. Otherwise the replica logs the error and keeps
training, and its peers wait.

A replica never exits if a peer has been able to connect to it earlier, because its address is then right and
the network has failed. The replicas that can reach each other continue, and the others rejoin after the
repair. A firewall that rejects connections makes a live replica look like a killed container. Its peers may
then continue without it, until it rejoins.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Mapping

import msgspec

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.model import Record
from ftkit.core.quorum import View
from ftkit.groups.reach import ProbeResult, ReachResult, check_with, is_surely_wrong
from ftkit.groups.store import host_of
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

NUM_ASKED = 3
REPEAT_S = 2.0
PATIENCE_S = 10.0
"""How many seconds a replica group must stay unreachable before it exits.

The delay gives the firewall rules of a new pod time to take effect. If the group's host name does not
resolve, the delay is at least the `timeout` setting. The reason is that DNS caches remember failed lookups.
"""
MOST_LOST_S = 600.0
"""The most seconds of training that an unreachable replica group may lose by exiting.

A group that has trained for longer keeps running despite its wrong address, so that its training state is not
lost.
"""


class Reachability:
    """Checks whether other replica groups can connect to this group, and acts on the result.

    This class is not thread-safe. Use it only on the event loop of the keeper.
    """

    def __init__(
        self,
        settings: Settings,
        view: View,
        *,
        is_new: bool,
        soon: Callable[..., None],
        changed: Callable[[], None],
        give_up: Callable[[str], None],
    ) -> None:
        """Prepare the checks.

        Args:
            settings: The job's settings.
            view: The local copy of the job's etcd keys.
            is_new: Whether the replica group has just started. It is False if the group was already running
                and only its helper process (the keeper) was restarted. Such a group is never told to exit.
            soon: Schedules a function call on the event loop.
            changed: Called after each check.
            give_up: Called with an error message if the group must exit.
        """
        self._settings = settings
        self._view = view
        self._soon = soon
        self._changed = changed
        self._give_up = give_up
        self._own: Record | None = None
        self._is_held = is_new
        """Whether this new group must still wait before it asks to join the training. See `amend`."""
        self._was_reached = not is_new
        self._is_due = is_new
        """Whether a reachability check is needed. It stays True while there is no peer to check with."""
        self._is_running = False
        self._next_at = 0.0
        """The earliest time for the next check. It is 0 until the current address has been checked."""
        self._failed: dict[str, tuple[str, ReachResult]] = {}
        """The peers for which the last check found a connection failure, in either direction.

        Maps the peer's replica id to the peer's address and the result of the check.
        """
        self._unreachable_since: float | None = None
        self._is_at_fault = False
        """Whether this group has confirmed by itself that its address is wrong.

        A loopback address is an example. Every check since `_unreachable_since` must have confirmed the
        fault.
        """
        self._trains_since: float | None = None
        self._offered: Mapping[str, Record] = {}
        self._fruitless = 0
        """The number of quorums that the ranks have been offered since they last committed a step.

        Repeated attempts without progress suggest a network problem, so the third attempt triggers a check.
        """

    def offered(self, offer: ev.Offer) -> None:
        """Record that the ranks were given a new quorum, which is the set of replicas to train with."""
        self._offered = offer.records
        self._fruitless += 1
        self._is_due = self._is_due or self._fruitless > 2

    def trains(self) -> None:
        """Record that this group has committed a step with its current peers."""
        self._fruitless = 0
        self._trains_since = self._trains_since or time.monotonic()

    def look(self, own: Record) -> None:
        """Start a check on a background thread if one is due.

        `own` is this group's membership record, which contains its addresses. A change of the record makes a
        new check due.
        """
        if self._own is not None and own != self._own:
            self._is_due = True
            self._next_at = 0.0
        self._own = own
        if not self._is_due or self._is_running or time.monotonic() < self._next_at:
            return
        peers = self._choose(own)
        if peers:
            self._is_running = True
            start_daemon("keeper reach", self._check, own, peers)
        else:
            self._conclude(own, {}, {})

    def amend(self, want: ev.Want) -> ev.Want | None:
        """Add the unreachable peers to this group's request for a quorum, and return the request.

        The next quorum will not contain both this group and one of those peers.

        The result is None if a new group must not send its first request yet. The group waits until its first
        reachability check has finished. It also waits while it is unreachable, or while too few of its peers
        are reachable.
        """
        members = self._view.members

        def has_address(name: str, address: str) -> bool:
            return name in members and members[name].rendezvous == address

        apart = {name for name, (address, _) in self._failed.items() if has_address(name, address)}
        if self._is_held:
            # With too few reachable peers, every quorum would fail at once and use up the retries.
            needed = max(self._settings.min_replicas, want.planned_replicas * want.needs_all)
            too_few = bool(apart) and len(members) - len(apart) < needed
            if not self._next_at or self._unreachable_since is not None or too_few:
                return None
            self._is_held = False
        # The ranks probe the addresses of their last quorum. A peer may have a new address by now.
        moved = {n for n, r in self._offered.items() if n in members and not has_address(n, r.rendezvous)}
        return msgspec.structs.replace(want, unreached=tuple(sorted(apart | set(want.unreached) - moved)))

    def why_held(self) -> str:
        """Explain why this new group has not yet asked to join the training.

        The message names the peers with which a connection has failed. It is empty if the group is not
        waiting for such a connection.
        """
        names = ", ".join(sorted(self._failed))
        return f"waiting for a working connection with {names}" if self._is_held and names else ""

    def _choose(self, own: Record) -> dict[str, Record]:
        """Choose up to `NUM_ASKED` peers that will be asked to connect to this group.

        Peers on other hosts are preferred. Among those, peers that are currently training are preferred.
        """
        if "#" not in own.rendezvous:  # Only a store with a token answers.
            return {}
        # A peer on this host and at this address proves nothing, unless the address leads somewhere else.
        is_direct = self._settings.advertise == self._settings.bind
        peers = [
            record
            for record in self._view.members.values()
            if record.replica_id != own.replica_id and "#" in record.rendezvous
            if not (is_direct and _is_neighbor(own, record))
        ]
        random.shuffle(peers)
        in_quorum = (
            set() if self._view.quorum is None else {entry.replica_id for entry in self._view.quorum.members}
        )
        peers.sort(key=lambda r: (_is_neighbor(own, r), r.replica_id not in in_quorum))
        return {record.replica_id: record for record in peers[:NUM_ASKED]}

    def _check(self, own: Record, peers: dict[str, Record]) -> None:
        findings = check_with({name: record.rendezvous for name, record in peers.items()}, own)
        blames_itself = any(f.outcome is ProbeResult.NOT_BACK for f in findings.values()) and is_surely_wrong(
            own
        )
        self._soon(self._conclude, own, peers, findings, blames_itself)

    def _conclude(
        self,
        own: Record,
        peers: dict[str, Record],
        findings: dict[str, ReachResult],
        blames_itself: bool = False,
    ) -> None:
        now = time.monotonic()
        before = self._failed
        self._is_running, self._next_at = False, now + (REPEAT_S if peers else 0.0)
        if own != self._own:  # The address has changed during the check.
            self._next_at = 0.0
            return
        failures = (ProbeResult.NOT_BACK, ProbeResult.NO_CONNECTION)
        self._failed = {n: (peers[n].rendezvous, f) for n, f in findings.items() if f.outcome in failures}
        reached = any(
            f.outcome is ProbeResult.BOTH_WAYS and not _is_neighbor(own, peers[n])
            for n, f in findings.items()
        )
        self._was_reached = self._was_reached or reached
        self._is_due = bool(self._failed) or not reached
        refused = {name: found for name, found in findings.items() if found.outcome is ProbeResult.NOT_BACK}
        if refused and not reached:
            self._unreachable(own, refused, blames_itself)
        else:
            if reached and self._unreachable_since is not None:
                logger.warning("%s can now be reached at %s", own.replica_id, host_of(own.rendezvous))
            self._unreachable_since = None
            for name, (_, found) in self._failed.items():
                if name not in before:
                    logger.warning("%s", _describe_pair(own, name, found))
        self._changed()

    def _unreachable(self, own: Record, refused: dict[str, ReachResult], blames_itself: bool) -> None:
        """Log that the peers cannot connect to this group, and make the group exit if that is safe.

        `refused` holds the results of the peers that failed to connect. `blames_itself` is True if this group
        has also tested its own address and found it to be wrong.

        A group that has already trained may exit only if `blames_itself` is True. The peers' results alone
        are not enough, because all of those peers may have the same fault (invariant I13).
        """
        now = time.monotonic()
        found = next(iter(refused.values()))
        names = ", ".join(sorted(refused))
        message = (
            f"{own.replica_id} cannot be reached by its peers: {names} could not connect "
            f"to {found.address} ({found.error}). {_advice(self._settings, found)}"
        )
        if self._unreachable_since is None:
            self._unreachable_since = now
            self._is_at_fault = True
            logger.error("%s", message)
        self._is_at_fault = self._is_at_fault and blames_itself
        patience_s = max(PATIENCE_S, self._settings.timeout if found.is_unknown_name else 0.0)
        since = self._trains_since
        may_exit = since is None or (self._is_at_fault and now - since < MOST_LOST_S)
        if may_exit and not self._was_reached and now - self._unreachable_since >= patience_s:
            self._give_up(message)


def _is_neighbor(own: Record, other: Record) -> bool:
    return own.host == other.host and host_of(own.rendezvous) == host_of(other.rendezvous)


def _advice(settings: Settings, found: ReachResult) -> str:
    """Return the advice for the user on how to make this group reachable.

    The advice may mention `found.source`. That is the local address from which this host has connected to the
    peer, so it is a likely value for `FTKIT_BIND`.
    """
    firewall = "If the address is right, open this host's firewall to the other replicas on all TCP ports"
    if found.source in ("", host_of(found.address)):
        return f"Set FTKIT_BIND to an interface or a subnet that the peers can reach. {firewall}"
    change = "Correct or unset FTKIT_ADVERTISE, and set" if settings.address_rule.advertise else "Set"
    return (
        f"{change} FTKIT_BIND to an address, an interface or a subnet that the peers can reach; this host "
        f"connects to them from {found.source}. {firewall}"
    )


def _describe_pair(own: Record, name: str, found: ReachResult) -> str:
    """Return the warning for a failed connection between this group and the peer `name`.

    The warning tells the user to check both hosts, because either one may be misconfigured.
    """
    source, target = (
        (name, own.replica_id) if found.outcome is ProbeResult.NOT_BACK else (own.replica_id, name)
    )
    return (
        f"{source} cannot connect to {target} at {found.address} ({found.error}), so they do not train "
        f"together. The advertised address of {own.replica_id} is {host_of(own.rendezvous)}. If this "
        "persists, check FTKIT_BIND, FTKIT_ADVERTISE and the firewall on both hosts"
    )
