"""A large job stores its quorums as deltas, and every reader still gets the whole quorum."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from ftkit.core import events as ev
from ftkit.core.model import Policy, Quorum, QuorumMember, Version
from ftkit.dashboard.board import Board
from ftkit.dashboard.job import read
from ftkit.dashboard.overview import overview
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.etcd_watcher import EtcdWatcher
from ftkit.keeper.etcd_writer import EtcdWriter
from tests.conftest import wait_until


def quorum(number: int, size: int = 1000) -> Quorum:
    """Return a quorum that lacks one replica, which is in the quorums with other numbers."""
    members = [QuorumMember(f"t{i:04d}", f"{i:032d}", Version(number, 7)) for i in range(size) if i != number]
    return Quorum(id=number, members=tuple(members), time=1.0)


class Scene:
    """A job whose first quorum is stored whole, as earlier releases store every quorum."""

    def __init__(self, etcd: Etcd, job: str, stack: ExitStack) -> None:
        self.etcd, self.keys, self.stack = etcd, JobKeys(job), stack
        etcd.put(self.keys.quorum, encode(quorum(1)))

    def propose(self, new: Quorum, replaces: Quorum) -> bool:
        posted: list[Any] = []
        lease = LeaseKeeper(self.etcd, 10, 3.0, lambda: None, posted.append)
        revision = self.etcd.get(self.keys.quorum).mod_revision
        writer = EtcdWriter(self.etcd, self.keys, "a", "1", lease, posted.append)
        writer._put_quorum(ev.PutQuorum(new, revision, replaces=replaces))
        return not posted

    def watch(self) -> tuple[EtcdWatcher, list[Any]]:
        heard: list[Any] = []

        def post(event: Any) -> None:
            if getattr(event, "section", "") == "epoch":
                heard.append(event)

        watcher = EtcdWatcher(self.etcd, self.keys, "a", post)
        watcher.start()
        self.stack.callback(watcher.close)
        wait_until(lambda: heard)
        return watcher, heard


@pytest.fixture
def scene(etcd_url: str, job: str) -> Iterator[Scene]:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd, ExitStack() as stack:
        yield Scene(etcd, job, stack)


def test_a_change_among_a_thousand_members_sends_each_keeper_a_few_bytes(scene: Scene) -> None:
    _, heard = scene.watch()
    for number in (2, 3):
        assert scene.propose(quorum(number), quorum(number - 1))
        assert len(scene.etcd.get(scene.keys.quorum).value) < 300
    wait_until(lambda: len(heard) == 3)
    assert [event.value for event in heard[1:]] == [quorum(2), quorum(3)]
    assert scene.watch()[1] == [ev.Listed("epoch", (heard[-1],))], "a new keeper sees the same revision"


def test_a_keeper_with_another_previous_quorum_reads_the_whole_one(scene: Scene) -> None:
    watcher, heard = scene.watch()
    watcher._quorum = quorum(9)
    assert scene.propose(quorum(2), quorum(1))
    wait_until(lambda: len(heard) == 2)
    assert heard[1].found[0].value == quorum(2)


def test_a_proposal_replaces_only_the_delta_that_its_proposer_has_seen(scene: Scene) -> None:
    """In an etcd that has lost its data, another quorum may have the same id and revision."""
    assert scene.propose(quorum(2), quorum(1))
    assert not scene.propose(quorum(3), quorum(2, size=999))


@pytest.mark.parametrize("size", [2, 1000])
def test_the_commands_show_the_whole_quorum_also_after_the_job_has_shrunk(
    scene: Scene, job: str, size: int
) -> None:
    assert scene.propose(quorum(2), quorum(1))
    assert scene.propose(quorum(3, size), quorum(2))
    found = read(scene.etcd, job)
    assert (found.quorum, found.broken) == (quorum(3, size), [])
    assert overview(scene.etcd, job).step == 7
    board = Board(job, Policy())
    keys, _ = scene.etcd.range(*board.range)
    assert board.untold(keys)[1] == scene.keys.timeline_of(4)
    board.listed(keys, (), 1.0)
    assert [span.epoch for span in board.timeline.spans] == [3]
