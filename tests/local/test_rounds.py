"""Local training in real processes: a replica's updates are never undone, lost or counted twice."""

from __future__ import annotations

import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster, Group, longest_gap
from tests.support.local_rounds import check, rounds, wait_rounds
from tests.timing import limit

TRAINER = Path(__file__).parents[1] / "runtime" / "local_trainer.py"

Make = Callable[..., Cluster]


@pytest.fixture
def local(cluster: Make) -> Make:
    """Return a factory for clusters that run local training."""

    def make(etcd: str, **settings: object) -> Cluster:
        made = cluster(etcd, **settings)
        made.trainer = TRAINER
        return made

    return make


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_each_sample_counts_once_though_members_are_killed(etcd_url: str, local: Make) -> None:
    """A dead replica's unsent samples are reassigned, and no survivor's work is repeated.

    The first victim dies between a vote and its log line. Only the survivors' logs show that round, so the
    samples are counted from the rounds as the replicas that lived longest have logged them.
    """
    length = 4000  # At 30 ms per step, the samples last for at least 40 s.
    cluster = local(etcd_url, min_replicas=2)
    options = ("--length", length, "--period-ms", 30)
    die = cluster.folder / "die"
    groups = [cluster.start("trainer-0", *options, "--die", die)]
    groups += [cluster.start(f"trainer-{i}", *options) for i in (1, 2)]
    wait_rounds(cluster, groups)
    for kill in (die.touch, lambda: cluster.groups[1].signal(signal.SIGKILL)):
        kill()
        groups.pop(0)
        wait_rounds(cluster, groups)
        groups.append(cluster.start(f"trainer-{len(cluster.groups)}", *options))
        wait_rounds(cluster, groups)
    cluster.finish(groups)
    check(cluster)
    done: Counter[int] = Counter()
    trained = {row["round"]: row["trained"] for group in cluster.groups for row in rounds(group)}
    for group in cluster.groups:
        drawn = [sample for row in group.rows() for sample in row.get("samples", ())]
        done.update(drawn[: sum(counts.get(group.replica_id, 0) for counts in trained.values())])
    assert done == Counter(range(length))


@pytest.mark.parametrize(
    ("fragments", "delay"),
    [
        (2, 2),
        pytest.param(1, 0, marks=pytest.mark.extended),
        pytest.param(1, "none", marks=pytest.mark.extended),
    ],
)
@pytest.mark.slow
@pytest.mark.timing
def test_a_killed_member_costs_the_others_no_inner_step(
    etcd_url: str, local: Make, fragments: int, delay: object
) -> None:
    """This holds for a kill at any point in or between rounds, and a new replica joins immediately."""
    cluster = local(etcd_url, min_replicas=2, lease_ttl=20)  # A wait for it must exceed the relaxed limit.
    options = ("--fragments", fragments, "--delay", delay)
    groups = [cluster.start(f"trainer-{i}", *options) for i in range(3)]
    wait_rounds(cluster, groups)
    chance = random.Random(fragments)
    for _ in range(2):
        victim = groups.pop(chance.randrange(3))
        cluster.wait(lambda: chance.random() < 0.3, "a moment")
        at = victim.signal(signal.SIGKILL)
        wait_rounds(cluster, groups)
        for survivor in groups:
            assert longest_gap(survivor.steps(), at, at + 1.0) < limit(0.5)
        groups.append(cluster.start(victim.replica_id, *options))
        wait_rounds(cluster, groups)
    cluster.finish(groups)
    check(cluster)


@pytest.mark.slow
def test_a_leaving_replica_sends_its_updates_first(etcd_url: str, local: Make) -> None:
    """It does so immediately, although the next round is hours away, and the others continue."""
    cluster = local(etcd_url, progress_timeout=2, expected_replicas=3)  # inner steps count as progress
    options = ("--fragments", 2, "--sync-every", 10**6, "--period-ms", 10)
    groups = [cluster.start(f"trainer-{i}", *options) for i in range(3)]

    def has_outlasted_the_timeout(group: Group) -> bool:
        steps = group.steps()
        return bool(steps) and steps[-1]["t"] - steps[0]["t"] > 3.5 and steps[-1]["n"] == 3

    cluster.wait(lambda: all(map(has_outlasted_the_timeout, groups)), "steps", groups)
    leaver = groups.pop()
    made = len(leaver.steps())
    leaver.signal(signal.SIGTERM)
    cluster.wait(lambda: not leaver.alive, "its end", groups)
    assert leaver.process.returncode == 0, leaver.stderr()
    assert [r["members"] for r in rounds(leaver)] == [3, 3]
    assert all(r["weight"] >= made for r in rounds(leaver))
    since = time.monotonic()
    cluster.wait(lambda: all(g.steps(since)[-1:] and g.steps()[-1]["n"] == 2 for g in groups), "two", groups)
    cluster.finish(groups)
    check(cluster)


