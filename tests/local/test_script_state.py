"""A replica that heals continues from its peer's counters and learning rate, or it does not train at all."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster, Group

pytestmark = pytest.mark.slow

TRAINER = Path(__file__).parents[1] / "runtime" / "counting_trainer.py"
extended = pytest.mark.extended

Make = Callable[..., Cluster]


@pytest.fixture
def counting(cluster: Make, etcd_url: str) -> Make:
    def make(**settings: object) -> Cluster:
        made = cluster(etcd_url, **settings)
        made.trainer = TRAINER
        return made

    return make


def wait_rounds(job: Cluster, groups: list[Group], members: int, more: int = 3) -> None:
    """Wait until each process has seen `more` further steps of the job with that many members."""
    seen = [len(group.steps()) for group in groups]

    def is_done() -> bool:
        rows = (group.steps()[first:] for group, first in zip(groups, seen, strict=True))
        return all(len({row["step"] for row in own if row["n"] == members}) > more for own in rows)

    job.wait(is_done, f"rounds of {members}", groups, timeout=100)


def check_in_step(joiner: Group, peer: Group, *, since: float = 0.0) -> None:
    """Check that each value of the counter has the same rate and round on both replicas."""
    theirs = {row["counter"]: row for row in peer.steps()}
    rows = [row for row in joiner.steps(since) if row["counter"] in theirs and row["n"] > 1]
    assert len(rows) > 3
    assert rows[0]["counter"] > 6, "it has started from the beginning"
    for row in rows:
        assert row["rate"] == theirs[row["counter"]]["rate"]
    for row in rows[1:]:  # The first step stands in for one after which the peer may have merged a round.
        assert row["step"] == theirs[row["counter"]]["step"], (row, theirs[row["counter"]])


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ("--torchft --shard", 2),
        pytest.param("--method streaming --shard", 2, marks=extended),
        pytest.param("--method LocalSGD", 2, marks=extended),
        pytest.param("--method LocalSGD --torchft", 1, marks=extended),
        pytest.param("--method streaming --own-transport", 1, marks=extended),
    ],
)
def test_a_joiner_has_the_counter_and_the_rate_of_its_peer(counting: Make, options: str, ranks: int) -> None:
    """Otherwise it repeats the warm-up, and trains on after its peers have finished."""
    job = counting()
    first = job.start_ranks("trainer-0", *options.split(), ranks=ranks)
    wait_rounds(job, first, 1)
    second = job.start_ranks("trainer-1", *options.split(), ranks=ranks)
    wait_rounds(job, [*first, *second], 2)
    for joiner, peer in zip(second, first, strict=True):
        check_in_step(joiner, peer)


@pytest.mark.parametrize("api", [[], pytest.param(["--torchft"], marks=extended)])
def test_an_allreduce_after_the_update_does_not_begin_the_next_step(counting: Make, api: list[str]) -> None:
    """A joiner would get the counter of an iteration that its own loop has already left."""
    job = counting()
    peer = job.start("trainer-0", "--method", "DDP", *api)
    wait_rounds(job, [peer], 1, 10)
    joiner = job.start("trainer-1", "--method", "DDP", *api)
    wait_rounds(job, [peer, joiner], 2, 10)
    joiner.signal(signal.SIGSTOP)
    assert all(row["counter"] == row["step"] for row in peer.steps() if row["n"] == 2 == row["total"])
    together = [row for row in joiner.steps() if row["total"] is not None]  # A rehearsal has no peers.
    assert len(together) > 9
    assert all((row["counter"], row["total"]) == (row["step"], 2) for row in together)
    joiner.signal(signal.SIGKILL)
    wait_rounds(job, [peer], 1)


@extended
@pytest.mark.parametrize(
    ("fault", "message"),
    [("cannot-save-trainer-0", "the disk is gone"), ("cannot-load-trainer-1", "KeyError: 'renamed'")],
)
def test_a_joiner_that_cannot_get_the_state_exits_and_its_peer_continues(
    counting: Make, fault: str, message: str
) -> None:
    job = counting()
    peer = job.start("trainer-0", "--torchft")
    wait_rounds(job, [peer], 1, 7)  # The check of the state in the first steps has passed.
    (job.folder / fault).touch()
    joiner = job.start("trainer-1", "--torchft")
    job.wait(lambda: not joiner.alive, "the joiner to exit", [peer])
    assert joiner.process.returncode != 0
    assert message in joiner.stderr() + str(joiner.rows())
    assert not joiner.steps()
    wait_rounds(job, [peer], 1)


@extended
@pytest.mark.parametrize(("fault", "peers"), [("dies-in-save", 1), ("dies-in-save", 2), ("stuck", 2)])
def test_a_joiner_whose_lender_fails_gets_the_state_from_another_peer_or_exits(
    counting: Make, fault: str, peers: int
) -> None:
    """It already has the global parameters then, so it is tempted to continue."""
    job = counting(timeout=5, expected_replicas=peers, takeover_after=8, outage_grace=6, lease_ttl=4)
    lender, *others = groups = [job.start(f"trainer-{i}", "--torchft") for i in range(peers)]
    wait_rounds(job, groups, peers, 7)  # The check of the state in the first steps has passed.
    (job.folder / f"{fault}-{lender.replica_id}").touch()
    joiner = job.start("trainer-9", "--torchft")
    if others:
        wait_rounds(job, [*others, joiner], 2)
        assert joiner.steps()[0]["counter"] > 36
    else:
        job.wait(lambda: not joiner.alive, "the joiner to exit")
        assert joiner.process.returncode != 0
        assert not joiner.steps()


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ("--torchft", 1),
        pytest.param("--method streaming --shard", 2, marks=extended),
        pytest.param("--method LocalSGD", 2, marks=extended),
    ],
)
def test_a_stuck_replica_is_excluded_and_returns_with_the_state_of_its_peer(
    counting: Make, options: str, ranks: int
) -> None:
    """L7. Its peer would otherwise wait for it at the next round, for an hour."""
    job = counting(timeout=5, hang_grace=600, expected_replicas=2)
    healthy, stuck = (job.start_ranks(f"trainer-{i}", *options.split(), ranks=ranks) for i in range(2))
    wait_rounds(job, [*healthy, *stuck], 2)
    (job.folder / "stuck-trainer-1").touch()
    wait_rounds(job, healthy, 1)
    assert "trainer-1 hangs" in stuck[0].stderr()
    assert "for its peers to reach a round" in healthy[0].stderr()
    (job.folder / "stuck-trainer-1").unlink()
    wait_rounds(job, [*healthy, *stuck], 2)
    since = stuck[0].steps()[-1]["t"]
    wait_rounds(job, [*healthy, *stuck], 2)
    check_in_step(stuck[0], healthy[0], since=since)


@extended
@pytest.mark.parametrize("fault", ["stuck", "holds-gil"])
def test_a_replica_that_stays_stuck_is_killed(counting: Make, fault: str) -> None:
    """Its launcher can then restart it."""
    job = counting(timeout=3, expected_replicas=2)
    healthy, stuck = groups = [job.start(f"trainer-{i}") for i in range(2)]
    wait_rounds(job, groups, 2)
    (job.folder / f"{fault}-trainer-1").touch()
    wait_rounds(job, [healthy], 1)
    job.wait(lambda: not stuck.alive, "its end", [healthy])
    assert stuck.process.returncode == -signal.SIGKILL


@extended
@pytest.mark.parametrize("faults", [["slow"], ["section", "stuck"]], ids=["slow steps", "a section"])
def test_a_slow_replica_is_not_excluded_although_it_is_more_than_a_timeout_late(
    counting: Make, faults: list[str]
) -> None:
    """With many steps per round, a slightly slower machine would otherwise lose all its updates."""
    job = counting(timeout=3, expected_replicas=2)
    fast, _ = groups = [job.start(f"trainer-{i}") for i in range(2)]
    wait_rounds(job, groups, 2)
    before = fast.steps()[-1]
    for fault in faults:
        (job.folder / f"{fault}-trainer-1").touch()
        if fault == "section":
            wait_rounds(job, groups, 2)
    if "stuck" in faults:  # The warnings come after 0.75, 1.5 and 3 timeouts.
        job.wait(lambda: fast.stderr().count("to reach a round") > 2, "a long wait", groups)
        (job.folder / "stuck-trainer-1").unlink()
    wait_rounds(job, groups, 2)
    assert {(row["n"], row["quorum"]) for row in fast.steps(before["t"])} == {(2, before["quorum"])}
