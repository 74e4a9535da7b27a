"""Tests of the report that `ftkit status` builds from a job's keys."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ftkit.core.durations import duration
from ftkit.core.goodput import Totals
from ftkit.core.model import (
    Abort,
    Control,
    Departed,
    Finished,
    JobConfig,
    Policy,
    Quorum,
    QuorumMember,
    Record,
    Ticket,
    Version,
)
from ftkit.core.snapshots import NewestSnapshot
from ftkit.dashboard.job import JobView, parse
from ftkit.dashboard.status import Dater, Report, report
from ftkit.dashboard.text import render, size, table
from ftkit.etcd.keys import NewestCheckpoint, Stats


def member(i: int, incarnation: str = "i") -> Record:
    return Record(replica_id=f"t{i}", incarnation=incarnation, host=f"h{i}", pid=100 + i)


def entry(i: int, quorum_id: int = 6, step: int = 50) -> QuorumMember:
    return QuorumMember(f"t{i}", "i", Version(quorum_id, step))


def figures(published: Mapping[str, dict[str, object]]) -> dict[str, Stats]:
    """Return member metrics that were published some time after the quorum formed."""
    usual = {"incarnation": "i", "time": 4950.0}
    return {name: Stats(replica_id=name, **{**usual, **of_one}) for name, of_one in published.items()}  # type: ignore[arg-type]


def job(members: list[Record], quorum: Quorum | None = None, **more: object) -> JobView:
    more["stats"] = figures(more.get("stats", {}))  # type: ignore[arg-type]
    found = JobView("j", config=JobConfig(min_replicas=2), quorum=quorum, **more)  # type: ignore[arg-type]
    found.members = {m.replica_id: m for m in members}
    return found


def describe(found: JobView, now: float = 1000.0, dater: Dater | None = None) -> Report:
    return report(found, Policy(), now=now, wall=5000.0, dater=dater)


QUORUM = Quorum(id=7, members=(entry(0), entry(1)), time=4900.0, reason="joined: t1")


def test_a_job_with_a_healthy_quorum_is_training() -> None:
    found = job([member(0), member(1)], QUORUM, stats={"t0": {"step": 61, "epoch": 7, "steps_per_s": 2.5}})
    shown = describe(found)
    assert (shown.state, shown.epoch, shown.step, shown.epoch_age_s) == ("training", 7, 61, 100.0)
    assert [(m.replica_id, m.rank, m.step) for m in shown.members] == [("t0", 0, 61), ("t1", 1, 61)]


def test_members_share_one_step_and_metrics_show_their_age() -> None:
    """Members publish their metrics at different times, but commit each step together."""
    steps = {"t0": (1006, 4991.0), "t1": (933, 4984.0), "t2": (1015, 4992.0)}
    stats = {name: {"step": step, "epoch": 7, "time": time} for name, (step, time) in steps.items()}
    quorum = Quorum(id=7, members=(entry(0), entry(1), entry(2)), time=4900.0)
    shown = describe(job([member(i) for i in range(3)], quorum, stats=stats))
    assert (shown.step, [m.step for m in shown.members]) == (1015, [1015] * 3)
    text = render(shown).splitlines()
    assert text[0].endswith("step 1015 (8.0 s ago)")
    assert ["9.0 s ago" in text[4], "16 s ago" in text[5], "8.0 s ago" in text[6]] == [True] * 3


def test_a_member_that_must_heal_has_no_step() -> None:
    """The member reports step 0, but it will never train at that step."""
    quorum = Quorum(id=7, members=(entry(0), entry(1, 0, 0)), time=4900.0)
    stats = {"t0": {"step": 61, "epoch": 7}, "t1": {"step": 0, "phase": "healing", "time": 4990.0}}
    found = job([member(0), member(1)], quorum, stats=stats)
    assert [m.step for m in describe(found).members] == [61, None]
    found.stats |= figures({"t1": {"step": 61, "epoch": 7, "phase": "compute", "time": 4999.0}})
    assert [m.step for m in describe(found).members] == [61, 61]


def test_a_spare_is_called_a_spare() -> None:
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    found = job([member(0), member(1), member(2)], QUORUM, tickets={"t2": ticket})
    found.config = JobConfig(min_replicas=1, max_replicas=2)
    shown = describe(found).members[2]
    assert (shown.spare, shown.step, shown.note) == (True, None, "spare: takes the next place that is free")


def test_ranks_inside_a_group_are_shown_where_there_are_several() -> None:
    several = msgspec.structs.replace(member(0), transports=("h:1", "h:2"))
    behind = "the others have waited 12 s for rank 1 (compute)"
    shown = describe(job([several, member(1)], QUORUM, stats={"t0": {"behind": behind}}))
    lines = render(shown).splitlines()
    assert lines[3].split()[:4] == ["index", "replica", "ranks", "step"]
    assert lines[4].split()[:4] == ["0", "t0", "2", "50"]
    assert lines[4].endswith(behind)
    assert "ranks" not in render(describe(job([member(0), member(1)], QUORUM)))


def test_local_training_is_shown_in_rounds_and_inner_steps() -> None:
    stats = {"t0": {"step": 12, "epoch": 7, "inner_steps": 1240, "inner_steps_per_s": 45.25}}
    quorum = Quorum(id=7, members=(entry(0, 6, 11), entry(1, 6, 11)))
    shown = render(describe(job([member(0), member(1)], quorum, stats=stats))).splitlines()
    assert shown[0].endswith("round 12 (50 s ago)")
    assert shown[3].split()[:6] == ["index", "replica", "round", "inner", "steps", "inner/s"]
    assert shown[4].split()[:5] == ["0", "t0", "12", "1240", "45.25"]


def test_metrics_that_predate_the_quorum_do_not_lower_the_step() -> None:
    old = {"epoch": 5, "step": 44, "phase": "waiting", "time": 4899.0}
    shown = describe(job([member(0), member(1)], QUORUM, stats={"t0": old})).members[0]
    assert (shown.step, shown.phase) == (50, "")


def test_the_step_does_not_fall_when_all_hosts_are_lost() -> None:
    """The members' metrics expire with their leases, and a lost host leaves no record of its exit."""
    dater, spent = Dater(), Totals(version=Version(7, 220), time=4940.0)
    running = job([member(0), member(1)], QUORUM, stats={"t1": {"step": 224, "epoch": 7}}, spent=spent)
    assert describe(running, dater=dater).step == 224
    assert describe(job([], QUORUM, spent=spent), dater=dater).step == 224
    assert describe(job([], QUORUM, spent=spent)).step == 220
    saved = NewestCheckpoint(step=222, time=4945.0)
    assert describe(job([], QUORUM, spent=spent, checkpoint=saved)).step == 222


