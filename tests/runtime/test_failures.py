"""One replica group fails in each possible way; the others continue, and all finish bitwise equal."""

from __future__ import annotations

import itertools
import os
import signal
import time
from collections.abc import Callable

import pytest

from tests.runtime.cluster import Cluster, Group, longest_gap
from tests.timing import limit

MakeCluster = Callable[..., Cluster]


def survive(c: Cluster, survivors: list[Group], since: float, timeout: float = 30.0) -> float:
    """Wait until the survivors commit without the lost group; return their longest pause."""
    n = len(survivors)
    c.wait(lambda: all(len(g.commits(since, n)) >= 5 for g in survivors), "the survivors", survivors, timeout)
    return max(longest_gap(g.commits(), since, g.commits(since, n)[0]["t"]) for g in survivors)


def come_back(c: Cluster, groups: list[Group], *args: object) -> None:
    """Start the last group again, and wait until all train together."""
    groups[-1] = c.start(groups[-1].replica_id, *args)
    c.wait_together(groups, since=groups[-1].started)


@pytest.mark.parametrize(
    ("inside", "kills"),
    [
        ("anywhere", 1),
        ("backward", 2),
        pytest.param("anywhere", 3, marks=pytest.mark.extended),
        pytest.param("backward", 3, marks=pytest.mark.extended),
    ],
)
@pytest.mark.slow
@pytest.mark.timing
def test_a_killed_group_costs_no_step_and_comes_back(
    cluster: MakeCluster, etcd_url: str, inside: str, kills: int
) -> None:
    """The survivors complete the step in which their peer dies, even during the backward pass."""
    c = cluster(etcd_url, lease_ttl=20)  # A wait for the lease must exceed the relaxed limit.
    groups = c.start_all(3, "--period-ms", 30)
    for _ in range(kills):
        since = groups[-1].signal(signal.SIGKILL if inside == "anywhere" else signal.SIGUSR2)
        pause = survive(c, groups[:-1], since)
        assert pause < limit(2.0)
        come_back(c, groups, "--period-ms", 30)
        assert groups[-1].events("healed")[0]["detail"]["bytes"] > 0
    c.check_versions()
    ends = c.finish(groups)
    assert len(ends) == 3
    failed = [r for g in groups[:-1] for r in g.steps() if not r["ok"]]
    assert len(failed) <= 2, "a death between the reduction and the vote may cost a step, other deaths none"


@pytest.mark.slow
def test_only_the_killed_replica_of_five_exits(cluster: MakeCluster, etcd_url: str) -> None:
    """gloo notifies only the neighbors in its ring, so the abort must release the other replicas."""
    c = cluster(etcd_url)
    groups = c.start_all(5, "--period-ms", 20)
    since = groups[-1].signal(signal.SIGKILL)
    survive(c, groups[:-1], since)
    assert all(g.alive for g in groups[:-1])
    c.check_versions()


