"""Wait for the rounds of local training, and check their results."""

from __future__ import annotations

import pytest

from tests.runtime.cluster import Cluster, Group


def rounds(group: Group) -> list[dict]:
    return [r for r in group.rows() if "round" in r]


def check_nothing_is_undone(group: Group) -> None:
    """Check that each inner step adds one, and that G lacks exactly the unsent steps (L1 and L2).

    An inner step that was undone, lost or sent twice is therefore visible before or after the next step.
    """
    learnt = 0.0  # the value of G that this replica has merged
    sent = made = 0
    news: list[dict] = []
    for row in group.rows():
        if "begins" in row:
            learnt = row["value"]
        elif row.get("fragment") == 0:  # the fragment of the logged parameter
            news.append(row)
        elif "inner" in row:
            for step, values in (row["begun"], row["before"]), (row["step"], row["after"]):
                while news and news[0]["round"] <= step:
                    learnt, sent = news[0]["value"], sent + news[0]["weight"]
                    news.pop(0)
                # Weighted means are not integers, so allow a tolerance well below 1, the value of one step.
                own = values[0] - learnt
                assert own == pytest.approx(made - sent, abs=0.1), f"{made} made, {sent} sent: {row}"
                made += 1
            made -= 1


def check(cluster: Cluster, groups: list[Group] | None = None) -> None:
    """Check invariants L1 to L3 in the logs of `groups`, or of all groups that ever ran."""
    seen: dict[int, tuple[str, str]] = {}
    for group in groups or cluster.groups:
        check_nothing_is_undone(group)
        for row in rounds(group):
            name, digest = seen.setdefault(row["round"], (group.replica_id, row["hash"]))
            assert row["hash"] == digest, f"{group.replica_id} and {name} differ after round {row['round']}"


def wait_rounds(cluster: Cluster, groups: list[Group], more: int = 3) -> None:
    """Wait until all groups have made some more rounds together."""
    reached = {g.replica_id: len(rounds(g)) for g in groups}

    def done() -> bool:
        return all(
            len(rounds(g)) >= reached[g.replica_id] + more and rounds(g)[-1]["members"] == len(groups)
            for g in groups
        )

    cluster.wait(done, "rounds of all groups together", groups)
