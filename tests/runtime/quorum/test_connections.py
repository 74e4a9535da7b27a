"""Tests of the connections between a quorum's members, and of aborting them."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import product
from typing import Any

import pytest
import torch

from ftkit.config import Settings
from ftkit.core.model import FRESH, Quorum, QuorumMember, Record
from ftkit.errors import Aborted, GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.store import RendezvousStore
from ftkit.runtime.quorum.connections import Connections


class Slow(Connections):
    """Connections whose setup is slow, as in a huge quorum, so that the quorum ends in the meantime."""

    def _place(self, *arguments: Any) -> Any:
        self.abort("b has died")
        return super()._place(*arguments)


def test_a_rank_does_not_wait_for_the_members_of_an_ended_quorum() -> None:
    settings = Settings.resolve(
        {}, etcd="http://127.0.0.1:1", job="j", replica_id="a", rendezvous_timeout=20.0
    )
    entries = tuple(QuorumMember(name, "1", FRESH) for name in "ab")
    with RendezvousStore() as store, closing(Slow(settings, ProcessGroupGloo())) as connections:
        records = {name: Record(replica_id=name, incarnation="1", rendezvous=store.address) for name in "ab"}
        connections.allow_meeting()
        begun = time.monotonic()
        with pytest.raises(Aborted, match="b has died"):
            connections.meet(Quorum(id=1, members=entries), records)
        assert time.monotonic() - begun < 10


class LikeNccl(ProcessGroupGloo):
    """A gloo group that ftkit treats as NCCL, and that counts how often it was prepared."""

    takes_host_tensors = False
    num_prepared = 0
    has_room = True

    def _build_ahead(self, attempt: Any) -> Any:
        self.num_prepared += 1
        if not self.has_room:
            raise RuntimeError("out of memory")
        return super()._build_ahead(attempt)


class Pair:
    """Two members in one process, which go through planned quorums together."""

    def __init__(self, store: str) -> None:
        self.groups = [LikeNccl(), LikeNccl()]
        self.members = [
            Connections(Settings.resolve({}, etcd="http://127.0.0.1:1", job="j", replica_id=name), group)
            for name, group in zip("ab", self.groups, strict=True)
        ]
        self._records = {name: Record(replica_id=name, incarnation="1", rendezvous=store) for name in "ab"}
        self._id = 1

    def change(self) -> list[BaseException | None]:
        """Prepare and enter the next quorum, run an all-reduce in it, and return each member's error."""
        self._id += 1
        quorum = Quorum(id=self._id, after=1, members=tuple(QuorumMember(name, "1", FRESH) for name in "ab"))

        def enter(member: Connections) -> None:
            member.allow_meeting()
            member.meet_ahead(quorum, self._records)
            member.meet(quorum, self._records)
            member.form(quorum, self._records)
            one = torch.ones(1)
            member.reduce(one).wait()
            assert one.item() == 2

        with ThreadPoolExecutor() as pool:
            return [done.exception() for done in [pool.submit(enter, member) for member in self.members]]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with RendezvousStore() as store:
        made = Pair(store.address)
        yield made
        for member in made.members:
            member.close()


def test_a_group_is_prepared_only_if_all_members_can_prepare_it(pair: Pair) -> None:
    """A member that prepares would otherwise wait in vain for a member that cannot."""
    assert pair.change() == [None, None]
    assert [group.num_prepared for group in pair.groups] == [1, 1]
    pair.members[1]._settings = replace(pair.members[1]._settings, group_world_size=2)
    assert pair.change() == [None, None]
    assert [group.num_prepared for group in pair.groups] == [1, 1]


def test_a_gloo_group_is_prepared_too(pair: Pair) -> None:
    """Its mesh takes longer to connect with each member, which a short step cannot hide."""
    for group in pair.groups:
        group.takes_host_tensors = True
    assert pair.change() == [None, None]
    assert [group.num_prepared for group in pair.groups] == [1, 1]


@pytest.mark.parametrize("num_members", [1, 3, 17, 64])
def test_the_members_take_turns_as_the_hosts_of_the_rendezvous(num_members: int) -> None:
    """One thread of the first member would otherwise serve two connections for every rank of the job."""
    names, num_ranks = [f"m{number:02}" for number in range(num_members)], 8
    quorum = Quorum(id=1, members=tuple(QuorumMember(name, "1", FRESH) for name in names))
    records = {name: Record(replica_id=name, incarnation="1", rendezvous=name) for name in names}
    places = set()
    for name, rank in product({names[0], names[-1]}, range(num_ranks)):
        settings = replace(Settings.resolve({}, replica_id=name), group_world_size=num_ranks, group_rank=rank)
        with closing(Connections(settings, ProcessGroupGloo())) as connections:
            places |= {connections._place(quorum, records, purpose)[1:] for purpose in ("votes", "data")}
    assert len(places) == 2 * num_ranks, "the members agree on each store"
    load = Counter(store for store, _ in places)
    assert max(load.values()) == math.ceil(2 * num_ranks / num_members)
    assert load[names[0]] == 2 * num_ranks // num_members


def test_members_that_cannot_hold_two_groups_change_the_quorum_without_preparing(pair: Pair) -> None:
    """No replica could ever join if the members kept trying to prepare."""
    for group in pair.groups:
        group.has_room = False
    for _ in range(2):
        assert all(isinstance(error, GroupError) for error in pair.change())
    assert pair.change() == [None, None]


def test_a_launch_that_blocks_in_nccl_counts_as_waiting_for_peers() -> None:
    """The watchdog would otherwise take a slow first connection for a hang of this replica."""
    seen = []

    class Connecting(LikeNccl):
        def allreduce(self, tensor: torch.Tensor) -> Any:
            seen.extend(connections.waiting_since())

    with closing(Connections(Settings.resolve({}), Connecting())) as connections:
        began = time.monotonic()
        connections.reduce(torch.ones(1))
        assert seen[0] >= began
        assert not any(connections.waiting_since())