def test_the_step_falls_when_the_job_has_gone_back_or_was_deleted() -> None:
    dater, spent = Dater(), Totals(version=Version(7, 220), time=4940.0)
    saved = NewestCheckpoint(step=222, time=4945.0)
    assert describe(job([], QUORUM, spent=spent), dater=dater).step == 220
    resumed = Quorum(id=9, members=(entry(0, 7, 100),), time=4990.0)
    found = job([member(0)], resumed, stats={"t0": {"step": 101, "epoch": 9}}, spent=spent, checkpoint=saved)
    assert describe(found, dater=dater).step == 101
    assert describe(job([member(0)], Quorum(id=1, members=(entry(0, 0, 0),))), dater=dater).step == 0


def test_a_joining_replica_does_not_change_the_training_state() -> None:
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    shown = describe(job([member(0), member(1), member(2)], QUORUM, tickets={"t2": ticket}))
    assert shown.state == "training"
    assert shown.members[2].note == "asks to join at step 0"


def test_a_missing_quorum_is_shown_with_the_proposers_reason() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=1)
    shown = describe(job([member(0)], tickets={"t0": ticket}))
    assert shown.state == "waiting"
    assert "1 of at least 2 replicas are ready" in shown.reason


def test_the_member_that_blocks_a_new_quorum_is_named() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=8, version=Version(7, 60))
    shown = describe(
        job([member(0), member(1)], QUORUM, tickets={"t0": ticket}, abort=Abort(epoch=7, by="t0", why="x"))
    )
    assert shown.state == "waiting"
    assert "aborted by t0 (x)" in shown.reason
    assert "waiting for t1 of quorum 7 to stop" in shown.reason


def test_repeated_reports_track_the_waiting_time() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=8)
    found, dater = job([member(0), member(1)], QUORUM, tickets={"t0": ticket}), Dater()
    describe(found, 1000.0, dater)
    assert "30.1 s of 60 s" in describe(found, 1030.0, dater).reason


def test_a_forming_quorum_lists_its_members() -> None:
    tickets = {f"t{i}": Ticket(replica_id=f"t{i}", incarnation="i", epoch=1) for i in (0, 1)}
    shown = describe(job([member(0), member(1)], tickets=tickets))
    assert shown.state == "forming"
    assert "quorum 1 may form with t0, t1" in shown.reason


def test_a_confirmed_death_is_distinguished_from_an_expired_lease() -> None:
    """The job must wait for an unconfirmed death, so the operator needs to know which case applies."""
    gone = {
        "t0": Departed(replica_id="t0", incarnation="i", how="SIGKILL", host="h0", version=Version(7, 60))
    }
    shown = describe(job([], QUORUM, departed=gone))
    assert shown.state == "empty"
    assert [m.note for m in shown.members] == [
        "gone: SIGKILL",
        "lease expired, but the process may still be running",
    ]
    assert shown.departed == ("t0: SIGKILL on h0 at version 7-60",)


def test_a_job_that_has_finished_says_so_and_at_which_step() -> None:
    """The members' last metrics are older than the versions with which they left."""
    left = {
        f"t{i}": Departed(replica_id=f"t{i}", incarnation="i", how="left", version=Version(7, 90))
        for i in (0, 1)
    }
    stats = {"t0": {"step": 61, "epoch": 7, "time": 4990.0}}
    end = Finished(version=Version(7, 90), by="t0")
    shown = describe(job([], QUORUM, departed=left, stats=stats, finished=end))
    assert (shown.state, shown.step) == ("empty", 90)
    assert shown.reason == "training has finished at step 90; no replica is running"


