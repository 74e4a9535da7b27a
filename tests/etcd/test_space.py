"""Tests that the keeper, `ftkit status` and `ftkit doctor` warn before etcd is full, and name its alarms."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from ftkit.cli.main import main
from ftkit.core.model import Policy
from ftkit.dashboard.feed import JobFeed
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import encode
from ftkit.etcd.space import read_space
from tests.conftest import wait_until
from tests.keeper.conftest import World
from tests.support.board import running

QUOTA = 8 << 20


@pytest.fixture(scope="module")
def filling(tmp_path_factory):
    """Yield the URL of an etcd with a small quota, of which the history of one key uses about 60 %."""
    path = tmp_path_factory.mktemp("filling") / "data"
    with (
        EtcdServer(data_dir=path, extra=(f"--quota-backend-bytes={QUOTA}",)) as server,
        Etcd(EtcdSettings(endpoints=(server.url,))) as etcd,
    ):
        wait_until(lambda: etcd.put("/other", bytes(100_000)) and etcd.status()[0].db_size > 0.55 * QUOTA)
        yield server.url


def test_status_warns_and_names_the_remedy(filling, etcd_url, capsys):
    assert main(["status", "--etcd", filling]) == 0
    shown = capsys.readouterr().out
    assert "of 8 MiB" in shown
    assert "--auto-compaction-retention" in shown
    assert main(["status", "--etcd", etcd_url, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["warnings"] == []


def test_doctor_warns_and_names_the_remedy(filling, capsys):
    main(["doctor", "--etcd", filling, "--no-torch", "--json"])
    (space,) = (f for f in json.loads(capsys.readouterr().out)["findings"] if f["check"] == "etcd space")
    assert space["status"] == "warn"
    assert "of 8 MiB" in space["text"]
    assert "--auto-compaction-retention" in space["advice"]


@pytest.mark.slow
def test_the_keeper_warns_and_names_the_remedy(filling, job, capfd):
    with closing(World(job, filling)) as world:
        world.train("a")
        wait_until(lambda: "--auto-compaction-retention" in capfd.readouterr().err, 20)


@pytest.mark.slow
@pytest.mark.parametrize("alarm", ["NOSPACE", "CORRUPT"])
def test_an_alarm_is_reported_although_the_database_is_almost_empty(own_etcd, alarm, capsys, monkeypatch):
    """An alarm stays on after a compaction. The job keeps training, until a failure needs a write."""
    monkeypatch.setattr("ftkit.dashboard.feed.WATCH_S", 0.1)
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd, JobFeed(etcd, "j", Policy()) as feed:

        def switch(action):
            member = etcd.status()[0].member_id
            request = rpc.AlarmRequest(action=action, memberID=member, alarm=getattr(rpc, alarm))
            etcd.channel.call(lambda client: client.maintenancestub.Alarm, request)

        def wait_for(health):
            try:
                wait_until(lambda: feed.view().health == health)
            except AssertionError:
                pytest.fail(f"the job did not become {health}: {feed.view()}")

        for key, value in running("t0").items():
            etcd.put(f"/ftkit/j/{key}", encode(value))
        wait_for("healthy")
        switch(rpc.AlarmRequest.ACTIVATE)
        wait_for("at-risk")
        assert "alarm disarm" in feed.view().warnings[0]
        flags = ("--etcd", own_etcd.url, "--job", "j")
        assert main(["doctor", "--no-torch", *flags]) == 1
        assert "alarm disarm" in capsys.readouterr().out
        main(["status", *flags])
        shown = capsys.readouterr().out
        assert alarm in shown.splitlines()[1]
        assert "alarm disarm" in shown
        assert ("etcdctl compact" in shown) == ("etcdctl defrag" in shown) == (alarm == "NOSPACE")
        switch(rpc.AlarmRequest.DEACTIVATE)
        wait_for("healthy")


@pytest.mark.slow
def test_alarms_that_cannot_be_read_are_not_taken_for_no_alarms(own_etcd):
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,), timeout_s=0.2)) as etcd:
        own_etcd.stop()
        assert "could not be read" in read_space(etcd).warning
