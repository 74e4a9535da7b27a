"""Tests of the keeper's lifecycle, with real processes and a real etcd."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest

from ftkit.config import STATUS_PIPE, Settings
from ftkit.core.quorum import RETURN_S
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.folder import EtcdFolder
from ftkit.keeper.client import KeeperClient
from ftkit.keeper.processes import process_state
from ftkit.telemetry.event_log import read
from tests.conftest import wait_until
from tests.keeper.conftest import Rank, World, alive
from tests.timing import limit
from transport.net import connect


@pytest.mark.slow
def test_a_group_joins_trains_and_leaves(world: World):
    (a,) = world.train("a", stats_interval=0.2)
    record = world.member("a")
    assert record["pid"] == a.process.pid
    assert record["transports"] == ["127.0.0.1:7000"]
    quorum = world.get(world.keys.quorum)
    assert quorum["id"] == 1
    assert quorum["time"] > 1e9, "the pure core has no clock; the keeper stamps the quorum"
    wait_until(lambda: world.get(world.keys.timeline_of(1)) == quorum)
    a.do("mark", 4, 0)
    wait_until(lambda: (world.get(world.keys.stats_of("a")) or {}).get("phase") == "compute")
    a.do("goodbye", False)
    a.wait("Gone")
    assert world.member("a") is None
    assert world.get(world.keys.departed_of("a"))["how"] == "left"


@pytest.mark.slow
def test_metrics_are_published_immediately_after_a_heal_and_a_first_step(world: World):
    """Otherwise a member that has just healed would be shown at step 0 for up to `stats_interval`."""
    _, b = world.train("a", "b", stats_interval=1000.0)

    def published(name: str) -> object:
        return (world.get(world.keys.stats_of("b")) or {}).get(name)

    b.do("note", 7_000, 0)
    wait_until(lambda: published("bytes_healed") == 7_000)
    b.do("note", 7_000, 1)
    wait_until(lambda: bool(published("steps_per_s")))
    b.kill(signal.SIGSTOP)
    wait_until(lambda: "rank 0 is suspended" in str(published("behind")))
    b.kill(signal.SIGCONT)


@pytest.mark.timing
def test_the_keeper_starts_fast_and_without_torch(world: World):
    """The keeper is ready before the model is built, and needs far less memory than a trainer."""
    begun = time.monotonic()
    a = world.start("a")
    pid = a.wait("up")["value"]["keeper"]
    assert time.monotonic() - begun < limit(5.0)  # This includes the startup of two interpreters.
    maps = Path(f"/proc/{pid}/maps").read_text()
    assert "torch" not in maps
    assert "grpc" in maps
    trainer = Path(f"/proc/{a.process.pid}/maps").read_text()
    assert "grpc" not in trainer, "a trainer may fork, so it must have no threads of gRPC"


@pytest.mark.slow
@pytest.mark.timing
def test_the_death_of_a_trainer_is_reported_immediately(world: World):
    """The survivors must not have to wait for a lease to expire or for a collective to time out."""
    a, b, c = world.train("a", "b", "c")
    killed = time.monotonic()
    c.kill()
    news = [r.wait("AbortWork", quorum_id=1) for r in (a, b)]
    assert max(n["at"] for n in news) - killed < limit(1.0)
    assert "SIGKILL" in news[0]["value"]["why"]
    proof = world.get(world.keys.departed_of("c"))
    assert (proof["how"], proof["incarnation"]) == ("SIGKILL", c.setup["incarnation"])
    assert world.member("c") is None
    assert world.get(world.keys.abort)["epoch"] == 1
    for r in (a, b):
        r.do("want", [1, 7], "peer died")
    assert [r.quorum()["id"] for r in (a, b)] == [2, 2]


@pytest.mark.slow
def test_a_trainer_that_exits_without_goodbye_is_dead_with_its_exit_code(world: World):
    a, b = world.train("a", "b")
    b.do("exit", 3)
    assert "exit 3" in a.wait("AbortWork")["value"]["why"]


@pytest.mark.slow
@pytest.mark.timing
def test_forked_children_do_not_hide_their_trainers_death(world: World):
    """DataLoader workers inherit the connection and live on for a while."""
    a, b = world.train("a", "b")
    b.do("fork")
    b.wait("forked")
    killed = time.monotonic()
    b.kill()
    assert a.wait("AbortWork")["at"] - killed < limit(1.0)
    os.killpg(b.process.pid, signal.SIGKILL)


@pytest.mark.slow
def test_training_continues_when_a_keeper_dies(world: World):
    """The ranks start a new keeper that takes over the member key, without an abort or a new quorum."""
    a, b = world.train("a", "b")
    first = b.keeper_pid()
    os.kill(first, signal.SIGKILL)
    b.wait("Welcome")  # This wait comes first, because `keeper_pid` skips all other reports.
    second = b.keeper_pid()
    assert second not in (0, first)
    lease = world.etcd.get(world.keys.member_of("b")).lease
    assert wait_until(lambda: world.etcd.keep_alive(lease) > 0)
    assert world.get(world.keys.quorum)["id"] == 1
    # The new keeper knows its ranks' quorum, so it notices when that quorum is aborted.
    a.kill()
    b.wait("AbortWork", quorum_id=1)
    assert not [r for r in b.seen if r["kind"] == "lost"]
    assert alive(second)


@pytest.mark.slow
def test_a_keeper_is_replaced_by_a_trainer_with_many_files(world: World):
    """Data loaders can open thousands of files, and select() accepts descriptors only up to 1023."""
    a = world.start("a", more={"num_files": 1100})
    a.wait("Welcome")
    os.kill(a.keeper_pid(), signal.SIGKILL)
    a.wait("Welcome")


@pytest.mark.slow
def test_a_quorum_request_survives_the_death_of_the_keeper(world: World):
    a, b = world.train("a", "b")
    os.kill(b.keeper_pid(), signal.SIGKILL)
    b.do("want", [1, 3], "")
    a.do("want", [1, 3], "")
    assert a.quorum()["seats"] == b.quorum()["seats"]


@pytest.mark.slow
def test_a_stopped_keeper_is_replaced(world: World):
    """A suspended keeper cannot renew the lease, and must not resume alongside its successor."""
    world.settings["lease_ttl"] = 2
    (a,) = world.train("a")
    first = a.keeper_pid()
    os.kill(first, signal.SIGSTOP)
    a.wait("Welcome", timeout_s=30)
    assert not alive(first)
    assert world.member("a")["incarnation"] == a.setup["incarnation"]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timing
def test_a_keeper_that_resumes_just_before_its_replacement_keeps_its_ranks(world: World):
    """Otherwise the keeper would declare the ranks that gave up on it dead, and the group would end.

    The keeper must resume between the timeouts of the two ranks, so this test needs an idle machine.
    """
    world.settings["lease_ttl"] = 2
    first, second = start_pair(world)
    keeper = first.keeper_pid()
    os.kill(keeper, signal.SIGSTOP)
    first.kill(signal.SIGSTOP)  # This delays the first rank's timeout relative to the second rank's.
    time.sleep(2.0)
    first.kill(signal.SIGCONT)
    time.sleep(3.9)
    os.kill(keeper, signal.SIGCONT)
    for r in (first, second):
        r.t0 = time.monotonic()
        wait_until(lambda r=r: r.wait("Heartbeat")["at"] > r.t0 + 1.0)
        assert not [s for s in r.seen if s["kind"] in ("Refused", "lost")]


@pytest.mark.slow
def test_a_second_process_of_the_same_name_is_refused(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """The error identifies the process that uses the name, so that the user can find it."""
    (a,) = world.train("a", lease_ttl=4)
    os.mkfifo(tmp_path / "news")
    pipe = os.open(tmp_path / "news", os.O_RDONLY | os.O_NONBLOCK)
    monkeypatch.setenv(STATUS_PIPE, str(tmp_path / "news"))
    second = world.start("a", lease_ttl=4)
    refusal = second.wait("Refused")["value"]
    assert refusal["error"] == "NameInUse"
    assert str(a.process.pid) in refusal["message"]
    assert world.member("a")["host"] in refusal["message"]
    assert world.member("a")["pid"] == a.process.pid
    # Without a final empty reason, `ftkit launch` would keep reporting a wait for etcd.
    with open(pipe) as news:
        messages = [json.loads(line) for line in news]
    assert [line["why"] for line in messages][-1] == ""


@pytest.mark.slow
def test_a_replacement_waits_for_a_predecessor_that_has_a_notice(world: World):
    """A refusal is final, so the job would lose this replica for good. A stopped replacement is no fault."""
    (a,) = world.train("a", lease_ttl=4)
    a.do("notice")
    wait_until(lambda: (world.get(world.keys.stats_of("a")) or {}).get("is_leaving"))
    stopped, second = (world.start("a", lease_ttl=4) for _ in range(2))
    for one in (stopped, second):  # A duplicate is refused within three seconds, or 15 of these messages.
        wait_until(lambda one=one: one.wait("Waiting") and str(one.seen).count("predecessor") > 20)
    keeper = stopped.keeper_pid()
    stopped.kill()
    wait_until(lambda: not alive(keeper))
    assert "exit" not in [event.kind for event in read(EtcdFolder(world.etcd, world.keys))[0]]
    a.do("goodbye", True)
    second.wait("Welcome")
    assert world.member("a")["pid"] == second.process.pid


@pytest.mark.slow
def test_a_name_is_free_again_when_its_lease_has_run_out(world: World):
    """A machine that reboots before its lease expires must not be refused as a duplicate."""
    world.settings["lease_ttl"] = 2
    (a,) = world.train("a")
    keeper = a.keeper_pid()
    os.kill(keeper, signal.SIGSTOP)
    a.kill()
    os.kill(keeper, signal.SIGKILL)
    again = world.start("a")
    again.wait("Welcome")
    assert world.member("a")["pid"] == again.process.pid


@pytest.mark.slow
def test_a_mismatched_setting_is_named_in_the_refusal(world: World):
    world.train("a", min_replicas=1)
    refusal = world.start("b", min_replicas=2).wait("Refused")["value"]
    assert refusal["error"] == "JobMismatch"
    assert "min_replicas is 2 here and 1 in the job" in refusal["message"]


@pytest.mark.slow
def test_a_model_mismatch_names_the_first_different_tensor(world: World):
    a = world.start("a", more={"fingerprint": "f1", "layout": ["w [2, 2] float32", "b [2] float32"]})
    a.wait("Welcome")
    b = world.start("b", more={"fingerprint": "f2", "layout": ["w [2, 2] float32", "b [3] float32"]})
    refusal = b.wait("Refused")["value"]
    assert "b [3] float32 here, b [2] float32 in the job" in refusal["message"]


def start_pair(world: World, **more: object) -> tuple[Rank, Rank]:
    """Start a group of two ranks. `more` overrides the second rank's setup."""
    first = world.start("a", group_world_size=2)
    more["address"] = first.wait("up")["value"]["address"]
    second = world.start("a", rank=1, incarnation=first.setup["incarnation"], more=more, group_world_size=2)
    for r in (first, second):
        r.wait("Welcome")
    return first, second


