"""The keeper's part of the event log invents no fault."""

import time
from types import SimpleNamespace

import pytest

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.keeper import recorder
from ftkit.telemetry.event_log import read


@pytest.mark.parametrize("exits", [False, True])
def test_a_lease_that_ends_after_the_exit_is_no_fault(etcd_url, job, exits):
    seen = SimpleNamespace(members={"a": None})
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        log = recorder.Recorder(Settings.resolve(etcd=etcd_url, job=job, replica_id="a"), "1", seen, folder)
        log.handled(ev.Listed("members"))
        if exits:
            log.exiting(ev.Goodbye(how="gave up: it is sick"), finished=False, asked=False)
        time.sleep(1.1)  # Any other trouble would be over by now.
        log._looked_at = time.monotonic()  # A busy machine must not look like a suspension.
        log.look(None, "")
        seen.members.clear()
        log.handled(ev.Listed("members"))
        log.close()
        assert [event.kind for event in read(folder)[0]] == ["exit" if exits else "lease"]
