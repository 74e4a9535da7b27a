"""Tests of following a job in a real etcd for any number of viewers."""

from __future__ import annotations

import time
from typing import Any

import pytest

from ftkit.core.model import Abort, Policy
from ftkit.dashboard.board import Board, BoardView
from ftkit.dashboard.feed import REST_S, JobFeed
from ftkit.errors import FtkitError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from tests.dashboard.conftest import Put, eventually


def now(feed: JobFeed) -> BoardView:
    snapshot = feed.view()
    assert snapshot is not None
    return snapshot


@pytest.mark.usefixtures("training")
def test_the_feed_shows_the_job_and_each_change(etcd: Etcd, job: str, put: Put) -> None:
    with JobFeed(etcd, job, Policy()) as feed:
        first = now(feed)
        assert (first.state, first.epoch) == ("training", 3)
        assert [s.epoch for s in first.spans] == [1, 2, 3]
        put("abort", Abort(epoch=3, by="t0", why="reset"))
        eventually(lambda: now(feed).state != "training", "the abort is shown")
        etcd.delete(f"/ftkit/{job}/members/t1")
        eventually(lambda: {r.state for r in now(feed).rows} == {"in epoch", "suspect"}, "t1 is a suspect")


@pytest.mark.usefixtures("training")
def test_a_suspension_during_a_snapshot_does_not_freeze_the_view(etcd, job, monkeypatch):
    """The dashboard would otherwise show a stopped job as training, for ten times the suspension."""
    build = Board.view

    def suspended(*args):
        time.sleep(0.5)
        return build(*args)

    with JobFeed(etcd, job, Policy()) as feed:
        monkeypatch.setattr(Board, "view", suspended)
        first = now(feed)
        assert now(feed) is not first


@pytest.mark.usefixtures("training")
def test_viewers_cause_no_etcd_requests(etcd: Etcd, job: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the first read of the job, snapshots cause no etcd requests."""
    requests: list[object] = []
    real = etcd.channel.call

    def counting(*args: Any, **more: Any) -> Any:
        requests.append(args)
        return real(*args, **more)

    monkeypatch.setattr(etcd.channel, "call", counting)
    with JobFeed(etcd, job, Policy()) as feed:
        assert now(feed)
        assert len(requests) == 2, "one request for the current keys and one for the history"
        for _ in range(200):
            assert now(feed)
        time.sleep(REST_S)
        assert now(feed)
        assert len(requests) == 2


@pytest.mark.slow
def test_an_etcd_outage_is_shown_until_etcd_recovers(own_etcd: EtcdServer) -> None:
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd, JobFeed(etcd, "j", Policy()) as feed:
        assert now(feed)
        own_etcd.stop()
        eventually(lambda: now(feed).etcd_error, "the outage is reported")
        own_etcd.start()
        eventually(lambda: not now(feed).etcd_error, "its end is reported")
        etcd.put("/ftkit/j/abort", b'{"epoch": 4, "why": "x"}')
        eventually(lambda: any(m.event == "abort" for m in now(feed).moments), "changes are shown again")


@pytest.mark.usefixtures("training")
def test_a_wiped_etcd_is_shown_as_an_empty_job(etcd: Etcd, job: str) -> None:
    with JobFeed(etcd, job, Policy()) as feed:
        assert now(feed)
        etcd.delete_prefix(f"/ftkit/{job}/")
        eventually(lambda: now(feed).state == "empty", "the job is gone")


def test_an_internal_error_is_raised_to_the_caller(etcd: Etcd, job: str, put: Put) -> None:
    with JobFeed(etcd, job, Policy()) as feed:
        assert now(feed)
        feed._board = None  # type: ignore[assignment]
        put("abort", Abort(epoch=4, why="x"))
        eventually(lambda: feed._trouble, "a change that cannot be taken")
        with pytest.raises(FtkitError, match="error in ftkit"):
            feed.view()
