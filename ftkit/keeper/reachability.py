"""Find out whether the other replica groups can connect to this one, and tell the user if they cannot.

The keeper asks a few peers to connect back to this group's addresses (`ftkit.groups.reach`). A new group
requests its first quorum only after that, so a wrong address does not disturb the groups that are training.
The check is repeated when the address changes, and when quorums fail without committing a step.

A connection must work in one direction and fail in the other to count against this group. If it fails in both
directions, the cause may be a partition, and nobody exits.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Mapping

import msgspec

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.model import Record
from ftkit.core.quorum import View
from ftkit.groups.reach import Finding, Outcome, check_with, is_surely_wrong
from ftkit.groups.store import host_of

logger = logging.getLogger(__name__)

NUM_ASKED = 3
REPEAT_S = 2.0
PATIENCE_S = 10.0
"""For how many seconds a group must be unreachable before it exits. A new pod's firewall rules need a moment.

A name that does not resolve gets `timeout` seconds, because DNS caches remember a missing name.
"""
MOST_LOST_S = 600.0
"""A group that has trained for longer than this never exits, because its state would be lost with it."""


class Reachability:
    """The state of one group's checks. All methods run on the keeper's event loop."""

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
        """Prepare the checks. `view` is the keeper's copy of the etcd keys.

        `soon` schedules a call on the event loop. `changed` is called after each check, and `give_up` with a
        message if the group must exit. A group that is not new has lost its keeper, and never exits.
        """
        self._settings, self._view = settings, view
        self._soon, self._changed, self._give_up = soon, changed, give_up
        self._own: Record | None = None
        self._is_held = is_new
        """Whether the first request for a quorum is still held back."""
        self._was_reached = not is_new
        self._is_due = is_new
        """Whether a check is needed as soon as there is a peer to ask."""
        self._is_running = False
        self._next_at = 0.0
        """The earliest time for the next check. It is 0 until the current address has been checked."""
        self._failed: dict[str, tuple[str, Finding]] = {}
        """The peers with which a connection failed in the last check, with their address and the finding."""
        self._unreachable_since: float | None = None
        self._is_at_fault = False
        """Whether every check since `_unreachable_since` has shown that this group's own address is wrong."""
        self._trains_since: float | None = None
        self._offered: Mapping[str, Record] = {}
        self._fruitless = 0
        """The number of quorums that were offered since the last committed step."""

    def offered(self, offer: ev.Offer) -> None:
        """Note that the ranks were offered a quorum."""
        self._offered = offer.records
        self._fruitless += 1
        self._is_due = self._is_due or self._fruitless > 2

    def trains(self) -> None:
        """Note that the group has committed a step in its quorum."""
        self._fruitless = 0
        self._trains_since = self._trains_since or time.monotonic()

    def look(self, own: Record) -> None:
        """Start a check if one is due. `own` is this group's current record."""
        if self._own is not None and own != self._own:
            self._is_due, self._next_at = True, 0.0
        self._own = own
        if not self._is_due or self._is_running or time.monotonic() < self._next_at:
            return
        peers = self._choose(own)
        if peers:
            self._is_running = True
            threading.Thread(target=self._check, args=(own, peers), name="keeper reach", daemon=True).start()
        else:
            self._conclude(own, {}, {})

    def amend(self, want: ev.Want) -> ev.Want | None:
        """Return the request for a quorum with the peers that it must exclude, or None to hold it back."""
        members = self._view.members

        def has_address(name: str, address: str) -> bool:
            return name in members and members[name].rendezvous == address

        apart = {name for name, (address, _) in self._failed.items() if has_address(name, address)}
        if self._is_held:
            # With too few reachable peers, every quorum would fail at once and use up the retries.
            too_few = bool(apart) and len(members) - len(apart) < self._settings.min_replicas
            if not self._next_at or self._unreachable_since is not None or too_few:
                return None
            self._is_held = False
        # The ranks probe the addresses of their last quorum. A peer may have a new address by now.
        moved = {n for n, r in self._offered.items() if n in members and not has_address(n, r.rendezvous)}
        return msgspec.structs.replace(want, unreached=tuple(sorted(apart | set(want.unreached) - moved)))

    def why_held(self) -> str:
        """Return the reason why the group has not requested its first quorum, or "" if there is none."""
        names = ", ".join(sorted(self._failed))
        return f"waiting for a working connection with {names}" if self._is_held and names else ""

    def _choose(self, own: Record) -> dict[str, Record]:
        """Return the peers to ask. Peers on other hosts come first, and then the members of the quorum."""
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
        seated = set() if self._view.quorum is None else {seat.replica_id for seat in self._view.quorum.seats}
        peers.sort(key=lambda r: (_is_neighbor(own, r), r.replica_id not in seated))
        return {record.replica_id: record for record in peers[:NUM_ASKED]}

    def _check(self, own: Record, peers: dict[str, Record]) -> None:
        findings = check_with({name: record.rendezvous for name, record in peers.items()}, own)
        blames_itself = any(f.outcome is Outcome.NOT_BACK for f in findings.values()) and is_surely_wrong(own)
        self._soon(self._conclude, own, peers, findings, blames_itself)

    def _conclude(
        self, own: Record, peers: dict[str, Record], findings: dict[str, Finding], blames_itself: bool = False
    ) -> None:
        now, before = time.monotonic(), self._failed
        self._is_running, self._next_at = False, now + (REPEAT_S if peers else 0.0)
        if own != self._own:  # The address has changed during the check.
            self._next_at = 0.0
            return
        failures = (Outcome.NOT_BACK, Outcome.NO_CONNECTION)
        self._failed = {n: (peers[n].rendezvous, f) for n, f in findings.items() if f.outcome in failures}
        reached = any(
            f.outcome is Outcome.BOTH_WAYS and not _is_neighbor(own, peers[n]) for n, f in findings.items()
        )
        self._was_reached = self._was_reached or reached
        self._is_due = bool(self._failed) or not reached
        refused = {name: found for name, found in findings.items() if found.outcome is Outcome.NOT_BACK}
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

    def _unreachable(self, own: Record, refused: dict[str, Finding], blames_itself: bool) -> None:
        """Report that no peer can connect to this group, and make the group exit if that loses little.

        `blames_itself` means that the group has found its address to be wrong without the help of a peer.
        Only then may a group exit after it has trained, because any number of peers may share a fault (I13).
        """
        now, found = time.monotonic(), next(iter(refused.values()))
        names = ", ".join(sorted(refused))
        message = (
            f"{own.replica_id} cannot be reached by its peers: {names} could not connect "
            f"to {found.address} ({found.error}). {_advice(self._settings, found)}"
        )
        if self._unreachable_since is None:
            self._unreachable_since, self._is_at_fault = now, True
            logger.error("%s", message)
        self._is_at_fault = self._is_at_fault and blames_itself
        patience_s = max(PATIENCE_S, self._settings.timeout if found.is_unknown_name else 0.0)
        since = self._trains_since
        may_exit = since is None or (self._is_at_fault and now - since < MOST_LOST_S)
        if may_exit and not self._was_reached and now - self._unreachable_since >= patience_s:
            self._give_up(message)


