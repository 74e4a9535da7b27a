"""Flip hundreds of bits anywhere in the replicated state of one of three replicas."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster, Group

MakeCluster = Callable[..., Cluster]
EVERY = 3


def become_of(flip: dict, groups: list[Group], noticed: set[int]) -> str:
    """Return the outcome of a bit flip at the next comparison of states."""
    turn = -(-flip["step"] // EVERY) * EVERY
    if noticed & {*range(flip["step"], turn + 1)}:
        return "noticed"
    hashes = {row["hash"] for g in groups for row in g.commits() if row["step"] == turn + 1}
    return "gone" if len(hashes) == 1 else "unnoticed"


def flip_bits(c: Cluster, number: int, timeout_s: float, *which: object) -> dict[str, int]:
    """Flip `number` bits in one of three replicas, and count the outcomes."""
    c.trainer = Path(__file__).parents[1] / "flipping_trainer.py"
    steps = 2 * EVERY * (number + 1)
    groups = [c.start(f"trainer-{i}", "--steps", steps) for i in (0, 2)]
    flipping = c.start("trainer-1", "--steps", steps, "--flip-every", 2 * EVERY, *which)
    groups.append(flipping)
    c.wait(lambda: not any(g.alive for g in groups), "all to end", timeout=timeout_s)
    assert [g.process.returncode for g in groups] == [0, 0, 0], flipping.stderr()[-2000:]
    assert all(row["finite"] for row in groups[0].commits()), "no flipped bit has spoilt the others' state"
    for event in groups[0].events("drifted"):
        assert event["detail"]["members"] == ["trainer-1"]

    flips = [row for row in flipping.rows() if "flipped" in row]
    noticed = {event["step"] for event in groups[0].events("drifted")}
    noticed |= {row["step"] for row in flipping.rows() if "update_failed" in row}
    ways = [become_of(flip, groups, noticed) for flip in flips]
    assert len(flips) == number
    return {way: ways.count(way) for way in ("noticed", "gone", "unnoticed")}


@pytest.mark.timeout(200)  # 54 steps and 8 heals, on a machine that may be busy
@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_flip_that_makes_a_number_huge_does_not_corrupt_the_other_replicas(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Flipping the top exponent bit makes the averages infinite, which triggers a comparison at once."""
    found = flip_bits(cluster(etcd_url, digest_every=EVERY, min_replicas=3), 8, 190.0, "--bit", 30)
    assert found["unnoticed"] == 0


@pytest.mark.timeout(900)
@pytest.mark.long
@pytest.mark.usefixtures("changed_command")
def test_of_two_hundred_flipped_bits_at_most_one_goes_unnoticed(
    cluster: MakeCluster, etcd_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    found = flip_bits(cluster(etcd_url, digest_every=EVERY, min_replicas=3), 200, 850.0)
    with capsys.disabled():
        print(found)
    assert found["unnoticed"] <= 1