@pytest.mark.slow
def test_a_rank_in_another_container_is_not_monitored_by_pid(world: World):
    """Two containers may share a host name while having separate pids and separate /proc file systems."""
    with subprocess.Popen(["sleep", "60"]) as other:
        first, second = start_pair(world, pids="elsewhere", pid=other.pid)
        assert [s["value"]["progress_file"] for r in (first, second) for s in r.seen[-1:]][1] == ""
        other.kill()
    first.wait("Heartbeat")
    first.wait("Heartbeat")
    assert not [s for s in first.seen if s["kind"] == "Refused"]


@pytest.mark.slow
def test_a_group_of_several_ranks_is_one_member(world: World):
    """The group joins when all of its ranks have connected, and dies when any rank dies."""
    first, second = start_pair(world)
    assert len(world.member("a")["transports"]) == 2
    reasons = [s["value"]["reason"] for s in first.seen if s["kind"] == "Waiting"]
    assert "waiting for rank 1 of this replica" in reasons
    first.do("want", [0, 0], "")
    second.do("want", [0, 0], "")
    assert first.quorum() == second.quorum()
    second.kill()
    refusal = first.wait("Refused")["value"]
    assert "rank 1: SIGKILL" in refusal["message"]
    proof = wait_until(lambda: world.get(world.keys.departed_of("a")))
    assert proof["how"] == "rank 1: SIGKILL"


