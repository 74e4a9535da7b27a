"""Tests of `ftkit jobs` and `ftkit delete` against a real etcd."""

import json

import pytest

from ftkit.cli.main import main
from ftkit.core.goodput import Totals
from ftkit.core.model import Abort, Departed, Finished, JobConfig, Quorum, QuorumMember, Record, Version
from ftkit.etcd.channel import EtcdChannel
from ftkit.etcd.client import Etcd, EtcdSettings, Put
from ftkit.etcd.keys import Stats, encode
from tests.etcd.conftest import auth_server, ctl

__all__ = ["auth_server"]


def write_job(etcd, job, size=2, live=None, **more):
    """Write a job whose quorum 3 has `size` members, of which the first `live` are running at step 44."""
    names = [f"t{i}" for i in range(size)]
    values = {
        "config": JobConfig(),
        "epoch": Quorum(
            id=3, members=tuple(QuorumMember(name, "i", Version(2, 40)) for name in names), time=100.0
        ),
    }
    for name in names[:live]:
        values[f"members/{name}"] = Record(replica_id=name, incarnation="i")
        values[f"stats/{name}"] = Stats(replica_id=name, incarnation="i", epoch=3, step=44, time=200.0)
    puts = [Put(f"/ftkit/{job}/{key}", encode(value)) for key, value in (values | more).items()]
    for start in range(0, len(puts), 100):
        etcd.txn([], puts[start : start + 100])


@pytest.fixture
def etcd(etcd_url):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as client:
        yield client


def test_jobs_are_listed_with_their_state_at_a_cost_independent_of_their_size(own_etcd, capsys, monkeypatch):
    assert main(["jobs", "--etcd", own_etcd.url]) == 0
    assert capsys.readouterr().out == "no jobs found\n"
    stalled = Stats(replica_id="t0", incarnation="i", epoch=3, step=44, stalled_s=70.0)
    dead = Departed(replica_id="t0", incarnation="i", version=Version(3, 47))
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        write_job(etcd, "a", size=300)
        write_job(etcd, "a-b", live=0, finished=Finished(version=Version(3, 50), time=300.0))
        write_job(etcd, "a0", live=0, **{"departed/t0": dead})
        write_job(etcd, "a1", live=0, spent=Totals(version=Version(3, 46)))
        write_job(etcd, "b-lost", live=1)
        write_job(etcd, "c", abort=Abort(epoch=3))
        write_job(etcd, "d", **{"stats/t0": stalled})
        etcd.put("/ftkit/b", b"a key of no job")
        etcd.put("/ftkit/e\x1b[2J/epoch", b"not JSON")
    keys_read, call = [], EtcdChannel.call

    def counted(*arguments, **keywords):
        answer = call(*arguments, **keywords)
        keys_read.extend(answer.kvs)
        return answer

    monkeypatch.setattr(EtcdChannel, "call", counted)
    assert main(["jobs", "--json", "--etcd", own_etcd.url]) == 0
    assert [
        (j["job"], j["state"], j["replicas"], j["step"]) for j in json.loads(capsys.readouterr().out)
    ] == [
        ("a", "training", 300, 44),
        ("a-b", "finished", 0, 50),
        ("a0", "stopped", 0, 47),
        ("a1", "stopped", 0, 46),
        ("b-lost", "waiting", 1, 44),
        ("c", "waiting", 2, 44),
        ("d", "stalled", 2, 44),
        ("e\x1b[2J", "stopped", 0, None),
    ]
    assert len(keys_read) <= 8 * 5
    assert main(["jobs", "--etcd", own_etcd.url]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split()[:5] == ["a", "training", "300", "3", "44"]
    assert lines[-1].startswith("e\\x1b[2J")


def test_a_restricted_user_sees_and_deletes_only_what_its_roles_allow(auth_server, capsys):
    for words in (
        "role add team",
        "role grant-permission team --prefix=true readwrite /ftkit/team-",
        "role grant-permission team --prefix=true read /ftkit/shown/",
        "user add member:pw",
        "user grant-role member team",
    ):
        ctl(auth_server, "--user=root:pw", *words.split())
    with Etcd(EtcdSettings(endpoints=(auth_server.url,), user="me", password="pw")) as etcd:
        for job in ("team-1", "team-2", "shown", "secret"):
            write_job(etcd, job, live=0)
    user = ["--etcd", auth_server.url, "--etcd-user", "member:pw"]
    assert main(["delete", "team-2", *user]) == 0
    assert main(["delete", "shown", *user]) == 1
    assert "denies access" in capsys.readouterr().err
    assert main(["jobs", "--json", *user]) == 0
    out, err = capsys.readouterr()
    assert [j["job"] for j in json.loads(out)] == ["shown", "team-1"]
    assert "may not read all jobs" in err
    assert main(["jobs", "--etcd", auth_server.url]) == 1, "missing credentials are an error"


def test_delete_removes_only_the_job_with_exactly_that_name(etcd, etcd_url, job, capsys):
    for name in (job, f"{job}0", f"{job}-2"):
        write_job(etcd, name, live=0)
    assert main(["delete", job[:-1], "--etcd", etcd_url]) == 1
    assert "there is no job" in capsys.readouterr().err
    assert main(["delete", job, "--json", "--etcd", etcd_url]) == 0
    assert json.loads(capsys.readouterr().out) == {"job": job, "deleted_keys": 2}
    assert {kv.key.split("/")[2] for kv in etcd.list(f"/ftkit/{job}")[0]} == {f"{job}0", f"{job}-2"}


@pytest.mark.parametrize("key", ["members/t9", "tickets/t9", "stats/t9", "sizes/t9"])
def test_delete_refuses_a_job_with_any_key_of_a_running_group(etcd, etcd_url, job, key, capsys):
    write_job(etcd, job, live=0, finished=Finished(version=Version(3, 50)), **{key: {}})
    assert main(["delete", job, "--etcd", etcd_url]) == 1
    assert "is running, so nothing was deleted" in capsys.readouterr().err
    assert len(etcd.list(f"/ftkit/{job}/")[0]) == 4


@pytest.mark.parametrize("name", ["", "a/members"])
def test_delete_refuses_what_is_not_a_job_name(name, etcd_url):
    with pytest.raises(SystemExit, match="2"):
        main(["delete", name, "--etcd", etcd_url])
