"""Tests of the snapshots that a dashboard builds from a job's keys and their changes."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core.model import Abort, Departed, JobConfig, Quorum, Ticket, Version
from ftkit.dashboard import board as module
from ftkit.dashboard.board import BoardView
from ftkit.dashboard.health import NUM_FORMER
from ftkit.dashboard.text import clip
from ftkit.etcd.keys import Stats
from tests.support.board import Key, Scene, entries, past, record, running


def states(snapshot: BoardView) -> dict[str, str]:
    return {row.replica_id: row.state for row in snapshot.rows}


def test_each_member_has_a_state() -> None:
    scene = Scene()
    names = ("t0", "t1", "t2", "t3", "t4")
    quorum = Quorum(id=7, members=entries(*names, behind=("t1",)), time=4900.0)
    values = running(*names) | {"epoch": quorum, "members/t5": record("t5"), "members/t6": record("t6")}
    values["tickets/t6"] = Ticket(replica_id="t6", incarnation="i", epoch=8)
    values["tickets/t4"] = Ticket(replica_id="t4", incarnation="i", epoch=8, leaving=True)
    shown = scene.list(values)
    assert states(shown) == {
        "t0": "in epoch",
        "t1": "healing",
        "t2": "in epoch",
        "t3": "in epoch",
        "t4": "leaving",
        "t5": "starting",
        "t6": "waiting",
    }
    scene.put("members/t2", None)
    scene.put("departed/t3", Departed(replica_id="t3", incarnation="i", how="SIGKILL"))
    shown = scene.put("members/t3", None)
    assert (states(shown)["t2"], states(shown)["t3"]) == ("suspect", "gone")
    assert shown.counts["suspect"] == 1
    assert shown.reason, "there is a reason why nobody trains"


def test_a_replica_that_has_just_arrived_is_not_a_spare() -> None:
    """A spare stays outside the quorum, whereas a waiting replica is admitted at the next step."""
    scene = Scene()
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    scene.list({"members/t2": record("t2"), **running("t0", "t1")})
    assert states(scene.put("tickets/t2", ticket))["t2"] == "waiting"


def test_a_full_quorum_has_spares_at_once() -> None:
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    shown = Scene(max_replicas=2).list(
        {**running("t0", "t1"), "members/t2": record("t2"), "tickets/t2": ticket}
    )
    assert states(shown)["t2"] == "spare"


def test_the_reason_matches_status_and_its_timer_advances() -> None:
    scene = Scene()
    scene.list(running("t0", "t1"))
    scene.put("tickets/t0", Ticket(replica_id="t0", incarnation="i", epoch=8, version=Version(7, 60)))
    shown = scene.put("abort", Abort(epoch=7, by="t0", why="reset"))
    assert shown.state == "waiting"
    assert "aborted by t0 (reset); waiting for t1 of quorum 7 to stop, 0.0 s of 60 s" in shown.reason
    assert "30.0 s of 60 s" in scene.look(later=30.0).reason


def test_a_snapshot_contains_no_secrets() -> None:
    config = JobConfig(token_sha256="s3cret-digest", fingerprint="s3cret-print")
    shown = Scene().list({"config": config, **running("t0", "t1")})
    text = msgspec.json.encode(shown).decode()
    for secret in ("s3cret", "hunter2", "h:1"):
        assert secret not in text
    broken = Scene().list({"config": b'{"token": "s3cret-token", "schema": "s3cret"}', **running("t0", "t1")})
    assert broken.broken
    assert "s3cret" not in msgspec.json.encode(broken).decode()


def test_past_quorums_come_from_the_history_and_new_ones_from_the_watch() -> None:
    scene = Scene()
    shown = scene.list(running("t0", "t1"), history=(past(5, "t0"), past(6, "t0", "t2")))
    assert [s.epoch for s in shown.spans] == [5, 6, 7]
    assert [m.epoch for m in shown.moments if m.event == "epoch"] == [5, 6, 7]
    shown = scene.put("epoch", Quorum(id=8, members=entries("t0"), time=5000.0))
    assert [(s.epoch, s.members) for s in shown.spans][-1] == (8, ("t0",))
    assert [m.epoch for m in shown.moments if m.event == "epoch"] == [5, 6, 7, 8]


def test_quorums_missed_during_a_watch_gap_are_reported_once() -> None:
    scene = Scene()
    values = running("t0", "t1")
    scene.list(values, history=(past(6, "t0"),))
    newest = scene.key("epoch", Quorum(id=10, members=entries("t0"), time=5000.0))
    wanted = scene.board.untold([newest])
    assert wanted == ("/ftkit/j/timeline/0000000008", "/ftkit/j/timeline/0000000011")
    history = [past(8, "t0"), past(9, "t0"), Key("/ftkit/j/timeline/0000000010", newest.value)]
    rest = [scene.key(name, value) for name, value in values.items() if name != "epoch"]
    scene.board.listed([newest, *rest], history, scene.at)
    shown = scene.look()
    assert [m.epoch for m in shown.moments if m.event == "epoch"] == [6, 7, 8, 9, 10]
    assert [s.epoch for s in shown.spans] == [6, 7, 8, 9, 10]
    assert scene.board.untold([newest]) is None
    assert states(shown) == {"t0": "in epoch", "t1": "starting"}


def test_step_rates_are_remembered() -> None:
    scene = Scene()
    scene.list(running("t0", "t1"))
    for i in range(3):
        scene.at += 10.0
        for name, rate in (("t0", 2.0 + i), ("t1", 1.0)):
            stats = Stats(replica_id=name, incarnation="i", time=4000.0 + scene.at, epoch=7, steps_per_s=rate)
            shown = scene.put(f"stats/{name}", stats)
    assert [rate for _, rate in shown.rates] == [2.0, 3.0, 4.0]
    assert shown.rows[0].rates == (2.0, 3.0, 4.0)
    scene.put("members/t0", None)
    assert scene.look().rows[0].rates == ()


def test_a_job_of_any_size_fits() -> None:
    """The page must handle thousands of members, and members with problems must not be hidden."""
    names = [f"t{i:04d}" for i in range(3000)]
    values = running(*names)
    del values[f"members/{names[-1]}"]
    for name in names:
        values[f"departed/x{name}"] = Departed(replica_id=f"x{name}", incarnation="i", how="y" * 5000)
    shown = Scene().list(values)
    assert (len(shown.rows), shown.num_hidden) == (module.NUM_MEMBERS, 3000 + NUM_FORMER - module.NUM_MEMBERS)
    assert shown.rows[0].state == "suspect"
    assert shown.departed[-1] == f"and {3000 - module.NUM_LISTED} more"
    assert len(msgspec.json.encode(shown)) < 500_000


def test_strings_are_truncated_and_control_characters_are_escaped() -> None:
    assert clip("a\x1b[2Jb\nc") == "a\\x1b[2Jb\\x0ac"
    assert len(clip("x" * 10_000)) < 500
    assert clip("häufig 训练") == "häufig 训练"


json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)
FIELDS = (
    "replica_id",
    "incarnation",
    "epoch",
    "version",
    "step",
    "time",
    "id",
    "seats",
    "steps_per_s",
    "phase",
)
SECTIONS = (
    "epoch",
    "abort",
    "config",
    "members/t0",
    "tickets/t0",
    "stats/t0",
    "departed/t0",
    "control/x",
    "x/y",
)


@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(SECTIONS),
            st.binary(max_size=8)
            | json.map(msgspec.json.encode)
            | st.dictionaries(st.sampled_from(FIELDS), json, max_size=6).map(msgspec.json.encode),
        ),
        max_size=5,
    )
)
@pytest.mark.slow
def test_no_value_crashes_the_dashboard(changes: list[tuple[str, bytes]]) -> None:
    """The dashboard is needed most when keys are corrupt."""
    scene = Scene()
    scene.list(running("t0", "t1"))
    for section, value in changes:
        msgspec.json.encode(scene.put(section, value))