@pytest.mark.slow
def test_a_suspended_trainer_leaves_the_job_and_rejoins(world: World):
    """Peers must not wait for a process under a debugger, and that process must rejoin by itself."""
    a, b = world.train("a", "b", freeze_grace=0.5)
    b.kill(signal.SIGSTOP)
    why = a.wait("AbortWork", quorum_id=1)["value"]["why"]
    assert "frozen" in why
    wait_until(lambda: world.member("b") is None)
    b.kill(signal.SIGCONT)
    b.wait("AbortWork", quorum_id=1)
    wait_until(lambda: world.member("b") is not None)


@pytest.mark.slow
def test_a_hung_trainer_departs_and_is_killed(world: World):
    a, b = world.train("a", "b", progress_timeout=0.6)
    b.do("mark", 4, 0)
    why = a.wait("AbortWork", quorum_id=1)["value"]["why"]
    assert "hung" in why
    assert b.process.wait(30) == -signal.SIGKILL


@pytest.mark.slow
def test_waiting_for_peers_does_not_count_as_a_hang(world: World):
    (a,) = world.train("a", progress_timeout=0.4)
    a.do("mark", 4, 2)
    a.wait("Heartbeat")
    a.wait("Heartbeat")
    a.wait("Heartbeat")
    a.wait("Heartbeat")
    assert a.process.poll() is None