@pytest.mark.slow
@pytest.mark.extended
def test_a_replica_takes_part_in_rounds_during_its_notice(etcd_url: str, local: Make) -> None:
    cluster = local(etcd_url, sigterm_notice=30, expected_replicas=2)
    stayer, leaver = groups = [cluster.start(f"trainer-{i}") for i in range(2)]
    cluster.wait(lambda: len(rounds(leaver)) > 10, "rounds to measure", groups)
    before = len(rounds(leaver))
    leaver.signal(signal.SIGTERM)
    cluster.wait(lambda: not leaver.alive, "its end", [stayer])
    assert leaver.process.returncode == 0, leaver.stderr()
    assert len(rounds(leaver)) > before + 4
    cluster.finish([stayer])
    check(cluster)


@pytest.mark.slow
@pytest.mark.timing
def test_a_frozen_replica_delays_the_others_only_briefly_and_rejoins(etcd_url: str, local: Make) -> None:
    """It loads the current global parameters, and the samples of its last steps are reassigned."""
    cluster = local(etcd_url, freeze_grace=1)
    groups = [cluster.start(f"trainer-{i}") for i in range(3)]
    wait_rounds(cluster, groups)
    frozen = groups.pop()
    at = frozen.signal(signal.SIGSTOP)
    wait_rounds(cluster, groups)
    assert longest_gap(groups[0].steps(), at, at + 2.0) < limit(4.0)
    frozen.signal(signal.SIGCONT)
    wait_rounds(cluster, [*groups, frozen])
    cluster.finish([*groups, frozen])
    cluster.groups.remove(frozen)  # it is expected to have lost steps
    check(cluster)


@pytest.mark.slow
def test_a_replica_without_a_quorum_trains_for_one_more_interval(etcd_url: str, local: Make) -> None:
    """With fewer than `min_replicas` left, a replica then waits without losing any work."""
    cluster = local(etcd_url, min_replicas=2)
    groups = [cluster.start(f"trainer-{i}", "--sync-every", 50) for i in range(2)]
    wait_rounds(cluster, groups)
    groups.pop().signal(signal.SIGKILL)
    alone = groups[0]

    def steps_over() -> int:
        last = alone.steps()[-1]
        return sum(r["step"] == last["step"] for r in alone.steps())

    cluster.wait(lambda: steps_over() >= 98, "one interval over time", groups)
    groups.append(cluster.start("trainer-2", "--sync-every", 50))
    cluster.wait(lambda: bool(groups[1].steps()), "another one", groups)
    assert max(Counter(r["step"] for r in alone.steps()).values()) <= 101
    wait_rounds(cluster, groups)
    cluster.finish(groups)
    check(cluster)


@pytest.mark.parametrize("bug", ["undo", "twice"])
@pytest.mark.slow
def test_the_checks_detect_a_seeded_bug(etcd_url: str, local: Make, bug: str) -> None:
    """L1 and L2: the checks catch a merge that undoes overlapped steps, and updates sent twice."""
    cluster = local(etcd_url)
    group = cluster.start("trainer-0", "--delay", 2, "--rounds", 4, "--bug", bug)
    cluster.wait_end([group])
    with pytest.raises(AssertionError, match=r"made, .* sent"):
        check(cluster)


def merges(group: Group) -> dict[int, int]:
    """Return the inner step after which a rank merged each round."""
    return {r["step"]: r["inner"] for r in reversed(group.steps())}


@pytest.mark.parametrize(
    ("fragments", "delay"), [pytest.param(1, 0, marks=pytest.mark.extended), (2, "none")]
)
@pytest.mark.slow
def test_the_ranks_of_a_group_merge_in_one_inner_step(
    etcd_url: str, local: Make, fragments: int, delay: object
) -> None:
    """The model is sharded. The other group dies during a round and returns, and then one group leaves."""
    cluster = local(etcd_url)
    options = ("--shard", "--fragments", fragments, "--delay", delay)
    a, b = (cluster.start_ranks(name, *options) for name in ("trainer-0", "trainer-1"))

    def wait(groups: list[Group], members: int) -> None:
        reached = {id(g): len(rounds(g)) + 3 for g in groups}
        cluster.wait(
            lambda: all(
                len(rounds(g)) > reached[id(g)] and rounds(g)[-1]["members"] == members for g in groups
            ),
            f"rounds of {members}",
            groups,
        )

    wait([*a, *b], 2)
    b[1].signal(signal.SIGKILL)
    wait(a, 1)
    cluster.wait(lambda: not b[0].alive, "the other rank to end, too")
    b = cluster.start_ranks("trainer-1", *options)
    wait([*a, *b], 2)
    b[0].signal(signal.SIGTERM)  # signal only one rank, which informs the other
    cluster.wait(lambda: not any(g.alive for g in b), "their end", a)
    assert [g.process.returncode for g in b] == [0, 0], b[0].stderr() + b[1].stderr()
    wait(a, 1)
    cluster.finish(a)
    assert merges(a[0]) == merges(a[1])
    assert merges(b[0]) == merges(b[1])
    for place in 0, 1:  # each rank matches the same rank of the other group
        check(cluster, [a[place], b[place]])
