"""Check that the replicas of a job have equal states."""

from __future__ import annotations

from tests.runtime.cluster import Cluster, Group


def check_equal(c: Cluster, groups: list[Group]) -> None:
    """Check that all replicas agree on every version after the last heal, and that none exited early."""
    healed = max(event["at"] for g in groups for event in g.events("drifted"))
    c.wait_together(groups, since=healed)
    ends = c.finish(groups)  # a replica that sees the stop signal later may make one more step
    assert len({(end["step"], end["hash"]) for end in ends}) == len({end["step"] for end in ends})
    seen: dict[str, str] = {}
    for row in (row for g in groups for row in g.commits(healed)):
        assert seen.setdefault(row["version"], row["hash"]) == row["hash"]
