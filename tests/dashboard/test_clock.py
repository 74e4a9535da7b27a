"""A report tells the same story whenever a host's clock steps back."""

import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.core.goodput import Totals
from ftkit.core.model import Quorum, QuorumMember, Version
from ftkit.dashboard.account import account
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.keeper.recorder import Recorder
from ftkit.telemetry.clock import in_order
from ftkit.telemetry.event_log import read
from tests.dashboard.logs import many

EVENTS = many(15)


def timed(event, ahead_s):
    totals = event.totals and replace(event.totals, time=event.time + ahead_s)
    return replace(event, time=event.time + ahead_s, totals=totals, boot=("host", 1000.0 + ahead_s))


@pytest.mark.parametrize("step_s", [7, 45, 3600])
def test_the_account_is_the_same_wherever_the_clock_steps_back(step_s):
    for at in range(len(EVENTS)):
        logged = [timed(event, step_s * (index < at)) for index, event in enumerate(EVENTS)]
        logged += [replace(event, boot=None) for event in logged if event.members]
        assert account(in_order(sorted(logged, key=lambda event: event.time))) == account(EVENTS), at


def test_a_step_forward_stays_because_the_machine_may_have_been_paused():
    logged = [timed(event, 60 * (index > 5)) for index, event in enumerate(EVENTS)]
    assert in_order(logged) == logged


def test_a_keeper_goes_on_recording_after_its_clock_has_stepped_back(etcd_url, job, monkeypatch):
    clock, members = time.time, (QuorumMember("a", "1", Version(1, 5)),)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        log = Recorder(Settings.resolve(etcd=etcd_url, job=job, replica_id="a"), "1", None, folder)
        for number, ahead_s in ((2, 3600), (3, 0)):
            monkeypatch.setattr(time, "time", lambda ahead_s=ahead_s: clock() + ahead_s)
            quorum = Quorum(id=number, members=members, time=time.time())
            log.offered(SimpleNamespace(quorum=quorum, records={"a": SimpleNamespace(host="h")}))
            time.sleep(0.03)  # The log rounds its times.
            log.progress(Totals(time=time.time()), is_due=True)
            time.sleep(0.03)
        log.close()
        assert [event.quorum for event in in_order(read(folder)[0])] == [2, 0, 3, 0]
