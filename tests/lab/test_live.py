"""Faults in an external job hit only that job's processes, and lasting faults are undone."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from ftkit.cli.main import main
from ftkit.core.model import Quorum, QuorumMember, Record, Version
from ftkit.errors import ConfigError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import NewestCheckpoint, Stats, encode
from ftkit.keeper.processes import process_state
from ftkit.lab.chaos.live import Live, lease_ttl_of, look
from ftkit.lab.faults.orders import Orders
from ftkit.lab.faults.plan import Fault, plan
from ftkit.lab.faults.strikes import NoEffect, run_faults
from ftkit.lab.fixtures import LaunchedJob
from ftkit.lab.processes import keepers_of
from tests.conftest import wait_until

TRAINER = Path(__file__).parents[1] / "runtime" / "trainer.py"
LOCAL = TRAINER.with_name("counting_trainer.py")


@pytest.fixture
def etcd(etcd_url: str) -> Iterator[Etcd]:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as client:
        yield client


@pytest.fixture
def sleeper() -> Iterator[Callable[..., int]]:
    """Provide a function that starts a sleeping process with given variables and returns its pid."""
    made: list[subprocess.Popen[bytes]] = []

    def start(**variables: str) -> int:
        made.append(subprocess.Popen(["sleep", "600"], env={"PATH": os.environ["PATH"], **variables}))
        return made[-1].pid

    yield start
    for process in made:
        process.kill()
        process.wait()


def put(
    etcd: Etcd, job: str, name: str, pid: int, *, host: str = "", incarnation: str = "i", lease: int = 0
) -> None:
    record = Record(replica_id=name, incarnation=incarnation, host=host or socket.gethostname(), pid=pid)
    etcd.put(f"/ftkit/{job}/members/{name}", msgspec.json.encode(record), lease)


def test_a_process_that_cannot_be_verified_as_a_member_is_not_signalled(
    etcd: Etcd, job: str, sleeper: Callable[..., int]
) -> None:
    put(etcd, job, "elsewhere", os.getpid(), host="another-host")
    put(etcd, job, "gone", 2**22 + 1)
    put(etcd, job, "nobody", sleeper())
    put(etcd, job, "other-name", sleeper(FTKIT_REPLICA_ID="trainer-7"))
    put(etcd, job, "other-job", sleeper(FTKIT_REPLICA_ID="other-job", FTKIT_JOB="production"))
    mine = sleeper(FTKIT_REPLICA_ID="mine", FTKIT_JOB=job)
    put(etcd, job, "mine", mine)
    reasons = look(etcd, job).why_not
    assert {name: reason.partition(", so ")[0].split()[-1] for name, reason in reasons.items()} == {
        "elsewhere": socket.gethostname(),
        "gone": "container?)",
        "nobody": "keeper",
        "other-name": "FTKIT_REPLICA_ID=trainer-7",
        "other-job": "FTKIT_JOB=production",
    }
    live = Live(etcd, job)
    faults = [Fault(at=0.0, kind="freeze-trainer", victim=i, lasting=600.0, calm=False) for i in range(6)]
    for fault in faults:
        live.look()
        assert not live.ready_for(fault), "no other member would keep training"
        live.strike(fault)
    for member in look(etcd, job).members:
        if member.replica_id not in ("elsewhere", "gone"):
            assert (process_state(member.pid) == "T") == (member.replica_id == "mine")
    live.lasting.take_back(all=True)
    assert process_state(mine) != "T"
    with pytest.raises(ConfigError, match=r"chaos\.py"):
        live.strike(Fault(at=0.0, kind="etcd-wipe"))


@pytest.mark.parametrize(
    "kind", ["kill-keeper", "expire-lease", "revoke-lease", "revoke-all", "hang-in-loader"]
)
def test_a_fault_that_finds_nothing_to_hit_counts_as_skipped(
    etcd: Etcd, job: str, sleeper: Callable[..., int], kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This member has no keeper, no lease and no injector."""
    monkeypatch.setattr("ftkit.lab.faults.strikes.RETRY_S", 0.0)
    monkeypatch.setattr(Live, "ready_for", lambda *_: True)
    put(etcd, job, "a", sleeper(FTKIT_REPLICA_ID="a"))
    said: list[str] = []
    assert run_faults(Live(etcd, job), [Fault(at=0.0, kind=kind, victim=0)], say=said.append) == ([], 1)
    assert said
    assert all("had no effect" in line for line in said)