@pytest.mark.slow
def test_an_operator_can_drain_and_evict(world: World):
    world.settings["lease_ttl"] = 2
    a, b = world.train("a", "b")
    world.etcd.put(world.keys.control_of("drain", "b"), b'{"what":"drain","replica_id":"b"}')
    b.wait("Leave", what="drain")
    wait_until(lambda: world.get(world.keys.control_of("drain", "b")) is None)
    # A replica that ignores its eviction is killed.
    world.etcd.put(world.keys.control_of("evict", "b"), b'{"what":"evict","replica_id":"b"}')
    b.wait("Leave", what="evict")
    a.wait("AbortWork", quorum_id=1)
    assert b.process.wait(30) == -signal.SIGKILL
    assert world.get(world.keys.departed_of("b"))["how"] == "evicted"


@pytest.mark.slow
@pytest.mark.parametrize("old_kernel", [False, True])
def test_a_keeper_exits_if_its_trainer_dies_before_connecting(world: World, old_kernel: bool):
    """No other process would ever stop this keeper."""
    a = world.start("a", more={"old_kernel": old_kernel, "connects": False})
    keeper = a.wait("up")["value"]["keeper"]
    a.kill()
    wait_until(lambda: process_state(keeper) in ("", "Z"))  # init may take seconds to reap an orphan.


@pytest.mark.slow
def test_signals_to_the_terminals_processes_do_not_reach_the_keeper(world: World):
    """Ctrl-C stops the trainers, and the keeper must live long enough to report that to etcd."""
    a, b = world.train("a", "b")
    keeper = b.keeper_pid()
    assert os.getsid(keeper) == keeper
    os.kill(keeper, signal.SIGINT)
    os.kill(keeper, signal.SIGTERM)
    b.wait("Heartbeat")
    b.wait("Heartbeat")
    assert alive(keeper)
    assert a.process.poll() is None


@pytest.mark.slow
def test_only_a_thousand_quorums_of_history_are_kept(world: World):
    for i in (1, 2, 500, 1501):
        world.etcd.put(world.keys.timeline_of(i), b"{}")
    # Without this key, etcd would seem to have lost data and the quorum id would be based on the time.
    world.etcd.put(world.keys.quorum, b'{"id": 1600, "seats": []}')
    a = world.start("a")
    a.wait("Welcome")
    a.do("want", [1600, 5], "")
    assert a.quorum()["id"] == 1601
    kvs = wait_until(lambda: len(k := world.etcd.list(world.keys.timeline)[0]) == 2 and k)
    assert [kv.key for kv in kvs] == [world.keys.timeline_of(i) for i in (1501, 1601)]


@pytest.mark.slow
def test_invalid_values_in_etcd_do_not_stop_a_member(world: World):
    world.etcd.put(world.keys.members + "x", b"\xff\x00 no json")
    world.etcd.put(world.keys.tickets + "x", b"[]")
    world.etcd.put(world.keys.control_of("drain", "a"), b"7")
    (a,) = world.train("a")
    assert a.process.poll() is None


