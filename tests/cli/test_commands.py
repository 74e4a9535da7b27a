"""Tests of `ftkit status`, `watch`, `drain` and `evict` against a real etcd, and of shared CLI behavior."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import msgspec
import pytest

from ftkit.cli.control import holders_of_state
from ftkit.cli.main import main
from ftkit.core.model import Control, Finished, JobConfig, Quorum, QuorumMember, Record, Ticket, Version
from ftkit.dashboard.job import JobView
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import Stats
from tests.cli.conftest import Start, eventually

Put = Callable[[str, object], None]


@pytest.fixture
def etcd(etcd_url: str) -> Iterator[Etcd]:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as client:
        yield client


@pytest.fixture
def put(etcd: Etcd, job: str) -> Put:
    return lambda key, value: void(etcd.put(f"/ftkit/{job}/{key}", msgspec.json.encode(value)))


@pytest.fixture
def where(etcd_url: str, job: str) -> tuple[str, ...]:
    return ("--etcd", etcd_url, "--job", job)


def void(_: object) -> None:
    """Drop a value."""


def record(name: str) -> Record:
    return Record(replica_id=name, incarnation="i", host="h", pid=7)


def test_status_shows_the_job(start: Start, put: Put, where: tuple[str, ...]) -> None:
    put("config", JobConfig(min_replicas=1))
    put("members/t0", record("t0"))
    put("epoch", Quorum(id=3, members=(QuorumMember("t0", "i", Version(2, 40)),), time=time.time()))
    put("timeline/0000000003", Quorum(id=3, members=()))
    put("stats/t0", Stats(replica_id="t0", incarnation="i", time=time.time(), epoch=3, step=44))
    run = start("status", *where)
    assert run.wait() == 0
    assert "training, quorum 3" in run.out[0]
    assert any(line.split()[:3] == ["0", "t0", "44"] for line in run.out)
    run = start("status", "--json", *where)
    assert run.wait() == 0
    status = json.loads(run.out[0])
    assert (status["state"], status["epoch"], status["step"], status["members"][0]["host"]) == (
        "training",
        3,
        44,
        "h",
    )


def test_status_says_why_there_is_no_quorum(start: Start, put: Put, where: tuple[str, ...]) -> None:
    put("config", JobConfig(min_replicas=3))
    put("members/t0", record("t0"))
    put("tickets/t0", Ticket(replica_id="t0", incarnation="i", epoch=1))
    run = start("status", *where)
    assert run.wait() == 0
    assert "1 of at least 3 replicas are ready" in run.text


def test_status_lists_other_jobs_if_the_job_does_not_exist(start: Start, own_etcd: EtcdServer) -> None:
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        for key in ("llm-7/members/a", "llm-7/members/b", "llm-70/epoch"):
            etcd.put(f"/ftkit/{key}", b"{}")
    run = start("status", "--etcd", own_etcd.url)
    assert run.wait() == 0
    assert "has joined job default yet; other jobs in etcd: llm-7, llm-70 (see --job)" in run.text


def test_status_can_be_watched(start: Start, put: Put, where: tuple[str, ...]) -> None:
    run = start("status", "--watch", "0.1", "--json", *where)
    run.says('"state":"empty"')
    put("members/t0", record("t0"))
    run.says('"replica_id":"t0"')


def test_watch_prints_each_event(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    put("members/t0", record("t0"))
    run = start("watch", "--json", *where)
    run.says('"event":"joined"')
    put("epoch", Quorum(id=1, members=(QuorumMember("t0", "i", Version(0, 0)),)))
    run.says('"event":"epoch"')
    etcd.delete(f"/ftkit/{job}/members/t0")
    run.says('"event":"vanished"')
    assert [json.loads(line)["event"] for line in run.out] == ["joined", "epoch", "vanished"]


@pytest.mark.slow
def test_watch_survives_an_etcd_outage(start: Start, own_etcd: EtcdServer) -> None:
    run = start("watch", "--etcd", own_etcd.url)
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        etcd.put("/ftkit/default/members/t0", msgspec.json.encode(record("t0")))
        run.says("t0 is live")
        own_etcd.stop()
        run.says("trying again")
        own_etcd.start()
        run.says("etcd answers again")
        etcd.put("/ftkit/default/members/t1", msgspec.json.encode(record("t1")))
        run.says("t1 is live")
    assert sum("t0 is live" in line for line in run.out) == 1
    assert not run.err


def test_watch_exits_after_the_given_time(start: Start, where: tuple[str, ...]) -> None:
    assert start("watch", "--for", "0.2", *where).wait() == 0


@pytest.mark.parametrize("what", ["drain", "evict"])
@pytest.mark.slow
def test_a_request_waits_for_the_keepers_acknowledgement(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...], what: str
) -> None:
    put("members/t0", record("t0"))
    run = start(what, "t0", *where)
    key = f"/ftkit/{job}/control/{what}/t0"
    eventually(lambda: etcd.get(key), "the request")
    found = etcd.get(key)
    assert found is not None
    assert json.loads(found.value)["what"] == what
    assert run.process.poll() is None
    etcd.delete(key)
    assert run.wait() == 0
    assert f"t0 acknowledged the {what} request" in run.text


def test_drain_with_wait_returns_after_the_group_has_left(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    put("members/t0", record("t0"))
    run = start("drain", "t0", "--wait", "--json", *where)
    eventually(lambda: etcd.get(f"/ftkit/{job}/control/drain/t0"), "the request")
    etcd.delete(f"/ftkit/{job}/control/drain/t0")
    etcd.delete(f"/ftkit/{job}/members/t0")
    assert run.wait() == 0
    assert json.loads(run.out[0])["outcome"] == "left"


@pytest.mark.slow
def test_a_rolling_restart_waits_until_the_group_trains_again(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    """Otherwise all groups would leave within seconds, and a broken new version would stop the job."""
    put("members/t0", record("t0"))
    run = start("drain", "t0", "--wait-back", "--json", *where)
    eventually(lambda: etcd.get(f"/ftkit/{job}/control/drain/t0"), "the request")
    etcd.delete(f"/ftkit/{job}/control/drain/t0")
    put("epoch", Quorum(id=1, members=(QuorumMember("t0", "i", Version(0, 4)),)))
    put("members/t0", msgspec.structs.replace(record("t0"), incarnation="j"))
    time.sleep(0.5)
    assert run.process.poll() is None
    for quorum_id in (2, 4):  # The other groups trained in quorum 3 without t0.
        put("epoch", Quorum(id=quorum_id, members=(QuorumMember("t0", "j", Version(0, 0)),)))
        time.sleep(0.3)
    put("stats/t0", Stats(replica_id="t0", incarnation="j", epoch=3, step=7))  # t0 has healed.
    time.sleep(0.5)
    assert run.process.poll() is None, "it may fail in its first step"
    put("stats/t0", Stats(replica_id="t0", incarnation="j", epoch=4, step=8, committed=1))
    assert run.wait() == 0
    assert json.loads(run.out[0])["outcome"] == "back"


def test_wait_back_reports_when_training_has_finished_instead(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    put("members/t0", record("t0"))
    run = start("drain", "t0", "--wait-back", *where)
    eventually(lambda: etcd.get(f"/ftkit/{job}/control/drain/t0"), "the request")
    put("finished", Finished(by="t1", version=Version(1, 9)))
    etcd.delete_prefix(f"/ftkit/{job}/members/")
    assert run.wait() == 0
    assert "t0 has left the job, and training has finished" in run.text


def test_only_live_and_up_to_date_members_hold_the_state() -> None:
    """Only a group that holds the state can continue without the group that is asked to leave."""

    def stats(name: str, quorum_id: int) -> Stats:
        return Stats(replica_id=name, incarnation="i", epoch=quorum_id, step=9)

    names = ("ahead", "behind", "healed", "restarted", "gone")
    versions = {"behind": Version(3, 5), "healed": Version(3, 5)}
    entries = tuple(QuorumMember(name, "i", versions.get(name, Version(4, 8))) for name in names)
    job = JobView("j", quorum=Quorum(id=5, members=entries), stats={"behind": stats("behind", 4)})
    job.stats["healed"] = stats("healed", 5)
    job.members = {name: record(name) for name in names[:3]}
    job.members["restarted"] = msgspec.structs.replace(record("restarted"), incarnation="j")
    assert holders_of_state(job) == ["ahead", "healed"]


@pytest.mark.slow
def test_the_last_group_that_trains_is_kept_until_another_one_does(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    """Draining it would lose the state. In a rolling restart, the previous group may not be back yet."""
    put("members/t0", record("t0"))
    put("members/t1", record("t1"))
    put("epoch", Quorum(id=1, members=(QuorumMember("t0", "i", Version(0, 4)),)))
    run = start("drain", "t0", "--timeout", "0.3", *where)
    assert run.wait() == 1
    assert "t0 alone holds the state of the training" in run.text
    assert etcd.get(f"/ftkit/{job}/control/drain/t0") is None
    forced = start("drain", "t0", "--force", *where)
    eventually(lambda: etcd.get(f"/ftkit/{job}/control/drain/t0"), "the forced request")
    etcd.delete(f"/ftkit/{job}/control/drain/t0")
    assert forced.wait() == 0

    run = start("drain", "t0", *where)
    run.says("waiting until another replica trains")
    assert etcd.get(f"/ftkit/{job}/control/drain/t0") is None
    put("control/drain/t1", Control(what="drain", replica_id="t1"))
    put("epoch", Quorum(id=2, members=tuple(QuorumMember(name, "i", Version(0, 4)) for name in ("t0", "t1"))))
    time.sleep(0.5)
    assert etcd.get(f"/ftkit/{job}/control/drain/t0") is None, "the other one is about to leave, too"
    etcd.delete(f"/ftkit/{job}/control/drain/t1")
    eventually(lambda: etcd.get(f"/ftkit/{job}/control/drain/t0"), "the request")
    etcd.delete(f"/ftkit/{job}/control/drain/t0")
    assert run.wait() == 0


def test_an_unknown_replica_is_refused_with_a_list_of_live_groups(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    """A leftover request for an unknown name would apply to the first group that later uses that name."""
    put("members/t0", record("t0"))
    run = start("drain", "t9", *where)
    assert run.wait() == 1
    assert "no live replica t9; the live replicas are: t0" in run.text
    assert etcd.get(f"/ftkit/{job}/control/drain/t9") is None


def test_an_unacknowledged_request_is_withdrawn(
    start: Start, put: Put, etcd: Etcd, job: str, where: tuple[str, ...]
) -> None:
    put("members/t0", record("t0"))
    run = start("evict", "t0", "--timeout", "0.3", *where)
    assert run.wait() == 1
    assert "did not acknowledge the evict request within 0.3 s. The request is withdrawn" in run.text
    assert etcd.get(f"/ftkit/{job}/control/evict/t0") is None


@pytest.mark.slow
def test_without_etcd_a_command_says_so_in_one_line(start: Start) -> None:
    runs = [start(*c, "--etcd", "http://127.0.0.1:1") for c in (("status",), ("watch",), ("drain", "t0"))]
    for run in runs:
        assert run.wait() == 1
        assert len(run.err) == 1
        assert "no etcd server at http://127.0.0.1:1 can be reached" in run.err[0]
        assert "ftkit doctor" in run.err[0]


@pytest.mark.slow
def test_without_any_etcd_the_error_explains_how_to_start_one() -> None:
    """A new user may never have heard of etcd, and `ftkit doctor` reports no problem in this case."""
    # The default port may be in use on this machine.
    nowhere = ("unshare", "--user", "--map-root-user", "--net")
    if subprocess.run([*nowhere, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("needs the right to make a network namespace")
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    command = [*nowhere, sys.executable, "-m", "ftkit.cli.main", "status"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, env=clean)
    assert run.returncode == 1
    assert "`ftkit launch` start one" in run.stderr


@pytest.mark.slow
def test_an_invalid_setting_prints_one_line_and_exits_with_code_2(start: Start) -> None:
    run = start("status", "--etcd", "http://h:1", env={"FTKIT_LEASE_TTL": "soon"})
    assert run.wait() == 2
    assert len(run.err) == 1
    assert "FTKIT_LEASE_TTL=soon" in run.err[0]
    run = start("status", "--etcd", "embedded")
    assert run.wait() == 2
    run = start("status", "--etcd", "http://h:1", env={"FTKIT_LEASE_TTL": "soon", "FTKIT_DEBUG": "1"})
    assert run.wait() == 1
    assert "Traceback" in run.text


@pytest.mark.slow
def test_a_mistyped_flag_or_path_gets_a_short_error(start: Start) -> None:
    run = start("launch", "--groups", 1, "--timout=3", "--", "true")
    assert run.wait() == 2
    assert "ftkit launch: error: unrecognized arguments: --timout=3; did you mean --timeout?" in run.text
    run = start("launch", "--groups", 1, "--etcd", "http://h:1", "--log-dir", "/proc/logs", "--", "true")
    assert run.wait() == 2
    assert run.err[-1] == "ftkit: /proc/logs: No such file or directory"


@pytest.mark.slow
def test_help_includes_examples(start: Start) -> None:
    for command in ("launch", "status", "watch", "drain", "evict", "doctor"):
        run = start(command, "--help")
        assert run.wait() == 0
        assert "examples:" in run.text, command
    assert start().wait() == 0
    assert start("no-such-command").wait() == 2


@pytest.mark.slow
def test_status_imports_no_torch_and_no_other_command() -> None:
    """The command must start quickly, and importing torch would take seconds."""
    code = """
import sys
from ftkit.cli.main import main
main(["status", "--etcd", "http://127.0.0.1:1"])
heavy = ("torch", "numpy", "ftkit.cli.launch", "ftkit.cli.doctor", "ftkit.launcher")
print("heavy:", [m for m in heavy if m in sys.modules])
"""
    out = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "heavy: []" in out


@pytest.mark.parametrize("words", [[], ["gpu", "--device", "cpu"], ["--help"]])
def test_bench_says_where_the_benchmarks_are(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", *words]) == 2
    assert "python -m scripts.bench" in capsys.readouterr().err
