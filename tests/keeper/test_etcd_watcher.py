"""Tests of a keeper's watches against a real etcd."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

from ftkit.core import events as ev
from ftkit.core.model import Record, Ticket
from ftkit.etcd.client import Etcd, EtcdSettings, Listing
from ftkit.etcd.keys import JobKeys, encode
from ftkit.keeper import etcd_watcher
from ftkit.keeper.etcd_watcher import EtcdWatcher
from tests.conftest import wait_until


class Ahead(etcd_watcher.Watch):
    """A watch whose thread delivers events before its constructor returns."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        time.sleep(0.5)


def test_a_change_during_the_creation_of_a_watch_is_not_lost(
    etcd_url: str, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a change must neither crash the keeper nor be dropped silently."""
    monkeypatch.setattr(etcd_watcher, "Watch", Ahead)
    heard: list[Any] = []
    keys = JobKeys(job)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:

        def post(found: Any) -> None:
            if isinstance(found, ev.Listed) and not any(isinstance(other, ev.Listed) for other in heard):
                etcd.put(keys.member_of("a"), encode(Record(replica_id="a", incarnation="1")))
            heard.append(found)

        watcher = EtcdWatcher(etcd, keys, "a", post)
        watcher.start()
        wait_until(lambda: any(isinstance(found, ev.Changed) for found in heard))
        watcher.close()
    assert not [found for found in heard if isinstance(found, Exception)]


class LateEtcd(Etcd):
    """An etcd client that holds back its first listing until the test releases it."""

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.read, self.let = threading.Event(), threading.Event()

    def range(self, start: str, end: str) -> Listing:
        found = super().range(start, end)
        if not self.read.is_set():
            self.read.set()
            assert self.let.wait(15)
        return found


def test_a_closed_watch_posts_no_events(etcd_url: str, job: str) -> None:
    """A late listing from the closed watch would permanently hide the tickets that its successor reported."""
    heard: list[Any] = []
    keys = JobKeys(job)
    with LateEtcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        watcher = EtcdWatcher(etcd, keys, "a", heard.append)
        watcher.watch_tickets(True)
        late = watcher._watches["tickets"]
        assert etcd.read.wait(15)
        watcher.watch_tickets(False)
        etcd.put(keys.ticket_of("b"), encode(Ticket(replica_id="b", incarnation="1", epoch=1)))
        watcher.watch_tickets(True)
        wait_until(lambda: heard)
        etcd.let.set()
        late.close()
        watcher.close()
    assert [len(found.found) for found in heard] == [1]
