"""The thread that writes to etcd, and what it spares an etcd that is late."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Abort, Departed, Quorum, Record, Seat, Ticket
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.etcd_writer import EtcdWriter
from tests.conftest import wait_until

RECORD = Record(replica_id="a", incarnation="1")


class LateEtcd(Etcd):
    """Begins a transaction when it is let, and then carries it out for real."""

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.begun = threading.Semaphore(0)
        self.let = threading.Semaphore(0)

    def txn(self, *arguments: Any, **more: Any) -> Any:
        self.begun.release()
        assert self.let.acquire(timeout=15)
        return super().txn(*arguments, **more)


class Scene:
    """A writer that has begun to put the member's keys."""

    def __init__(self, etcd: LateEtcd, job: str) -> None:
        self.etcd, self.keys = etcd, JobKeys(job)
        self.told: list[ev.Event] = []
        self.lease = LeaseKeeper(etcd, 10, 3.0, lambda: None, self.fail)
        self.writer = EtcdWriter(etcd, self.keys, "a", "1", self.lease, self.told.append)
        self.lease.start()
        wait_until(lambda: self.lease.id)
        self.writer.start()
        self.writer.submit(self.wish(1))
        assert etcd.begun.acquire(timeout=15)

    def fail(self, error: Exception) -> None:
        raise error

    def wish(self, quorum_id: int, occasion: int = 0) -> ev.Hold:
        return ev.Hold(RECORD, Ticket(replica_id="a", incarnation="1", epoch=quorum_id), occasion)

    def revision(self) -> int:
        kv = self.etcd.get(self.keys.ticket_of("a"))
        return 0 if kv is None else kv.mod_revision


@pytest.fixture
def scene(etcd_url: str, job: str) -> Iterator[Scene]:
    etcd = LateEtcd(EtcdSettings(endpoints=(etcd_url,)))
    scene = Scene(etcd, job)
    yield scene
    scene.writer.close()
    etcd.let.release()
    scene.lease.close()
    etcd.close()


def test_a_wish_that_is_repeated_while_it_is_carried_out_is_done_once(scene: Scene):
    """A thousand members that have to wait for etcd must not give it twice as much to do."""
    scene.writer.submit(scene.wish(1))
    scene.writer.submit(scene.wish(1))
    scene.etcd.let.release(10)
    wait_until(lambda: scene.told)
    scene.writer.submit(scene.wish(2))  # what comes after it is not lost
    wait_until(lambda: len(scene.told) == 2)
    assert [t.ticket.epoch for t in scene.told if isinstance(t, ev.Held) and t.ticket] == [1, 2]


@pytest.mark.parametrize("then", [(1, 1), (2, 0)], ids=["another occasion", "another ticket"])
def test_a_wish_that_only_looks_like_the_last_is_carried_out(scene: Scene, then: tuple[int, int]):
    """The keys may have vanished since the first was done; only the machine can know."""
    scene.writer.submit(scene.wish(*then))
    scene.etcd.let.release()
    wait_until(lambda: scene.told)
    first = scene.revision()
    assert scene.etcd.begun.acquire(timeout=15)
    scene.etcd.let.release()
    wait_until(lambda: len(scene.told) == 2)
    assert scene.revision() > first > 0


DEPARTED = Departed(replica_id="a", incarnation="1", how="SIGKILL", version=FRESH)
ABORT = Abort(epoch=5, by="a", why="a is dead")


def test_a_death_is_told_by_one_transaction_and_no_read(scene: Scene, monkeypatch: pytest.MonkeyPatch):
    """The survivors wait for it, and then need etcd themselves."""
    older = Abort(epoch=3, by="b", why="")
    scene.writer.note(ev.Changed("abort", "", older, scene.etcd.put(scene.keys.abort, encode(older))))
    get, read = scene.etcd.get, []
    monkeypatch.setattr(scene.etcd, "get", lambda key: read.append(key) or get(key))
    scene.writer.submit(ev.Depart(DEPARTED, ABORT))
    scene.etcd.let.release()
    assert scene.etcd.begun.acquire(timeout=15)
    scene.writer.submit(ev.Depart(DEPARTED, None))  # the watch was faster than the answer
    scene.etcd.let.release()
    wait_until(lambda: ev.Vanished() in scene.told)
    assert not scene.etcd.begun.acquire(timeout=0.2)
    assert not read
    assert get(scene.keys.abort).value == encode(ABORT)


@pytest.mark.parametrize("is_seen", [False, True])
@pytest.mark.parametrize("quorum_id", [4, 5, 6])
def test_an_abort_replaces_only_an_older_one_though_the_watch_lags(
    scene: Scene, quorum_id: int, is_seen: bool
):
    other = Abort(epoch=quorum_id, by="b", why="")
    change = ev.Changed("abort", "", other, scene.etcd.put(scene.keys.abort, encode(other)))
    scene.writer.note(ev.Listed("abort", (change,) if is_seen else ()))
    scene.writer.submit(ev.Depart(DEPARTED, ABORT))
    scene.etcd.let.release(10)
    wait_until(lambda: ev.Vanished() in scene.told)
    assert scene.etcd.get(scene.keys.abort).value == encode(ABORT if quorum_id < ABORT.epoch else other)
    assert scene.etcd.get(scene.keys.departed_of("a")).value == encode(DEPARTED)


@pytest.mark.parametrize("members", [3, 7000])
def test_a_quorum_and_its_copy_are_one_write_unless_etcd_would_refuse_that(scene: Scene, members: int):
    seats = tuple(Seat(f"{number:064}", "1" * 32, FRESH) for number in range(members))
    scene.writer.submit(ev.PutQuorum(Quorum(id=1, seats=seats), 0))
    scene.etcd.let.release(10)
    wait_until(lambda: scene.etcd.get(scene.keys.timeline_of(1)))
    quorum, copy = scene.etcd.get(scene.keys.quorum), scene.etcd.get(scene.keys.timeline_of(1))
    assert copy.value == quorum.value
    assert (copy.mod_revision == quorum.mod_revision) == (2 * len(quorum.value) < 1_500_000)
