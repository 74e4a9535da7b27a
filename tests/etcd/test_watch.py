"""Tests that a watch keeps running and misses no change, whatever happens to etcd."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from typing import Any

import pytest

from ftkit.etcd.client import KV, Delete, Etcd, EtcdSettings, Put
from ftkit.etcd.embedded import EtcdCluster, EtcdServer
from ftkit.etcd.watch import Watch, WatchEvent
from tests.conftest import wait_until
from tests.etcd.conftest import server_of


class Mirror:
    """A copy of a key range that is rebuilt from a watch's callbacks, as real callers do."""

    def __init__(self, etcd: Etcd, prefix: str) -> None:
        self.table: dict[str, bytes] = {}
        self.num_listings = 0
        self.num_words = 0
        self.batches: queue.Queue[list[WatchEvent]] = queue.Queue()
        self.troubles: list[Exception] = []
        self.watch = Watch(
            etcd,
            prefix,
            prefix[:-1] + "0",
            self.listed,
            self.changed,
            self.word,
            self.troubles.append,
        )

    def listed(self, kvs: list[KV], _revision: int) -> None:
        self.num_listings += 1
        self.table = {kv.key: kv.value for kv in kvs}

    def changed(self, events: list[WatchEvent], revision: int) -> None:
        assert revision == events[-1].mod_revision
        self.batches.put(events)  # This comes first, because tests wait for the table and then read this.
        for event in events:
            if event.value is None:
                self.table.pop(event.key, None)
            else:
                self.table[event.key] = event.value

    def word(self) -> None:
        self.num_words += 1


@pytest.fixture
def etcd(own_etcd: EtcdServer) -> Iterator[Etcd]:
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        yield etcd


@pytest.fixture
def mirror(etcd: Etcd) -> Iterator[Mirror]:
    etcd.put("/m/before", b"0")
    mirror = Mirror(etcd, "/m/")
    wait_until(lambda: mirror.table)
    yield mirror
    mirror.watch.close()


def test_a_listing_comes_first_then_each_change(mirror: Mirror, etcd: Etcd):
    assert mirror.table == {"/m/before": b"0"}
    etcd.put("/m/a", b"1")
    etcd.put("/n/other", b"no business of ours")
    etcd.delete("/m/before")
    wait_until(lambda: mirror.table == {"/m/a": b"1"})
    assert mirror.num_listings == 1


def test_one_transaction_is_one_batch(mirror: Mirror, etcd: Etcd):
    """A death deletes keys and writes the proof of death, and watchers must see both together."""
    etcd.txn([], [Put("/m/x", b"1"), Put("/m/y", b"2"), Delete("/m/before")])
    events = mirror.batches.get(timeout=30)
    assert [(e.key, e.value) for e in sorted(events)] == [("/m/before", None), ("/m/x", b"1"), ("/m/y", b"2")]
    assert len({e.mod_revision for e in events}) == 1


def test_a_lease_that_runs_out_is_seen_as_a_deletion(mirror: Mirror, etcd: Etcd):
    lease = etcd.grant(60)
    etcd.put("/m/leased", b"", lease)
    assert mirror.batches.get(timeout=30)[0].lease == lease
    etcd.revoke(lease)
    assert mirror.batches.get(timeout=30)[0].value is None


def test_the_watch_resumes_from_the_last_revision_after_a_restart(
    mirror: Mirror, etcd: Etcd, own_etcd: EtcdServer
):
    """The keys are not listed again, because in a large job that would overload etcd."""
    etcd.put("/m/a", b"1")
    wait_until(lambda: "/m/a" in mirror.table)
    own_etcd.kill()
    own_etcd.start()
    etcd.put("/m/a", b"2")
    etcd.put("/m/a", b"3")
    wait_until(lambda: mirror.table["/m/a"] == b"3")
    assert mirror.num_listings == 1
    seen = [e.value for batch in list(mirror.batches.queue) for e in batch]
    assert seen == [b"1", b"2", b"3"]


@pytest.mark.slow
def test_a_compaction_in_the_meantime_leads_to_a_new_listing(mirror: Mirror, own_etcd: EtcdServer):
    """The missed revisions have been compacted, but the current keys can still be listed."""
    own_etcd.kill()
    wait_until(lambda: mirror.troubles)
    port, own_etcd.client_port = own_etcd.client_port, 0
    own_etcd.start()  # The watch cannot reach the server on its new port.
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as other:
        other.delete("/m/before")
        for i in range(5):
            revision = other.put("/m/a", b"%d" % i)
        other.compact(revision)
    own_etcd.stop()
    own_etcd.client_port = port
    own_etcd.start()
    wait_until(lambda: mirror.table == {"/m/a": b"4"})
    assert mirror.num_listings == 2


@pytest.mark.parametrize("refilled", [False, True])
@pytest.mark.slow
def test_a_wiped_etcd_is_listed_again(mirror: Mirror, own_etcd: EtcdServer, refilled: bool):
    """The cluster id may be unchanged, and the revision may quickly catch up with the old one (I8)."""
    own_etcd.wipe()
    wait_until(lambda: mirror.troubles)
    port, own_etcd.client_port = own_etcd.client_port, 0
    own_etcd.start()
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as other:
        for i in range(30 if refilled else 0):
            other.put("/m/other", b"%d" % i)
    own_etcd.stop()
    own_etcd.client_port = port
    own_etcd.start()
    wait_until(lambda: mirror.table == ({"/m/other": b"29"} if refilled else {}))
    assert mirror.num_listings == 2


@pytest.mark.slow
def test_the_watch_fails_over_from_a_suspended_server(tmp_path: Any):
    """A suspended server's streams stay open and silent, so HTTP/2 pings or a request must detect it."""
    with EtcdCluster(tmp_path) as cluster, Etcd(EtcdSettings(endpoints=cluster.endpoints)) as etcd:
        etcd.put("/m/a", b"1")
        mirror = Mirror(etcd, "/m/")
        wait_until(lambda: mirror.num_listings)
        frozen = server_of(etcd, cluster)
        others = tuple(s.url for s in cluster.servers if s is not frozen)
        frozen.freeze()
        with Etcd(EtcdSettings(endpoints=others, timeout_s=15.0)) as other:
            other.put("/m/a", b"2")
        # The `etcd` client sends no requests meanwhile, so only the pings can detect the failure.
        wait_until(lambda: mirror.table["/m/a"] == b"2", 25)
        mirror.watch.close()


def test_refresh_delivers_all_earlier_changes(mirror: Mirror, etcd: Etcd, own_etcd: EtcdServer):
    """After the process was suspended, stale events may still be queued."""
    for round_ in range(20):
        etcd.put("/m/a", b"%d" % round_)
        mirror.watch.refresh()
        wait_until(lambda: mirror.watch.is_fresh)
        assert mirror.table["/m/a"] == b"%d" % round_
    etcd.put("/m/a", b"last")
    wait_until(lambda: mirror.table["/m/a"] == b"last")


def test_no_callback_runs_after_close(mirror: Mirror, etcd: Etcd):
    mirror.watch.close()
    etcd.put("/m/late", b"")
    etcd.get("/m/late")
    assert "/m/late" not in mirror.table


def test_an_exception_in_a_callback_is_reported(etcd: Etcd):
    troubles: list[Exception] = []

    def fail(kvs: list[KV], revision: int) -> None:
        raise RuntimeError("a mistake of ours")

    watch = Watch(etcd, "/m/", "/m0", fail, lambda e, r: None, on_error=troubles.append)
    wait_until(lambda: troubles)
    assert str(troubles[0]) == "a mistake of ours"
    watch.close()