@pytest.mark.slow
def test_the_survivors_do_not_wait_for_the_lease_of_a_group_that_died_with_its_keeper(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Nobody writes a proof of death if a whole container is killed, but its ports refuse connections."""
    c = cluster(etcd_url, lease_ttl=15, timeout=60)
    groups = c.start_all(3)
    keeper = groups[0].keeper_pid()
    os.kill(keeper, signal.SIGSTOP)  # The trainer would replace a keeper that dies first.
    since = groups[0].signal(signal.SIGKILL)
    os.kill(keeper, signal.SIGKILL)
    assert survive(c, groups[1:], since) < 9, "the lease had at least 10 s left"
    c.check_versions()


@pytest.mark.parametrize("victim", [2, pytest.param(0, marks=pytest.mark.extended)])
@pytest.mark.slow
def test_the_survivors_of_a_killed_container_regroup_while_they_compute(
    cluster: MakeCluster, etcd_url: str, victim: int
) -> None:
    """The step and the lease outlast the test, so neither a collective nor etcd can report the death."""
    times = {"lease_ttl": 200, "outage_grace": 600, "takeover_after": 1200, "timeout": 600}
    c = cluster(etcd_url, **times, expected_replicas=3, init_sync=False)
    groups = [c.start(name, "--period-ms", 600_000, "--seed", 0) for name in "abc"]
    c.wait(lambda: all(g.events("configured") for g in groups), "the first quorum", groups)
    time.sleep(1)  # No event marks the step's start. An earlier kill would only make the test easier.
    dead = groups.pop(victim)
    keeper = dead.keeper_pid()
    os.kill(keeper, signal.SIGSTOP)
    dead.signal(signal.SIGKILL)
    os.kill(keeper, signal.SIGKILL)
    c.wait(lambda: all(len(g.events("want")) > 1 for g in groups), "requests for a new quorum", groups)


@pytest.mark.parametrize("what", ["trainer", "host"])
@pytest.mark.slow
@pytest.mark.timing
def test_a_frozen_group_is_evicted_after_its_lease_and_heals_when_it_resumes(
    cluster: MakeCluster, etcd_url: str, what: str
) -> None:
    """The keeper detects a stopped trainer. If the keeper is frozen too, the lease expires."""
    c = cluster(etcd_url, lease_ttl=2, timeout=60)
    groups = c.start_all(3)
    frozen = groups[-1]
    keeper = frozen.keeper_pid()
    if what == "host":
        os.kill(keeper, signal.SIGSTOP)
    since = frozen.signal(signal.SIGSTOP)
    pause = survive(c, groups[:-1], since)
    assert pause < limit(2 + 2)  # the lease, and the time to form a new quorum
    thawed = time.monotonic()
    if what == "host":
        os.kill(keeper, signal.SIGCONT)
    frozen.signal(signal.SIGCONT)
    c.wait_together(groups, since=thawed)
    c.check_versions()


@pytest.mark.slow
@pytest.mark.timing
def test_a_hung_training_thread_is_noticed_and_its_process_ended(cluster: MakeCluster, etcd_url: str) -> None:
    """The other threads keep running and the lease stays alive, so only missing progress shows the hang."""
    c = cluster(etcd_url, progress_timeout=2)
    groups = c.start_all(3)
    since = groups[-1].signal(signal.SIGUSR1)
    pause = survive(c, groups[:-1], since)
    assert pause < limit(2 + 2)
    assert groups[-1].process.wait(30) != 0


@pytest.mark.slow
def test_sigterm_leaves_at_a_boundary_without_a_lost_step(cluster: MakeCluster, etcd_url: str) -> None:
    """A preemption notice is not a failure: the replica exits with 0, and the others lose nothing."""
    c = cluster(etcd_url)
    groups = c.start_all(3, "--period-ms", 30)
    since = groups[-1].signal(signal.SIGTERM)
    survive(c, groups[:-1], since)
    assert groups[-1].process.wait(30) == 0
    assert not [r for g in groups for r in g.steps(since) if not r["ok"]]
    c.check_versions()


@pytest.mark.slow
def test_a_join_costs_the_others_no_step(cluster: MakeCluster, etcd_url: str) -> None:
    """All replicas switch quorum at the same step boundary, which they agree on in a vote."""
    c = cluster(etcd_url)
    groups = c.start_all(2, "--period-ms", 20)
    since = time.monotonic()
    joiner = c.start("trainer-2", "--period-ms", 20)
    c.wait_together([*groups, joiner], since=since)
    assert not [r for g in groups for r in g.steps(since) if not r["ok"]]
    assert joiner.commits()[0]["step"] > groups[0].commits()[0]["step"]
    c.check_versions()


@pytest.mark.parametrize("period_ms", [20, 1500])
@pytest.mark.slow
def test_training_does_not_wait_for_the_quorum_of_a_joining_replica(
    cluster: MakeCluster, etcd_url: str, period_ms: int
) -> None:
    """The new quorum forms while the others compute, and they enter it at their next vote."""
    c = cluster(etcd_url)
    groups = [c.start(f"trainer-{i}", "--period-ms", period_ms, expected_replicas=2) for i in range(2)]
    c.wait_together(groups, commits=2)
    since = time.monotonic()
    joiner = c.start("trainer-2", "--period-ms", period_ms)
    c.wait_together([*groups, joiner], commits=1, since=since)
    for g in groups:
        told = [r["event"] for r in g.rows() if r.get("at", 0.0) > since]
        assert told[:3] == ["closing", "configured", "commit"]
    asked = joiner.events("want")[0]["at"]
    meanwhile = [r for r in groups[0].commits(asked) if r["n"] == 2]
    assert period_ms < 1000 or len(meanwhile) <= 2, "it waits for the end of the step, and of no other"
    c.check_versions()


@pytest.mark.slow
def test_failures_do_not_change_the_trained_weights(cluster: MakeCluster, etcd_url: str, job: str) -> None:
    """If all groups are required, a run with three failures is bitwise equal to a run without any."""
    args = ("--steps", 40, "--period-ms", 15, "--seed", 7)
    troubled = cluster(etcd_url, min_replicas=3)
    troubled.hold_at(0)
    groups = [troubled.start(f"trainer-{i}", *args) for i in range(3)]
    for victim, last in (2, 12), (0, 24), (1, 36):
        mark = time.monotonic()
        troubled.hold_at(last)
        troubled.wait(lambda m=mark: all(len(g.commits(m)) >= 5 for g in groups), "some steps", groups)
        groups[victim].process.kill()
        groups[victim].process.wait()
        groups[victim] = troubled.start(f"trainer-{victim}", *args)
    troubled.hold_at(None)
    calm = cluster(etcd_url, min_replicas=3)
    calm.env["FTKIT_JOB"] = f"{job}-calm"
    ends = troubled.wait_end(groups) + calm.wait_end([calm.start(f"trainer-{i}", *args) for i in range(3)])
    assert [r["step"] for r in ends] == [40] * 6
    assert len({r["hash"] for r in ends}) == 1
    troubled.check_versions()


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_held_gil_does_not_lose_the_lease(cluster: MakeCluster, etcd_url: str) -> None:
    """The keeper is a separate process, so the lease stays alive and peers wait for the slow step."""
    c = cluster(etcd_url, lease_ttl=2, expected_replicas=3)
    groups = [
        c.start("trainer-0"),
        c.start("trainer-1"),
        c.start("trainer-2", "--hold-gil-at", 20, "--hold-gil-s", 6),
    ]
    c.wait_together(groups)
    c.wait(lambda: _longest_pause(groups[0]) > 5, "the held GIL", groups)
    c.wait_together(groups, since=time.monotonic())
    for g in groups:
        before, after = max(itertools.pairwise(g.commits()), key=lambda pair: pair[1]["t"] - pair[0]["t"])
        assert (before["epoch"], before["n"]) == (after["epoch"], 3), "one quorum before and after"
    assert not [r for g in groups for r in g.steps() if not r["ok"]]


def _longest_pause(group: Group) -> float:
    times = [r["t"] for r in group.commits()]
    return max(b - a for a, b in itertools.pairwise(times))


@pytest.mark.slow
def test_a_dead_keeper_is_replaced_without_a_lost_step(cluster: MakeCluster, etcd_url: str) -> None:
    """The new keeper takes over the member record, with the same incarnation and no new quorum."""
    lease_ttl = 5  # The new keeper must start before the lease expires, also on a busy machine.
    c = cluster(etcd_url, lease_ttl=lease_ttl)
    groups = c.start_all(2)
    quorum = groups[0].commits()[-1]["epoch"]
    for g in groups:
        old = g.keeper_pid()
        os.kill(old, signal.SIGKILL)
        since = time.monotonic()
        c.wait(lambda g=g, old=old: _another_keeper(g, old), "another keeper", groups)
        c.wait_together(groups, commits=100, since=since)
    time_of_a_lease = since + lease_ttl + 2
    c.wait(lambda: time.monotonic() > time_of_a_lease, "a lease's life", groups)
    assert groups[0].commits()[-1]["epoch"] == quorum
    assert not [r for g in groups for r in g.steps() if not r["ok"]]


def _another_keeper(group: Group, old: int) -> bool:
    try:
        return group.keeper_pid() != old
    except (AssertionError, OSError):
        return False


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_an_update_that_fails_half_way_heals_from_the_others(cluster: MakeCluster, etcd_url: str) -> None:
    """I5: a partly applied update is invalid, so the replica loads its peers' state before it votes."""
    c = cluster(etcd_url, expected_replicas=3)
    groups = [c.start(f"trainer-{i}") for i in range(2)]
    odd = c.start("trainer-2", "--fail-at", 10)
    c.wait(lambda: any("update_failed" in r for r in odd.rows()), "the failed update", [*groups, odd])
    failed = next(i for i, r in enumerate(odd.rows()) if "update_failed" in r)
    c.wait_together([*groups, odd], since=time.monotonic())
    assert any(r.get("event") == "healed" for r in odd.rows()[failed:])
    c.check_versions()


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_member_that_always_fails_is_named_and_leaves(cluster: MakeCluster, etcd_url: str) -> None:
    """The other replicas continue without it."""
    c = cluster(etcd_url, max_retries=3)
    groups = c.start_all(2)
    bad = c.start("trainer-2", "--report-always")
    assert bad.process.wait(60) == 3
    assert "trainer-2" in bad.rows()[-1]["message"]
    assert bad.rows()[-1]["error"] == "StepFailed"
    c.wait_together(groups, since=time.monotonic())