def test_a_strike_in_a_test_raises_unless_it_takes_effect(
    etcd: Etcd, job: str, sleeper: Callable[..., int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This member stays registered after SIGTERM, and never reaches a phase of a step."""
    monkeypatch.setattr(Orders, "of_process", lambda pid: Orders(tmp_path))
    made = LaunchedJob(None, Live(etcd, job), tmp_path / "log", job)  # type: ignore[arg-type]
    with pytest.raises(NoEffect, match="no member"):
        made.strike("kill")
    put(etcd, job, "a", sleeper(FTKIT_REPLICA_ID="a"))
    with pytest.raises(NoEffect, match="did not reach the phase 'save'"):
        made.strike("kill-in-save", "a", timeout_s=0.05)
    assert not Orders(tmp_path).waiting()
    with pytest.raises(NoEffect, match="did not leave"):
        made.strike("drain", "a", timeout_s=0.05)


def test_a_strike_in_a_test_follows_the_jobs_lease_and_refuses_bad_arguments(
    etcd: Etcd, job: str, sleeper: Callable[..., int], tmp_path: Path
) -> None:
    for name in ("a", "b"):
        put(etcd, job, name, sleeper(FTKIT_REPLICA_ID=name), lease=etcd.grant(300))
    made = LaunchedJob(None, Live(etcd, job), tmp_path / "log", job)  # type: ignore[arg-type]
    assert lease_ttl_of(etcd, job) == 300
    for kind, name, lasting, message in (
        ("expire-lease", "a", 6, "a lease of 300 s may outlast"),
        ("freeze", "a", -1, "negative"),
        ("kill", "c", 0, r"members are \['a', 'b'\]"),
        ("kil", "a", 0, "choose from kill,"),
        ("revoke-all", "a", 0, "omit the name"),
    ):
        with pytest.raises(ConfigError, match=message):
            made.strike(kind, name, lasting=lasting)
    first, second = (member.pid for member in look(etcd, job).members)
    assert made.strike("freeze", "a").endswith("for 600.0 s")
    made.strike("blink", "b", lasting=0.1)
    wait_until(lambda: process_state(second) != "T")  # The test does not have to poll the job.
    assert process_state(first) == "T"
    made.live.close()
    made.strike("revoke-lease")
    assert [member.replica_id for member in look(etcd, job).members] == ["b"]


def test_the_last_member_that_holds_the_state_is_spared(
    etcd: Etcd, job: str, sleeper: Callable[..., int]
) -> None:
    """A joining replica is in the quorum while it heals. Only its first commit proves it has the state."""
    for name in ("a", "b"):
        put(etcd, job, name, sleeper(FTKIT_REPLICA_ID=name), incarnation=name)
    entries = (QuorumMember("a", "a", Version(3, 40)), QuorumMember("b", "b", Version(0, 0)))
    etcd.put(f"/ftkit/{job}/epoch", msgspec.json.encode(Quorum(id=4, members=entries)))
    live = Live(etcd, job)
    kills = [Fault(at=0.0, kind="kill", victim=i, calm=False) for i in range(2)]
    live.look()
    assert [live.ready_for(kill) for kill in kills] == [False, True]
    for quorum_id, both in ((3, False), (4, True)):
        stats = Stats(replica_id="b", incarnation="b", epoch=quorum_id, step=41)
        etcd.put(f"/ftkit/{job}/stats/b", msgspec.json.encode(stats))
        live.look()
        assert live.ready_for(kills[0]) is both


def test_a_dry_run_prints_the_plan_and_signals_no_process(
    etcd: Etcd, etcd_url: str, job: str, sleeper: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    pid = sleeper(FTKIT_REPLICA_ID="a")
    put(etcd, job, "a", pid)
    put(etcd, job, "b", pid, host="another-host")
    where = ["--etcd", etcd_url, "--job", job, "--seed", "7"]
    assert main(["chaos", *where, "--dry-run", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert [m["replica_id"] for m in report["members"] if not m["why_not"]] == ["a"]
    assert len(report["faults"]) == report["skipped"] > 0
    assert main(["chaos", *where, "--dry-run"]) == 0
    assert "b: another-host" in capsys.readouterr().out
    assert process_state(pid) == "S"
    assert main(["chaos", *where, "--faults", "etcd-kill"]) == 2
    assert "scripts/chaos.py" in capsys.readouterr().err
    assert main(["chaos", *where, "--faults", "hang-in-forward"]) == 2
    assert "-m ftkit.lab.faults.inside train.py" in capsys.readouterr().err
    assert main(["chaos", "--etcd", etcd_url, "--job", f"{job}-none"]) == 2
    assert "no member" in capsys.readouterr().err


@pytest.mark.timeout(240)
@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_fixtures_inject_faults_into_a_users_job(
    chaos_job: Callable[..., LaunchedJob], tmp_path: Path
) -> None:
    """After faults that need no restart and then a kill, frozen groups resume and the killed one rejoins."""
    job = chaos_job(TRAINER, "--period-ms", 20, groups=2, lease_ttl=2, planned_batch=False)
    names = ("trainer-0", "trainer-1")
    quorum_id = job.wait_training(*names)
    live, journal = job.live, tmp_path / "chaos.jsonl"
    live.journal = journal
    gentle = ["blink", "kill-keeper", "revoke-lease", "revoke-all"]
    faults = plan(5, seconds=40.0, every_s=0.5, kinds=gentle, turmoil=0.5)[: len(gentle)]
    done, skipped = run_faults(live, faults, seconds=60.0)
    assert (len(done), skipped) == (len(gentle), 0)
    assert not live.lasting
    job.wait_training(*names)
    before = {m.replica_id: m.incarnation for m in live.look().members}
    assert job.strike("kill", "trainer-1").startswith("kill trainer-1")
    job.wait(
        lambda v: (
            v.is_stable
            and v.epoch.id > quorum_id
            and len(v.members) == 2
            and {m.replica_id: m.incarnation for m in v.members} != before
        ),
        "trainer-1 to come back",
    )
    after = {m.replica_id: m.incarnation for m in live.look().members}
    assert [name for name in names if after[name] != before[name]] == ["trainer-1"]
    kinds = {json.loads(line)["kind"] for line in journal.read_text().splitlines()}
    assert kinds == {"SIGSTOP", "SIGCONT", "SIGKILL", "revoke-lease", "revoke-all"}
    assert all(keepers_of(m.pid) for m in live.look().members)


def test_a_replica_that_was_told_to_hang_does_not_count_as_one_that_keeps_training(
    etcd: Etcd, job: str, sleeper: Callable[..., int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = Orders(tmp_path)
    monkeypatch.setattr(Orders, "of_process", lambda pid: orders)
    for name in ("a", "b"):
        put(etcd, job, name, sleeper(FTKIT_REPLICA_ID=name), incarnation=name)
    entries = tuple(QuorumMember(name, name, Version(3, 40)) for name in ("a", "b"))
    etcd.put(f"/ftkit/{job}/epoch", msgspec.json.encode(Quorum(id=4, members=entries)))
    live = Live(etcd, job)
    hang, kill = (
        Fault(at=0.0, kind="hang-in-loader", victim=0),
        Fault(at=0.0, kind="kill", victim=1, calm=False),
    )
    live.look()
    assert live.ready_for(kill)
    live.strike(hang)
    assert not live.ready_for(kill)
    live.close()
    assert (live.withdrawn, orders.waiting()) == ([hang], set())


@pytest.mark.timeout(240)
@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize(
    ("phase", "script"),
    [
        ("backward", TRAINER),
        *(pytest.param(phase, TRAINER, marks=pytest.mark.extended) for phase in ("forward", "loader")),
        *(pytest.param(phase, LOCAL, marks=pytest.mark.extended) for phase in ("backward", "loader")),
    ],
)
def test_the_command_makes_a_users_script_hang(
    chaos_job: Callable[..., LaunchedJob], chaos_etcd: EtcdServer, tmp_path: Path, phase: str, script: Path
) -> None:
    job = chaos_job(script, "--period-ms", 20, injector=True, timeout=5, hang_grace=600, planned_batch=False)
    job.wait_training("trainer-0", "trainer-1")
    flags = ["--etcd", chaos_etcd.url, "--job", job.name, "--log", str(tmp_path), "--turmoil", "0"]
    # The plan has one fault, which may wait for the job for as long as the command runs.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ftkit.cli.chaos.plan", lambda *words, **more: plan(*words, **more)[:1])
        assert main(["chaos", *flags, "--faults", f"hang-in-{phase}", "--every", "0.1"]) == 0
    (fault,) = map(json.loads, (tmp_path / "chaos.jsonl").read_text().splitlines())
    assert (fault["kind"], fault["phase"]) == ("hang", phase)
    (healthy,) = {"trainer-0", "trainer-1"} - {fault["replica"]}
    job.wait_training(healthy)
    os.kill(fault["pid"], signal.SIGKILL)  # Otherwise the launcher would wait for it at the end.


@pytest.mark.parametrize("step", [None, 5])
def test_a_lone_group_is_struck_only_on_request_and_only_once_it_has_a_checkpoint(
    etcd: Etcd, etcd_url: str, job: str, sleeper: Callable[..., int], step: int | None
) -> None:
    put(etcd, job, "a", sleeper(FTKIT_REPLICA_ID="a"))
    etcd.put(f"/ftkit/{job}/epoch", encode(Quorum(id=4, members=(QuorumMember("a", "i", Version(3, 40)),))))
    etcd.put(f"/ftkit/{job}/checkpoint", encode(NewestCheckpoint(step=step)))
    for keep in (0, 1):
        live = Live(etcd, job, keep)
        live.look()
        assert live.ready_for(Fault(at=0.0, kind="kill", victim=0, calm=False)) is (not keep and bool(step))
    assert main(["chaos", "--etcd", etcd_url, "--job", job, "--keep", "0", "--dry-run"]) == (0 if step else 2)
