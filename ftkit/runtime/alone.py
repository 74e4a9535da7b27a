"""An in-process replacement for the keeper in standalone mode.

`Manager(alone=True)` trains without peers, etcd or a keeper, which is useful for tests and debugging.
Everything else works as in a real job, so the script runs the same code.
"""

from __future__ import annotations

import math
import time
import uuid

from torch.distributed import Store  # type: ignore[attr-defined]

from ftkit.config import launch_pipe
from ftkit.core import events as ev
from ftkit.core.goodput import Totals
from ftkit.core.model import Quorum, QuorumMember, Record, number_by_time
from ftkit.core.protocol import PROTOCOL
from ftkit.keeper import messages as msg
from ftkit.keeper.client import KeeperAddress, KeeperClient
from ftkit.keeper.status_pipe import Alone, StatusWriter


class LoneKeeper(KeeperClient):
    """A stand-in for the connection to the keeper, for training without other replicas.

    It answers each request at once, inside the training process.
    """

    _store: Store | None = None
    _rendezvous = ""

    def meet_ranks(self, store: Store, rendezvous: str) -> None:
        """Agree through `store` with the other ranks, which connect to each other at `rendezvous`."""
        self._store = store
        self._rendezvous = rendezvous
        self._incarnation = self._agree("incarnation", self._incarnation)

    def _agree(self, key: str, value: str) -> str:
        """Return the value that the fastest rank has proposed for `key`."""
        return value if self._store is None else self._store.compare_set(key, "", value).decode()

    def start(self) -> None:
        """Tell a launcher not to wait for a keeper. There is no process to start."""
        pipe, group = launch_pipe()
        StatusWriter(pipe, group).send(Alone(group))

    def address(self) -> KeeperAddress:
        """Return only a secret for the group. No rank connects, because each has its own `LoneKeeper`."""
        return KeeperAddress("", 0, uuid.uuid4().hex)

    def connect(self, address: KeeperAddress) -> None:
        """Start a job whose only member is this replica group."""
        self._on_message(msg.Welcome(job_token=address.secret))
        self._on_message(msg.Stored(Totals(), run=""))
        # so that the rank never waits to hear from etcd
        self._on_message(msg.Heartbeat(etcd_age_s=-math.inf))

    def ask_size(self, address: KeeperAddress) -> int:
        """Return 1, because there are no other replica groups."""
        return 1

    def ask_setup(self, address: KeeperAddress, question: msg.AskSetup) -> msg.SetupStatus:
        """Let this replica group write, and wait only for its own ranks."""
        if self._store is not None and question.barriers:
            keys = [f"barrier/{question.barriers}/{rank}" for rank in range(self._settings.group_world_size)]
            self._store.set(keys[self._rank], "")
            if not self._store.check(keys):
                return msg.SetupStatus(writes=True, waits_for="the other ranks")
        return msg.SetupStatus(writes=True, value=question.value)

    def send(self, message: msg.ToKeeper) -> None:
        """Answer a message as the keeper would.

        The answer to a join request is a quorum that has only this replica group. A request to leave is
        confirmed.
        """
        if isinstance(message, ev.Want):
            number = max(message.version.epoch, message.left, message.offered or 0) + 1
            # A job may resume from the same checkpoint several times.
            if message.resumed or (number > 1 and not message.left):
                now = self._agree(f"time/{number}", str(time.time()))
                number = max(number, number_by_time(float(now)))
            name = self._settings.replica_id
            entry = QuorumMember(name, self._incarnation, message.version)
            record = Record(
                replica_id=name, incarnation=self._incarnation, rendezvous=self._rendezvous, protocol=PROTOCOL
            )
            quorum = Quorum(id=number, members=(entry,), proposer=name, reason="alone")
            self._on_message(ev.Offer(quorum=quorum, records={name: record}))
        elif isinstance(message, msg.WhoRemains):
            self._on_message(msg.Remaining(message.number, (self._settings.replica_id,), 0.0))
        elif isinstance(message, ev.Goodbye):
            self._on_message(msg.Gone())

    def close(self, timeout_s: float = 5.0) -> None:
        """Do nothing, because no connection was opened."""
