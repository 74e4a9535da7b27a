"""The keeper's part of the event log invents no fault."""

import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from ftkit.checkpoint.storage import Storage
from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Quorum, QuorumMember, Version
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.keeper import recorder
from ftkit.telemetry.event_log import read, write
from tests.conftest import wait_until
from tests.dashboard.logs import START, own, progress, quorum


@pytest.mark.parametrize("exits", [False, True])
def test_a_lease_that_ends_after_the_exit_is_no_fault(etcd_url, job, exits):
    seen = SimpleNamespace(members={"a": SimpleNamespace(incarnation="1")})
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        log = recorder.Recorder(Settings.resolve(etcd=etcd_url, job=job, replica_id="a"), "1", seen, folder)
        log.handled(ev.Listed("members"))
        if exits:
            log.exiting(
                ev.Goodbye(how="gave up: it is sick", failure=Failure(Kind.SICK)), finished=False, asked=False
            )
        time.sleep(1.1)  # Any other trouble would be over by now.
        log._looked_at = time.monotonic()  # A busy machine must not look like a suspension.
        log.look(None, "")
        seen.members.clear()
        log.handled(ev.Listed("members"))
        log.close()
        assert [event.kind for event in read(folder)[0]] == ["exit" if exits else "lease"]


@pytest.mark.parametrize(
    ("holders", "kinds"), [("0-", []), ("0-1", []), ("0-1-", ["lease"]), ("12", ["lease"])]
)
def test_only_the_lease_of_this_start_can_be_lost(etcd_url, job, holders, kinds):
    """After a lost host, a restart waits until its predecessor's lease expires, which is no further fault."""
    seen = SimpleNamespace()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        log = recorder.Recorder(Settings.resolve(etcd=etcd_url, job=job, replica_id="a"), "1", seen, folder)
        for holder in holders:
            seen.members = {} if holder == "-" else {"a": SimpleNamespace(incarnation=holder)}
            log._looked_at = time.monotonic()
            log.handled(ev.Listed("members"))
        log.close()
        assert [event.kind for event in read(folder)[0]] == kinds


def test_a_joiner_that_hangs_in_its_first_step_writes_that_to_the_directory(etcd_url, job, tmp_path):
    (tmp_path / "owner.json").touch()
    settings = Settings.resolve(etcd=etcd_url, job=job, replica_id="c", checkpoint_dir=str(tmp_path))
    members = tuple(QuorumMember(name, "1", Version(1, 5)) for name in "abc")
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        log = recorder.Recorder(settings, "1", SimpleNamespace(), EtcdFolder(etcd, JobKeys(job)))
        log.offered(SimpleNamespace(quorum=Quorum(id=2, members=members)))
        log.trouble("hang", "hangs: no progress")
        log.close()
    assert "hang" in [event.kind for event in read(Storage(tmp_path))[0]]


OPENS = """
import sys
from types import SimpleNamespace
from ftkit.checkpoint.storage import Storage
from ftkit.keeper.recorder import Recorder
Recorder._open_directory(SimpleNamespace(_storage=Storage(sys.argv[1])))
sys.exit("torch" in sys.modules)
"""


@pytest.mark.slow
def test_a_keeper_opens_the_directory_without_importing_torch(tmp_path):
    (tmp_path / "owner.json").touch()
    subprocess.run([sys.executable, "-c", OPENS, tmp_path], check=True)


def test_an_error_from_etcd_is_a_further_fault_of_a_new_keeper(etcd_url, job):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        log = recorder.Recorder(Settings.resolve(etcd=etcd_url, job=job), "1", SimpleNamespace(), folder)
        log.take_over()
        log.handled(ev.Silence(on=True))
        log.trouble("lease", "expired")
        log.trouble("etcd", "no answer")
        log.close()
        found = {event.kind: event.text for event in read(folder)[0]}
    assert (found.keys(), found["etcd"]) == ({"keeper", "etcd"}, "no answer")


def test_the_directory_gets_what_launchers_could_write_only_to_etcd(etcd_url, job, tmp_path):
    """An earlier run of the same name has had another directory, so its faults stay out."""
    (tmp_path / "owner.json").touch()
    settings = Settings.resolve(etcd=etcd_url, job=job, replica_id="a", checkpoint_dir=str(tmp_path))
    earlier = [own(0, "health", "x"), quorum(1, 1, "a0"), progress(2, 1, 1, 1), own(3, "verdict", "a0")]
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        write(folder, [*earlier, own(4, "health", "y")])
        log = recorder.Recorder(settings, "1", SimpleNamespace(), folder)
        first = Quorum(id=2, members=(QuorumMember("a", "1", Version(1, 5)),), time=START + 5)
        log.offered(SimpleNamespace(quorum=first, records={"a": SimpleNamespace(host="h")}))
        copied = wait_until(lambda: [event.host for event in read(Storage(tmp_path))[0] if event.host], 30)
        log.close()
    assert copied == ["host-y"]
