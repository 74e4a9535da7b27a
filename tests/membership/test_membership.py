"""Tests of `Membership` against a real etcd, with all members in this process."""

import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from ftkit.cli.main import main
from ftkit.core.model import JobConfig, Policy
from ftkit.core.protocol import PROTOCOL
from ftkit.errors import ConfigError, EtcdUnavailable, FtkitError, JobMismatch, Left, NameInUse, QuorumTimeout
from ftkit.etcd import lease
from ftkit.etcd.client import Etcd, Put
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.settings import EtcdSettings
from ftkit.keeper.admission import Admission, own_config
from ftkit.keeper.membership import MAX_DATA_BYTES, Membership
from tests.conftest import wait_until
from tests.membership.quorums import agreed


@pytest.fixture
def etcd(etcd_url):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as client:
        yield client


def test_members_read_each_others_data_and_go_on_when_the_oldest_leaves(join):
    a, b = join("a", {"url": "x", "gpus": [0, 1]}), join("b", "ü")
    first, second = agreed(a, b)
    assert first.members == second.members == {"a": {"url": "x", "gpus": [0, 1]}, "b": "ü"}
    assert (first.rank, second.rank) == (0, 1)
    a.close()
    assert not first.is_current
    assert b.wait(after=second, timeout_s=30).members == {"b": "ü"}
    assert "a" in second.why_ended
    assert agreed(b, join("c"))[0].id > second.id


def test_a_member_that_never_reads_holds_up_nobody(join):
    join("a")
    b = join("b")
    wait_until(lambda: list(b.wait(timeout_s=30).members) == ["a", "b"])


def test_a_callback_that_blocks_holds_up_nobody(join):
    a, b, reasons, release = join("a"), join("b"), queue.Queue(), threading.Event()
    first, second = agreed(a, b)
    first.on_end(lambda why: (reasons.put(why), release.wait(60)))
    second.end("my collective failed")
    assert reasons.get(timeout=30) == "my collective failed"
    assert a.wait(after=first, timeout_s=30).members == first.members
    release.set()
    first.on_end(reasons.put)
    assert reasons.get(timeout=30) == "my collective failed"


def test_ending_an_old_quorum_does_not_end_the_current_one(join):
    a = join("a")
    old = a.wait(timeout_s=30)
    old.end()
    new = a.wait(timeout_s=30)
    old.end()
    with pytest.raises(QuorumTimeout, match="have not changed"):
        a.wait(after=new.id, timeout_s=0.3)


def test_closing_wakes_every_thread_that_waits(join):
    a = join("a", min_replicas=2)
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(a.wait) for _ in range(2)]
        a.close()
        for wait in waits:
            with pytest.raises(FtkitError, match="is closed"):
                wait.result(30)


def test_no_quorum_is_smaller_than_min_replicas_even_after_a_graceful_exit(join):
    a, b = join("a", min_replicas=2), join("b", min_replicas=2)
    quorum, _ = agreed(a, b)
    b.close()
    wait_until(lambda: not quorum.is_current)
    with pytest.raises(QuorumTimeout):
        a.wait(timeout_s=0.5)
    assert a.current() is None


def test_a_spare_disturbs_nobody_and_takes_the_next_free_place(join):
    a = join("a", max_replicas=1)
    quorum = a.wait(timeout_s=30)
    b = join("b", max_replicas=1)
    with pytest.raises(QuorumTimeout, match="spare"):
        b.wait(timeout_s=0.5)
    assert quorum.is_current
    a.close()
    assert list(b.wait(timeout_s=30).members) == ["b"]


def test_ids_keep_rising_after_all_members_have_left_and_etcd_has_lost_the_job(join, job, etcd_url):
    """A fencing token that went back would let an old holder overwrite newer data."""
    ids = []
    for name in "abc":
        with join(name) as membership:
            for _ in range(2):
                quorum = membership.wait(timeout_s=30)
                ids.append(quorum.id)
                quorum.end()
        if name == "b":
            assert main(["delete", job, "--etcd", etcd_url]) == 0
    assert ids == sorted(set(ids))


@pytest.mark.parametrize("data", [b"bytes", {1, 2}, float("nan"), object(), "x" * MAX_DATA_BYTES], ids=type)
def test_data_that_is_no_small_json_value_is_refused(join, data):
    with pytest.raises(ConfigError, match="a member's data"):
        join("a", data)


@pytest.mark.parametrize(("name", "settings"), [("a/b", {}), ("a", {"checkpoint_dir": "x"}), ("a", {"x": 1})])
def test_a_bad_name_or_a_setting_without_effect_is_refused(join, name, settings):
    with pytest.raises(ConfigError):
        join(name, **settings)


def test_a_member_with_other_settings_is_refused(join):
    join("a")
    with pytest.raises(JobMismatch, match="min_replicas"):
        join("b", min_replicas=2)