def _is_neighbor(own: Record, other: Record) -> bool:
    return own.host == other.host and host_of(own.rendezvous) == host_of(other.rendezvous)


def _advice(settings: Settings, found: Finding) -> str:
    """Return which setting to change. `found.source` is an address that is known to lead to the peer."""
    firewall = "If the address is right, open this host's firewall to the other replicas on all TCP ports"
    if found.source in ("", host_of(found.address)):
        return f"Set FTKIT_BIND to an interface or a subnet that the peers can reach. {firewall}"
    change = "Correct or unset FTKIT_ADVERTISE, and set" if settings.address_rule.advertise else "Set"
    return (
        f"{change} FTKIT_BIND to an address, an interface or a subnet that the peers can reach; this host "
        f"connects to them from {found.source}. {firewall}"
    )


def _describe_pair(own: Record, name: str, found: Finding) -> str:
    """Describe a failed connection for which either side may be responsible."""
    source, target = (name, own.replica_id) if found.outcome is Outcome.NOT_BACK else (own.replica_id, name)
    return (
        f"{source} cannot connect to {target} at {found.address} ({found.error}), so they do not train "
        f"together; {own.replica_id} announces {host_of(own.rendezvous)}. If this lasts, check FTKIT_BIND, "
        "FTKIT_ADVERTISE and the firewall on both hosts"
    )
