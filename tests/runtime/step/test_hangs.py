"""A replica that hangs is excluded and killed, a replica that is only slow is not, and no peer exits."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.cli.main import main
from ftkit.errors import ConfigError
from tests.runtime.cluster import Cluster, Group
from tests.support.job_status import status
from tests.timing import limit

pytestmark = pytest.mark.slow

TIMEOUT = 3
FOR_GOOD = 1000
extended = pytest.mark.extended


@pytest.fixture
def c(cluster: Callable[..., Cluster], etcd_url: str) -> Cluster:
    made = cluster(etcd_url, timeout=TIMEOUT, lease_ttl=10, expected_replicas=2)
    made.trainer = Path(__file__).parents[1] / "hanging_trainer.py"
    return made


def stop(c: Cluster, group: Group, rank: int = 0, **order: object) -> float:
    """Make a rank stop at a place of its loop, and return the current time."""
    new = c.folder / "new"
    new.write_text(json.dumps(order))
    new.replace(c.folder / f"stop-{group.replica_id}-{rank}")
    return time.monotonic()


@pytest.mark.parametrize(
    ("place", "gil"),
    [
        ("backward", False),
        ("update", True),
        pytest.param("committed", False, marks=extended),
        pytest.param("forward", False, marks=extended),
        pytest.param("forward", True, marks=extended),
        pytest.param("backward", True, marks=extended),
        pytest.param("loader", False, marks=extended),
        pytest.param("loader", True, marks=extended),
        pytest.param("update", False, marks=extended),
    ],
)
@pytest.mark.timing
def test_a_hung_replica_is_excluded_named_and_killed(c: Cluster, place: str, gil: bool) -> None:
    healthy, hung = c.start_all(2, hang_grace=1)
    since = stop(c, hung, place=place, gil=gil, seconds=FOR_GOOD)
    c.wait(lambda: bool(healthy.commits(since, 1)), "a step without the hung replica", [healthy])
    assert healthy.commits(since, 1)[0]["t"] - since < limit(TIMEOUT + 1)
    assert hung.process.wait(10 * TIMEOUT + 30) == -signal.SIGKILL
    if place == "loader":
        assert time.monotonic() - since > 10 * TIMEOUT
    elif (place, gil) != ("forward", True):  # The watchdog could not report that the forward pass had begun.
        assert time.monotonic() - since < limit(TIMEOUT + 6)
    assert "trainer-1 hangs" in hung.stderr()
    assert "in stop_here" in hung.stderr(), "the stack of the training thread"
    c.wait(lambda: "trainer-1: hung" in str(status(c)["departed"]), "the proof of death", [healthy])
    c.check_versions()


@pytest.mark.parametrize(("how", "gil"), [("SIGTERM", False), pytest.param("drain", True, marks=extended)])
def test_a_hung_replica_that_is_told_to_leave_is_killed_before_hang_grace(
    c: Cluster, etcd_url: str, how: str, gil: bool
) -> None:
    """It can never reach the step boundary at which it would leave."""
    healthy, hung = c.start_all(2, hang_grace=FOR_GOOD, lease_ttl=3)
    since = stop(c, hung, place="loader", gil=gil, seconds=FOR_GOOD)
    c.wait(
        lambda: healthy.commits(since, 1) and "trainer-1 hangs" in hung.stderr(), "the exclusion", [healthy]
    )
    if how == "drain":
        main(["drain", "trainer-1", "--etcd", etcd_url, "--job", c.env["FTKIT_JOB"]])
    else:
        hung.process.terminate()
    assert hung.process.wait(60) == -signal.SIGKILL
    assert healthy.alive


@pytest.mark.parametrize("place", ["forward", "loader", "update"])
@extended
@pytest.mark.timing
def test_one_hung_rank_excludes_only_its_own_group(c: Cluster, place: str) -> None:
    healthy, hung = c.start_ranks("a"), c.start_ranks("b")
    c.wait(lambda: all(len(g.commits(n=2)) > 2 for g in healthy + hung), "both groups", healthy + hung)
    since = stop(c, hung[1], rank=1, place=place, seconds=FOR_GOOD)
    c.wait(lambda: all(g.commits(since, 1) for g in healthy), "a step without the hung group", healthy)
    c.wait(lambda: not any(g.alive for g in hung), "the end of the hung group", healthy)
    assert place != "forward" or time.monotonic() - since < limit(5 * TIMEOUT), "only rank 0 left the step"
    assert "in stop_here" in hung[0].stderr().partition("the stacks of rank 1 of b")[2], (
        "the keeper logs them"
    )
    assert "a hangs" not in healthy[0].stderr()


@extended
def test_an_excluded_replica_is_shown_as_hung_and_rejoins_if_it_resumes(c: Cluster) -> None:
    groups = c.start_all(2, hang_grace=FOR_GOOD)
    stop(c, groups[1], place="forward", seconds=4 * TIMEOUT)
    c.wait(lambda: [m["state"] for m in status(c)["members"]] == ["in epoch", "hung"], "the status", groups)
    c.wait_together(groups, since=time.monotonic())
    c.check_versions()


@pytest.mark.parametrize("place", ["after zero_grad", pytest.param("loader", marks=extended)])
def test_an_evaluation_on_one_replica_outlasts_hang_grace(c: Cluster, place: str) -> None:
    """`if rank == 0: evaluate()` works under DDP, also in a loop that has already cleared its gradients."""
    groups = c.start_all(2, hang_grace=1.5, min_replicas=2, timeout=1.5)
    since = stop(c, groups[0], place=place, seconds=5)
    c.wait(lambda: "trainer-0 has resumed" in groups[0].stderr(), "the end of the evaluation", groups)
    c.wait_together(groups, since=since + 5)


@extended
def test_an_evaluation_on_one_rank_of_a_group_outlasts_hang_grace(c: Cluster) -> None:
    """The other rank is already in the next step, and waits there."""
    c.env["FTKIT_HANG_GRACE"] = "2"
    healthy, busy = c.start_ranks("a"), c.start_ranks("b")
    c.wait(lambda: all(len(g.commits(n=2)) > 2 for g in healthy + busy), "both groups", healthy + busy)
    since = stop(c, busy[0], place="after zero_grad", seconds=4 * TIMEOUT) + 4 * TIMEOUT
    c.wait(lambda: all(g.commits(since, 2) for g in busy), "a step with both groups", healthy + busy)
    assert "b hangs" in busy[0].stderr()


def test_the_last_holder_of_the_state_is_not_killed_and_a_restarted_peer_waits_for_it(c: Cluster) -> None:
    """A kill would lose all training, and so would a peer that trained from step 0 in a newer quorum."""
    busy, peer = c.start_all(2, hang_grace=2, timeout=1.5)
    reached = busy.commits()[-1]["step"]
    since = stop(c, busy, place="backward", seconds=10)
    c.wait(lambda: bool(peer.commits(since, 1)), "a step without the busy replica", [busy, peer])
    peer.signal(signal.SIGKILL)
    peer.process.wait(30)
    again = c.start(peer.replica_id, timeout=1.5, expected_replicas=1)
    c.wait(lambda: "only trainer-0 holds the state" in status(c)["reason"], "the reason", [busy, again])
    c.wait_together([busy, again], since=since + 10)
    assert again.commits()[0]["step"] > reached
    assert "trainer-0 still hangs, but it is not killed" in busy.stderr()


def test_the_stacks_of_an_excluded_replica_that_holds_the_gil_can_be_printed(c: Cluster, capsys) -> None:
    healthy, hung = c.start_all(2, hang_grace=FOR_GOOD)
    since = stop(c, hung, place="forward", gil=True, seconds=FOR_GOOD)
    c.wait(lambda: bool(healthy.commits(since, 1)), "a step without the hung replica", [healthy])
    assert main(["stack", "trainer-1", "--etcd", c.env["FTKIT_ETCD"], "--job", c.env["FTKIT_JOB"]]) == 0
    assert "in stop_here" in capsys.readouterr().out


@extended
def test_a_phase_that_is_slow_on_all_replicas_is_no_hang_even_if_one_dies(c: Cluster) -> None:
    *groups, victim = c.start_all(3, hang_grace=0.5)
    step = victim.commits()[-1]["step"] + 20
    for group in (*groups, victim):
        stop(c, group, place="loader", step=step, seconds=5 * TIMEOUT)
    c.wait(lambda: status(c)["state"] == "stalled", "a status other than training", groups)
    c.wait_together(groups, since=victim.signal(signal.SIGKILL))
    assert not any("hangs" in group.stderr() for group in groups)


def test_peers_wait_for_a_section_of_a_step_without_using_up_their_retries(c: Cluster) -> None:
    groups = c.start_all(2, hang_grace=0.5, max_retries=1, collective_timeout=1.5)
    since = stop(c, groups[1], place="forward", seconds=8, section=["compilation", FOR_GOOD])
    c.wait(lambda: "trainer-1 is in section 'compilation'" in status(c)["reason"], "the status", groups)
    c.wait_together(groups, since=time.monotonic())
    assert not groups[0].commits(since, 1)


@extended
def test_a_replica_that_exceeds_the_limit_of_its_section_is_killed(c: Cluster) -> None:
    (alone,) = c.start_all(1, expected_replicas=1)
    stop(c, alone, place="loader", seconds=FOR_GOOD, section=["validation", 0.5])
    assert alone.process.wait(30) == -signal.SIGKILL
    c.wait(lambda: "section 'validation'" in alone.stderr(), "the reason")
    assert "in stop_here" in alone.stderr()


def test_a_compilation_is_a_section_within_the_enclosing_one() -> None:
    seen = []

    def backend(graph: torch.fx.GraphModule, _: object) -> Callable[..., object]:
        seen.append(progress.section)
        return graph.forward

    compiled = torch.compile(lambda x: x + 1, backend=backend)
    with ftkit.Manager(alone=True) as manager:
        progress = manager._engine.step.quorums.progress
        manager.join()
        with manager.section("validation", timeout=7):
            compiled(torch.ones(1))
            seen.append(progress.section)
        assert [*seen, progress.section] == [(b"compilation", 7), (b"validation", 7), (b"", 0)]


@pytest.mark.parametrize(("name", "timeout"), [("", None), ("validation", 0), ("validation", "soon")])
def test_a_section_refuses_bad_arguments(name: str, timeout: float) -> None:
    with ftkit.Manager(alone=True) as manager, pytest.raises(ConfigError, match="section"):
        manager.section(name, timeout).__enter__()
