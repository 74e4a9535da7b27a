"""Tests of the connections between a quorum's members, and of aborting them."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Any

import pytest

from ftkit.config import Settings
from ftkit.core.model import FRESH, Quorum, Record, Seat
from ftkit.errors import Aborted
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.store import RendezvousStore
from ftkit.runtime.connections import Connections


class Slow(Connections):
    """Connections whose setup is slow, as in a huge quorum, so that the quorum ends in the meantime."""

    def _place(self, *arguments: Any) -> Any:
        self.abort("b has died")
        return super()._place(*arguments)


def test_a_rank_does_not_wait_for_the_members_of_an_ended_quorum() -> None:
    settings = Settings.resolve(
        {}, etcd="http://127.0.0.1:1", job="j", replica_id="a", rendezvous_timeout=20.0
    )
    seats = tuple(Seat(name, "1", FRESH) for name in "ab")
    with RendezvousStore() as store, closing(Slow(settings, ProcessGroupGloo())) as connections:
        records = {name: Record(replica_id=name, incarnation="1", rendezvous=store.address) for name in "ab"}
        connections.allow_meeting()
        begun = time.monotonic()
        with pytest.raises(Aborted, match="b has died"):
            connections.meet(Quorum(id=1, seats=seats), records)
        assert time.monotonic() - begun < 10
