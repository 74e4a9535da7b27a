"""The sets of ranks that average and vote together."""

from __future__ import annotations

from ftkit.core.model import FRESH, Quorum, QuorumMember, Record
from ftkit.core.plane import plane_of


def record(name: str, ranks: int, sharding: str) -> Record:
    return Record(replica_id=name, incarnation="i", transports=("h:1",) * ranks, sharding=sharding)


def quorum(records: dict[str, Record]) -> Quorum:
    return Quorum(id=7, members=tuple(QuorumMember(name, "i", FRESH) for name in records))


def test_ranks_are_paired_with_their_counterparts_if_the_groups_have_the_same_layout() -> None:
    """This holds whether or not the sharding layout is known."""
    for sharding in ("", "x"):
        records = {name: record(name, 2, sharding) for name in "ab"}
        found = [plane_of(quorum(records), records, name, rank) for name in "ab" for rank in range(2)]
        assert [(p.name, p.rank) for p in found] == [("0", 0), ("1", 0), ("0", 1), ("1", 1)]
        assert {plane.size for plane in found} == {2}
        assert all(plane.represents for plane in found)


def test_all_ranks_form_one_plane_if_the_layouts_differ() -> None:
    """One rank represents each group."""
    records = {"a": record("a", 2, "x"), "b": record("b", 1, "y"), "c": record("c", 3, "z")}
    places = [("a", 0), ("a", 1), ("b", 0), ("c", 0), ("c", 1), ("c", 2)]
    found = [plane_of(quorum(records), records, name, rank) for name, rank in places]
    assert {(p.name, p.size, p.groups) for p in found} == {("all", 6, (range(2), range(2, 3), range(3, 6)))}
    assert [plane.rank for plane in found] == list(range(6))
    assert [plane.represents for plane in found] == [True, False, True, True, False, False]


def test_each_rank_of_a_plane_leads_back_to_its_group() -> None:
    alike = {name: record(name, 2, "x") for name in "abc"}
    for records, copies in ((alike, 1), (alike, 2), (alike | {"b": record("b", 5, "y")}, 1)):
        for index, (name, own) in enumerate(records.items()):
            planes = [plane_of(quorum(records), records, name, r, copies) for r in range(len(own.transports))]
            assert {plane.group_of(plane.rank, 3) for plane in planes} == {index}