def test_a_training_job_is_never_taken_over_even_while_no_replica_runs(join, etcd, job):
    """Its replicas may be restarting, and a new quorum would delete the record of its end."""
    config = encode(JobConfig(schema=PROTOCOL))
    etcd.put(JobKeys(job).config, config)
    with pytest.raises(JobMismatch, match="is a training job"):
        join("a")
    assert [kv.value for kv in etcd.list(JobKeys(job).prefix)[0]] == [config]


def test_a_trainer_cannot_enter_a_job_of_memberships(join, etcd, job):
    join("a")
    config = own_config(Policy(), group_world_size=1, digest_every=0, token=None, fingerprint="", layout=())
    with pytest.raises(JobMismatch, match="use Membership"):
        Admission(etcd, JobKeys(job, "a token"), "trainer", config).admit()


def test_a_running_training_takes_its_job_back_from_a_membership(join, etcd, job):
    """After etcd has lost its data, a membership may be first. That must not end the training."""
    a = join("a")
    quorum = a.wait(timeout_s=30)
    config = own_config(Policy(), group_world_size=1, digest_every=0, token=None, fingerprint="", layout=())
    admission = Admission(etcd, JobKeys(job, "a token"), "trainer", config)
    admission.is_member = True
    assert admission.admit().token == "a token"
    with pytest.raises(JobMismatch, match="is a training job"):
        a.wait(after=quorum, timeout_s=30)


def test_status_shows_the_members_without_steps_or_heals(join, job, etcd_url, capsys):
    quorum, _ = agreed(join("a"), join("b"))
    assert main(["status", "--etcd", etcd_url, "--job", job]) == 0
    text = capsys.readouterr().out
    assert f"running, quorum {quorum.id}" in text
    assert not [word for word in ("step", "heal", "train") if word in text]
    main(["status", "--json", "--etcd", etcd_url, "--job", job])
    members = json.loads(capsys.readouterr().out)["members"]
    assert [(m["replica_id"], m["state"]) for m in members] == [("a", "in epoch"), ("b", "in epoch")]


def test_a_drained_member_leaves(join, job, etcd_url):
    a, b = join("a"), join("b")
    agreed(a, b)
    assert main(["drain", "a", "--wait", "--etcd", etcd_url, "--job", job]) == 0
    with pytest.raises(Left, match="drain"):
        a.wait()
    agreed(b)


@pytest.mark.slow
def test_a_member_whose_lease_is_revoked_returns_in_a_later_quorum(join, etcd, job):
    a, b = join("a"), join("b")
    before = agreed(a, b)
    etcd.revoke(etcd.get(JobKeys(job).member_of("a")).lease)
    wait_until(lambda: not any(quorum.is_current for quorum in before))
    assert agreed(a, b)[0].id > before[0].id


@pytest.mark.slow
def test_a_second_process_with_the_same_name_is_refused_and_disturbs_nobody(join):
    quorum = join("a", 1).wait(timeout_s=30)
    with pytest.raises(NameInUse):
        join("a", 2)
    assert quorum.is_current


@pytest.mark.slow
@pytest.mark.extended
def test_no_quorum_is_current_during_a_long_outage_of_etcd(own_etcd):
    with ExitStack() as stack:
        a, b = (stack.enter_context(Membership(n, etcd=own_etcd.url, lease_ttl=2)) for n in "ab")
        before = agreed(a, b)
        own_etcd.kill()
        wait_until(lambda: a.current() is None and b.current() is None)
        with pytest.raises(EtcdUnavailable, match="was not registered"):
            Membership("c", etcd=own_etcd.url, lease_ttl=2, timeout=1)
        b.close()
        own_etcd.start()
        assert agreed(a)[0].id > before[0].id


def test_ids_keep_rising_after_etcd_is_restored_from_a_backup(join, etcd, job):
    """The backup holds an old quorum, so counting on from it would repeat the ids of later ones."""
    keys, ids, backup = JobKeys(job), [], None
    with join("a") as membership:
        for _ in range(5):
            quorum = membership.wait(timeout_s=30)
            backup = backup or etcd.get(keys.quorum).value
            ids.append(quorum.id)
            quorum.end()
    etcd.txn([], [Put(keys.quorum, backup)])
    assert join("a").wait(timeout_s=30).id > max(ids)


def test_a_quorum_is_over_when_the_machine_wakes_from_hibernation(join, monkeypatch):
    """The monotonic clock stops meanwhile, so by that clock the lease is still fresh."""
    quorum, since_boot = join("a").wait(timeout_s=30), lease._since_boot
    main_thread = threading.get_ident()  # It runs before the lease's thread does.
    monkeypatch.setattr(
        lease, "_since_boot", lambda: since_boot() + 60 * (threading.get_ident() == main_thread)
    )
    assert "suspended" in quorum.why_ended
