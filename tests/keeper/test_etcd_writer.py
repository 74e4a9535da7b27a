"""Tests of the etcd writer thread, including how it avoids extra requests to a slow etcd."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Abort, Departed, Quorum, QuorumMember, Record, Ticket
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, NewestCheckpoint, Stats, decode, encode
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper import etcd_writer
from ftkit.keeper.etcd_writer import EtcdWriter
from tests.conftest import wait_until

RECORD = Record(replica_id="a", incarnation="1")


class LateEtcd(Etcd):
    """An etcd client that holds back each transaction until the test releases it."""

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.begun = threading.Semaphore(0)
        self.let = threading.Semaphore(0)

    def txn(self, *arguments: Any, **more: Any) -> Any:
        self.begun.release()
        assert self.let.acquire(timeout=15)
        return super().txn(*arguments, **more)


class Scene:
    """A writer whose first write of the member's keys is in progress."""

    def __init__(self, etcd: LateEtcd, job: str) -> None:
        self.etcd, self.keys = etcd, JobKeys(job)
        self.posted: list[ev.Event] = []
        self.lease = LeaseKeeper(etcd, 10, 3.0, lambda: None, self.fail)
        self.writer = EtcdWriter(etcd, self.keys, "a", "1", self.lease, self.posted.append)
        self.lease.start()
        wait_until(lambda: self.lease.id)
        self.writer.start()
        self.writer.submit(self.hold(1))
        assert etcd.begun.acquire(timeout=15)

    def fail(self, error: Exception) -> None:
        raise error

    def hold(self, quorum_id: int, occasion: int = 0) -> ev.Hold:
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


def test_a_write_that_is_repeated_while_in_progress_runs_once(scene: Scene):
    """A thousand members that wait for a slow etcd must not double its load."""
    scene.writer.submit(scene.hold(1))
    scene.writer.submit(scene.hold(1))
    scene.etcd.let.release(10)
    wait_until(lambda: scene.posted)
    scene.writer.submit(scene.hold(2))  # A later, different write is not lost.
    wait_until(lambda: len(scene.posted) == 2)
    assert [t.ticket.epoch for t in scene.posted if isinstance(t, ev.Held) and t.ticket] == [1, 2]


@pytest.mark.parametrize("then", [(1, 1), (2, 0)], ids=["another occasion", "another ticket"])
def test_a_similar_but_different_write_is_not_dropped(scene: Scene, then: tuple[int, int]):
    """The keys may have expired since the first write, and only the state machine can know that."""
    scene.writer.submit(scene.hold(*then))
    scene.etcd.let.release()
    wait_until(lambda: scene.posted)
    first = scene.revision()
    assert scene.etcd.begun.acquire(timeout=15)
    scene.etcd.let.release()
    wait_until(lambda: len(scene.posted) == 2)
    assert scene.revision() > first > 0


def test_a_write_with_a_new_lease_names_no_old_revision(scene: Scene):
    """Old revisions would cost a second transaction, and could match new keys in an emptied etcd."""
    scene.etcd.let.release(10)
    wait_until(lambda: scene.posted)
    old = scene.lease.id
    scene.etcd.revoke(old)
    scene.lease.renew_soon()
    wait_until(lambda: scene.lease.id not in (0, old))
    scene.writer.submit(scene.hold(2))
    wait_until(lambda: len(scene.posted) == 2)
    assert scene.etcd.get(scene.keys.member_of("a")).lease == scene.lease.id
    assert scene.etcd.begun.acquire(blocking=False)
    assert not scene.etcd.begun.acquire(blocking=False)


DEPARTED = Departed(replica_id="a", incarnation="1", how="SIGKILL", version=FRESH)
ABORT = Abort(epoch=5, by="a", why="a is dead")


@pytest.mark.parametrize("is_retried", [False, True])
def test_an_exit_records_the_checkpoint_that_is_still_queued(scene: Scene, is_retried: bool):
    """Without the record, a restart would not notice that this checkpoint has vanished."""
    if is_retried:
        scene.writer.note(ev.Changed("abort", "", None))
        scene.etcd.put(scene.keys.abort, encode(Abort(epoch=3, by="b", why="")))
    saved = NewestCheckpoint(step=5, time=1.0)
    scene.writer.submit(saved)
    scene.writer.submit(ev.Depart(DEPARTED, ABORT))
    scene.etcd.let.release(10)
    wait_until(lambda: ev.Vanished() in scene.posted)
    stored = scene.etcd.get(scene.keys.checkpoint)
    assert stored is not None
    assert decode("checkpoint", stored.key, stored.value) == saved


