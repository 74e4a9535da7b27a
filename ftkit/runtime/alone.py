"""A keeper's stand-in for a replica group that trains alone: no peers, no etcd, no process beside this one.

For tests and for a debugger (`Manager(alone=True)`). All else is as in a job, so a script runs the same code.
"""

from __future__ import annotations

import math
import time
import uuid

from ftkit.core import events as ev
from ftkit.core.model import Quorum, Record, Seat, number_by_time
from ftkit.keeper import messages as msg
from ftkit.keeper.client import KeeperAddress, KeeperClient


class LoneKeeper(KeeperClient):
    """Answers a rank as a keeper does that sees no other member, at once and on the thread that asks."""

    def start(self) -> None:
        """There is nothing to start."""

    def address(self) -> KeeperAddress:
        """Nobody listens: each rank of the group has a stand-in of its own."""
        return KeeperAddress("", 0, "")

    def connect(self, address: KeeperAddress) -> None:
        """The group is a member of its own job."""
        self._on_message(msg.Welcome(job_token=uuid.uuid4().hex))
        self._on_message(msg.Heartbeat(etcd_age_s=-math.inf))  # it never waits for word from etcd

    def ask_size(self, address: KeeperAddress) -> int:
        """Return 1: there are no other groups."""
        return 1

    def send(self, message: msg.ToKeeper) -> None:
        """Offer a quorum of this group alone to a rank that asks for one, and let it leave."""
        if isinstance(message, ev.Want):
            number = max(message.version.epoch, message.left, message.offered or 0) + 1
            if number > 1 and not message.left:  # from a checkpoint, perhaps not for the first time
                number = max(number, number_by_time(time.time()))
            name = self._settings.replica_id
            seat = Seat(name, self._incarnation, message.version)
            record = Record(replica_id=name, incarnation=self._incarnation)  # there is nobody to reach
            quorum = Quorum(id=number, seats=(seat,), proposer=name, reason="alone")
            self._on_message(ev.Offer(quorum=quorum, records={name: record}))
        elif isinstance(message, ev.Goodbye):
            self._on_message(msg.Gone())

    def close(self, timeout_s: float = 5.0) -> None:
        """Nothing was opened."""