@pytest.mark.slow
def test_a_lost_machine_is_a_suspect_when_its_lease_has_run_out(world: World):
    """The keeper and trainer vanish together, so there is no proof of death and none may be assumed (I7)."""
    world.settings["lease_ttl"] = 2
    a, b = world.train("a", "b")
    keeper = b.keeper_pid()
    os.kill(keeper, signal.SIGSTOP)
    b.kill()
    os.kill(keeper, signal.SIGKILL)
    assert a.wait("Suspects", quorum_id=1)["value"]["names"] == ["b"]
    assert world.get(world.keys.departed_of("b")) is None
    assert not [r for r in a.seen if r["kind"] == "AbortWork"]


@pytest.mark.slow
def test_a_lost_job_is_taken_over_when_its_recent_keys_have_expired_and_not_before(world: World):
    world.settings |= {"lease_ttl": 2, "takeover_after": 3000}
    (a,) = world.train("a")
    keeper = a.keeper_pid()
    os.kill(keeper, signal.SIGSTOP)
    a.kill()
    os.kill(keeper, signal.SIGKILL)
    b = world.start("b")
    b.wait("Welcome")
    b.do("want", [0, 0], "")
    wait_until(lambda: world.member("a") is None)
    recent = world.etcd.get(world.keys.recent + "a").lease
    assert world.etcd.time_to_live(recent) > 2990
    time.sleep(RETURN_S + 1.5)
    assert world.get(world.keys.quorum)["id"] == 1
    world.etcd.revoke(recent)
    assert [seat[0] for seat in b.quorum()["seats"]] == ["b"]


@pytest.mark.slow
def test_members_survive_the_expiry_of_etcd_auth_tokens(auth_server: EtcdServer, job: str):
    """Keep-alives, watches and writes all carry an auth token, which expires after a second here."""
    with closing(World(job, auth_server.url, user="me", password="pw")) as world:
        a, b = world.train("a", "b", lease_ttl=3)
        lease = world.etcd.get(world.keys.member_of("b")).lease
        for _ in range(8):
            a.wait("Heartbeat")
        assert world.etcd.get(world.keys.member_of("b")).lease == lease, "it was never lost"
        b.kill()
        a.wait("AbortWork", quorum_id=1)
        a.do("want", [1, 4], "peer died")
        assert a.quorum()["id"] == 2


@pytest.mark.slow
def test_a_wrong_password_fails_startup_with_a_clear_error(auth_server: EtcdServer, job: str):
    with closing(World(job, auth_server.url, user="me", password="no")) as world:
        refusal = world.start("a").wait("Refused")["value"]
    assert refusal["error"] == "EtcdAuthError"
    assert "password" in refusal["message"]


@pytest.mark.slow
def test_a_group_that_was_suspended_with_its_keeper_rejoins(world: World):
    """After a machine is suspended, its keeper has lost its lease and has a stale view of etcd."""
    world.settings["lease_ttl"] = 2
    a, b = world.train("a", "b", freeze_grace=30.0)
    keeper = b.keeper_pid()
    for pid in (keeper, b.process.pid):
        os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: world.member("b") is None)
    a.do("want", [1, 5], "b is gone")
    assert [s[0] for s in a.quorum()["seats"]] == ["a"]
    for pid in (keeper, b.process.pid):
        os.kill(pid, signal.SIGCONT)
    b.wait("AbortWork", quorum_id=1)
    b.do("want", [1, 5], "aborted")
    a.do("entered", 2, [2, 6])
    assert [s[0] for s in b.quorum()["seats"]] == ["a", "b"]


@pytest.mark.slow
def test_embedded_means_one_etcd_for_all_groups_of_the_machine(
    job: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """The first keeper starts the embedded etcd, and the last keeper stops it."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with closing(World(job, "embedded")) as world:
        a, b = world.train("a", "b")
        for r in (a, b):
            r.do("goodbye", False)
            r.wait("Gone")
    assert not list(tmp_path.glob("ftkit-etcd-*/data"))


def test_a_keeper_without_connections_exits_when_its_client_closes(job: str, etcd_url: str):
    """A trainer may fail between its construction and its first step."""
    settings = Settings.resolve({}, etcd=etcd_url, job=job, replica_id="a")
    client = KeeperClient(
        settings,
        rank=0,
        incarnation=job,
        hello=lambda: pytest.fail("it never connects"),
        on_message=lambda message: None,
        on_lost=lambda error: None,
    )
    client.start()
    address = client.address()
    assert address.secret not in repr(address)
    client.close()
    with pytest.raises(OSError, match="refused"):
        connect(address.host, address.port, address.secret.encode(), deadline=time.monotonic() + 10)