def test_a_death_is_recorded_with_one_transaction_and_no_read(scene: Scene, monkeypatch: pytest.MonkeyPatch):
    """The survivors wait for this write, and then need etcd themselves."""
    older = Abort(epoch=3, by="b", why="")
    scene.writer.note(ev.Changed("abort", "", older, scene.etcd.put(scene.keys.abort, encode(older))))
    get, read = scene.etcd.get, []
    monkeypatch.setattr(scene.etcd, "get", lambda key: read.append(key) or get(key))
    scene.writer.submit(ev.Depart(DEPARTED, ABORT))
    scene.etcd.let.release()
    assert scene.etcd.begun.acquire(timeout=15)
    # The watch delivered the abort before the transaction returned.
    scene.writer.submit(ev.Depart(DEPARTED, None))
    scene.etcd.let.release()
    wait_until(lambda: ev.Vanished() in scene.posted)
    assert not scene.etcd.begun.acquire(timeout=0.2)
    assert not read
    assert get(scene.keys.abort).value == encode(ABORT)


@pytest.mark.parametrize("fate", ["kept", "revoked", "old"])
def test_the_lease_for_a_death_is_granted_in_advance_and_replaced_if_unusable(
    scene: Scene, fate: str, monkeypatch: pytest.MonkeyPatch
):
    grant, granted = scene.etcd.grant, []
    monkeypatch.setattr(scene.etcd, "grant", lambda ttl_s: granted.append(grant(ttl_s)) or granted[-1])
    scene.etcd.let.release(10)
    scene.writer.submit(Stats(replica_id="a"))
    wait_until(lambda: granted)
    if fate == "revoked":
        scene.etcd.revoke(granted[0])
    elif fate == "old":
        later = time.monotonic() + etcd_writer.PROOF_TTL_S + 1
        monkeypatch.setattr(etcd_writer, "time", SimpleNamespace(monotonic=lambda: later))
    scene.writer.submit(ev.Depart(DEPARTED, ABORT))
    wait_until(lambda: ev.Vanished() in scene.posted)
    assert len(granted) == (1 if fate == "kept" else 2)
    assert scene.etcd.get(scene.keys.departed_of("a")).lease == granted[-1]


def test_the_record_of_a_writers_failed_script_does_not_expire(scene: Scene):
    """The job would otherwise count as finished after some hours."""
    scene.etcd.let.release(10)
    scene.writer.submit(ev.Depart(DEPARTED, ABORT, lasts=True))
    wait_until(lambda: ev.Vanished() in scene.posted)
    assert not scene.etcd.get(scene.keys.departed_of("a")).lease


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
    wait_until(lambda: ev.Vanished() in scene.posted)
    assert scene.etcd.get(scene.keys.abort).value == encode(ABORT if quorum_id < ABORT.epoch else other)
    assert scene.etcd.get(scene.keys.departed_of("a")).value == encode(DEPARTED)


@pytest.mark.parametrize("members", [3, 7000])
def test_a_quorum_and_its_copy_are_one_write_unless_etcd_would_refuse_that(scene: Scene, members: int):
    entries = tuple(QuorumMember(f"{number:064}", "1" * 32, FRESH) for number in range(members))
    scene.writer.submit(ev.PutQuorum(Quorum(id=1, members=entries), 0))
    scene.etcd.let.release(10)
    wait_until(lambda: scene.etcd.get(scene.keys.timeline_of(1)))
    quorum, copy = scene.etcd.get(scene.keys.quorum), scene.etcd.get(scene.keys.timeline_of(1))
    assert copy.value == quorum.value
    assert (copy.mod_revision == quorum.mod_revision) == (2 * len(quorum.value) < 1_500_000)


@pytest.mark.parametrize(("stored", "result"), [(2, 3), (900, 900)])
def test_a_proposal_replaces_only_the_quorum_that_its_proposer_has_seen(scene: Scene, stored, result):
    """In an etcd that has lost its data, another quorum may have the revision that the proposer knows."""
    revision = scene.etcd.put(scene.keys.quorum, b'{"seats": [], "id": %d}' % stored)
    scene.writer.submit(ev.PutQuorum(Quorum(id=3, members=()), revision, replaces=Quorum(id=2, members=())))
    scene.etcd.let.release(10)
    wait_until(lambda: ev.ProposalFailed() in scene.posted or scene.etcd.get(scene.keys.timeline_of(3)))
    assert decode("epoch", "", scene.etcd.get(scene.keys.quorum).value).id == result


def test_no_registration_outlives_its_recent_key(etcd_url: str):
    with closing(Etcd(EtcdSettings(endpoints=(etcd_url,)))) as etcd:
        lease = LeaseKeeper(etcd, 10, 3.0, lambda: None, lambda error: None, recent_s=90)
        lease.start()
        wait_until(lambda: lease.id)
        first, recent = lease.id, lease.recent_id
        assert etcd.time_to_live(recent) > 90 + 10
        etcd.revoke(recent)
        lease.renew_soon()
        wait_until(lambda: lease.id not in (0, first))
        assert etcd.time_to_live(first) == 0
        assert etcd.time_to_live(lease.recent_id) > 90 + 10
        lease.close()