def test_a_new_incarnation_is_not_the_member_of_the_quorum() -> None:
    shown = describe(job([member(0), member(1, "new")], QUORUM))
    assert [(m.replica_id, m.rank, m.live) for m in shown.members] == [
        ("t0", 0, True),
        ("t1", 1, False),
        ("t1", None, True),
    ]
    assert shown.members[1].note == "was restarted"
    assert "has lost t1" in shown.reason


def test_heal_sources_are_shown_until_the_heal_completes() -> None:
    quorum = Quorum(id=7, members=(entry(0), entry(1, 0, 0), entry(2)))
    found = job([member(i) for i in range(3)], quorum)
    assert describe(found).members[1].heals_from == ("t0", "t2")
    found.stats = figures({"t1": {"step": 50, "epoch": 5}})
    assert describe(found).members[1].heals_from == ("t0", "t2"), "the figures are from before the quorum"
    found.stats = figures({"t1": {"step": 51, "epoch": 7}})
    assert describe(found).members[1].heals_from == ()
    found.stats = figures({"t1": {"phase": "healing"}})
    assert describe(found).members[1].heals_from == ("t0", "t2")
    assert "heals from t0, t2" in render(describe(found))


def test_requests_and_broken_keys_are_shown() -> None:
    """Keys from another release may be unreadable, and must not break the report."""
    keys = {
        "members/t0": msgspec.json.encode(member(0)),
        "members/t1": b'{"replica_id": 3}',
        "control/drain/t0": msgspec.json.encode(Control(what="drain", replica_id="t0")),
        "stats/t0": b'{"replica_id": "t0", "step": "many"}',
        "later/thing": b"of another release",
    }
    shown = describe(parse("j", {f"/ftkit/j/{name}": value for name, value in keys.items()}))
    assert shown.requests == ("drain t0",)
    assert (shown.members[0].note, shown.members[0].steps_per_s) == ("asked to drain", None)
    assert [b.split(":")[0] for b in shown.broken] == ["members/t1", "stats/t0"]


def test_metrics_of_an_earlier_incarnation_are_not_shown() -> None:
    found = job([member(0), member(1)], QUORUM, stats={"t0": {"step": 61, "incarnation": "old"}})
    assert describe(found).members[0].step == 50


def test_the_status_shows_each_address_without_its_token_and_a_missing_connection() -> None:
    stores = {"t0": "10.1.0.1:4000#key", "t1": "[fd00::2]:4000#key"}
    members = [Record(replica_id=name, incarnation="i", rendezvous=store) for name, store in stores.items()]
    apart = Ticket(replica_id="t1", incarnation="i", epoch=1, unreached=("t0",))
    found = describe(job(members, tickets={"t1": apart}))
    assert [m.address for m in found.members] == ["10.1.0.1", "fd00::2"]
    assert "fd00::2" in render(found)
    assert "has no working connection with t0" in render(found)
    assert "key" not in repr(found)


def test_the_text_of_an_empty_job_says_so() -> None:
    assert render(describe(JobView("j"))) == "job j: empty\n  no replica has joined job j yet"


def test_durations_and_sizes_are_human_readable() -> None:
    assert [duration(s) for s in (0.44, 12, 200, 7500, 350_000)] == [
        "0.4 s",
        "12 s",
        "3m 20s",
        "2h 5m",
        "4d 1h",
    ]
    assert [size(n) for n in (12, 2048, 3 << 30)] == ["12 B", "2.0 KiB", "3.0 GiB"]
    assert table([("a", "bcd"), ("efg", "h")]) == ["a    bcd", "efg  h"]


def test_a_lone_group_shows_its_snapshots_and_hosts_and_is_not_stopped_while_it_restarts() -> None:
    hosts = {"0": b"{}", "1": b"{}", **{f"host-{lease}": b"2" for lease in range(3)}}
    places = parse("j", {f"/ftkit/j/nodes/t0/run/{name}": value for name, value in hosts.items()}).places
    stats = {"t0": {"snapshot": NewestSnapshot(step=60, time=4996.0, error="no space")}}
    alone, saved = Quorum(id=7, members=(entry(0),)), NewestCheckpoint(step=1, time=4000.0)
    found = job([member(0)], alone, stats=stats, places=places, checkpoint=saved)
    found.config = JobConfig(checkpoints=True)
    text = render(describe(found))
    assert "newest snapshot: step 60, 4.0 s ago" in text
    assert "2 of 2 nodes, 1 spare host\n" in text
    assert "the last snapshot of t0 has failed: no space" in text
    found.members = {}
    del places["t0/run/0"], places["t0/run/host-0"], places["t0/run/host-1"]
    shown = describe(found)
    assert (shown.state, shown.hosts) == ("waiting", "1 of 2 nodes, 0 spare hosts")
    places.clear()
    assert describe(found).state == "stalled", "its keeper still reports"
    found.stats.clear()
    assert describe(found).state == "empty"
