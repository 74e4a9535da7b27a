"""Tests of the events that `ftkit watch` derives from changes to a job's keys."""

from __future__ import annotations

import msgspec

from ftkit.core.model import Abort, Control, Departed, Quorum, QuorumMember, Record, Ticket, Version
from ftkit.dashboard.timeline import JobTimeline

P = "/ftkit/j/"


def quorum(number: int, *names: str, **more: object) -> bytes:
    entries = tuple(QuorumMember(n, "i", Version(number - 1, 10 * number)) for n in names or ("t0",))
    return msgspec.json.encode(Quorum(id=number, members=entries, time=1000.0 + number, **more))  # type: ignore[arg-type]


def record(name: str, incarnation: str = "i") -> bytes:
    return msgspec.json.encode(Record(replica_id=name, incarnation=incarnation, host="h", pid=7))


def test_the_timeline_starts_with_recent_quorums_and_live_groups() -> None:
    keys = {f"{P}timeline/{n:010d}": quorum(n) for n in range(1, 8)}
    keys |= {f"{P}epoch": quorum(7), f"{P}members/t0": record("t0"), f"{P}stats/t0": b"{}"}
    moments = JobTimeline("j").listed(keys, num_history=3)
    assert [(m.event, m.epoch) for m in moments] == [("epoch", 5), ("epoch", 6), ("epoch", 7), ("joined", 0)]
    assert moments[0].time == 1005.0
    assert [m.earlier for m in moments] == [True, True, True, False]
    assert moments[2].text == "quorum 7: 1 replica (t0), version 6-70"


def test_a_quorum_and_its_copy_are_one_event() -> None:
    timeline = JobTimeline("j")
    timeline.listed({})
    assert len(timeline.changed(f"{P}epoch", quorum(3, "t0", "t1"))) == 1
    assert timeline.changed(f"{P}timeline/0000000003", quorum(3, "t0", "t1")) == []


def test_an_etcd_that_was_wiped_may_count_from_one_again() -> None:
    timeline = JobTimeline("j")
    timeline.listed({f"{P}epoch": quorum(9)})
    assert [m.epoch for m in timeline.listed({f"{P}epoch": quorum(1)})] == [1]


def test_each_change_has_a_readable_description() -> None:
    timeline = JobTimeline("j", tickets=True)
    timeline.listed({})
    gone = Departed(replica_id="t0", incarnation="i", how="SIGKILL", host="h", version=Version(3, 4))
    changes = [
        timeline.changed(f"{P}members/t0", record("t0")),
        timeline.changed(
            f"{P}tickets/t0", msgspec.json.encode(Ticket(replica_id="t0", incarnation="i", epoch=4))
        ),
        timeline.changed(
            f"{P}control/drain/t0", msgspec.json.encode(Control(what="drain", replica_id="t0", by="me"))
        ),
        timeline.changed(f"{P}control/drain/t0", None),
        timeline.changed(f"{P}abort", msgspec.json.encode(Abort(epoch=3, by="t1", why="timeout"))),
        timeline.changed(f"{P}departed/t0", msgspec.json.encode(gone)),
        timeline.changed(f"{P}members/t0", None),
        timeline.changed(f"{P}departed/t0", None),
    ]
    assert [m.text for moments in changes for m in moments] == [
        "t0 is live on h:7",
        "t0 asks for quorum 4, version 0-0",
        "drain of t0 requested by me",
        "drain of t0 acknowledged",
        "quorum 3 aborted by t1: timeout",
        "t0 exited on h: SIGKILL, version 3-4",
        "t0 is no longer live",
    ]


def test_a_rewritten_member_key_is_an_event_only_for_a_new_incarnation() -> None:
    timeline = JobTimeline("j")
    timeline.listed({f"{P}members/t0": record("t0")})
    assert timeline.changed(f"{P}members/t0", record("t0")) == []
    [again] = timeline.changed(f"{P}members/t0", record("t0", "new"))
    assert again.text == "t0 is live again on h:7"


def test_changes_during_a_watch_gap_are_reported() -> None:
    timeline = JobTimeline("j")
    timeline.listed({f"{P}members/t0": record("t0"), f"{P}members/t1": record("t1")})
    moments = timeline.listed({f"{P}members/t1": record("t1"), f"{P}members/t2": record("t2")})
    assert [(m.event, m.replica_id) for m in moments] == [("vanished", "t0"), ("joined", "t2")]


def test_unreadable_values_do_not_stop_the_timeline() -> None:
    timeline = JobTimeline("j", tickets=True)
    timeline.listed({})
    others = ("epoch", "departed/t0", "abort", "control/drain/t0", "tickets/t0", "what/else")
    assert [moment for section in others for moment in timeline.changed(P + section, b"\xff{")] == []
    (unreadable,) = timeline.changed(f"{P}members/t0", b"\xff{")
    assert (unreadable.event, unreadable.replica_id) == ("joined", "t0")
    assert "cannot be read" in unreadable.text
    (later,) = timeline.changed(f"{P}epoch", quorum(3))
    assert (later.event, later.epoch) == ("epoch", 3)
