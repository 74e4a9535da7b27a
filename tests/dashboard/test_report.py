"""What `ftkit status` says of a job, given its keys."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ftkit.core.model import (
    Abort,
    Control,
    Departed,
    Finished,
    JobConfig,
    Policy,
    Quorum,
    Record,
    Seat,
    Ticket,
    Version,
)
from ftkit.dashboard.job import Job, parse
from ftkit.dashboard.report import Dater, Report, report
from ftkit.dashboard.text import duration, render, size, table
from ftkit.etcd.keys import Stats


def member(i: int, incarnation: str = "i") -> Record:
    return Record(replica_id=f"t{i}", incarnation=incarnation, host=f"h{i}", pid=100 + i)


def seat(i: int, quorum_id: int = 6, step: int = 50) -> Seat:
    return Seat(f"t{i}", "i", Version(quorum_id, step))


def figures(told: Mapping[str, dict[str, object]]) -> dict[str, Stats]:
    """Return what members have published, a while after the quorum was formed."""
    usual = {"incarnation": "i", "time": 4950.0}
    return {name: Stats(replica_id=name, **{**usual, **of_one}) for name, of_one in told.items()}  # type: ignore[arg-type]


def job(members: list[Record], quorum: Quorum | None = None, **more: object) -> Job:
    more["stats"] = figures(more.get("stats", {}))  # type: ignore[arg-type]
    found = Job("j", config=JobConfig(min_replicas=2), quorum=quorum, **more)  # type: ignore[arg-type]
    found.members = {m.replica_id: m for m in members}
    return found


def describe(found: Job, now: float = 1000.0, dater: Dater | None = None) -> Report:
    return report(found, Policy(), now=now, wall=5000.0, dater=dater)


QUORUM = Quorum(id=7, seats=(seat(0), seat(1)), time=4900.0, reason="joined: t1")


def test_a_job_at_work_is_training() -> None:
    found = job([member(0), member(1)], QUORUM, stats={"t0": {"step": 61, "epoch": 7, "steps_per_s": 2.5}})
    told = describe(found)
    assert (told.state, told.epoch, told.step, told.epoch_age_s) == ("training", 7, 61, 100.0)
    assert [(m.replica_id, m.rank, m.step) for m in told.members] == [("t0", 0, 61), ("t1", 1, 61)]


def test_a_quorum_has_one_step_and_all_figures_say_how_old_they_are() -> None:
    """Members publish their figures at different times, but take each step together."""
    steps = {"t0": (1006, 4991.0), "t1": (933, 4984.0), "t2": (1015, 4992.0)}
    stats = {name: {"step": step, "epoch": 7, "time": time} for name, (step, time) in steps.items()}
    quorum = Quorum(id=7, seats=(seat(0), seat(1), seat(2)), time=4900.0)
    told = describe(job([member(i) for i in range(3)], quorum, stats=stats))
    assert (told.step, [m.step for m in told.members]) == (1015, [1015] * 3)
    text = render(told).splitlines()
    assert text[0].endswith("step 1015 (8.0 s ago)")
    assert ["9.0 s ago" in text[4], "16 s ago" in text[5], "8.0 s ago" in text[6]] == [True] * 3


def test_who_has_yet_to_heal_is_at_no_step() -> None:
    """At step 0, as it says itself, it will never be."""
    quorum = Quorum(id=7, seats=(seat(0), seat(1, 0, 0)), time=4900.0)
    stats = {"t0": {"step": 61, "epoch": 7}, "t1": {"step": 0, "phase": "healing", "time": 4990.0}}
    found = job([member(0), member(1)], quorum, stats=stats)
    assert [m.step for m in describe(found).members] == [61, None]
    found.stats |= figures({"t1": {"step": 61, "epoch": 7, "phase": "compute", "time": 4999.0}})
    assert [m.step for m in describe(found).members] == [61, 61]


def test_a_spare_is_called_a_spare() -> None:
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    found = job([member(0), member(1), member(2)], QUORUM, tickets={"t2": ticket})
    found.config = JobConfig(min_replicas=1, max_replicas=2)
    told = describe(found).members[2]
    assert (told.spare, told.step, told.note) == (True, None, "spare: takes the next place that is free")


def test_ranks_inside_a_group_are_shown_where_there_are_several() -> None:
    several = msgspec.structs.replace(member(0), transports=("h:1", "h:2"))
    behind = "the others have waited 12 s for rank 1 (compute)"
    told = describe(job([several, member(1)], QUORUM, stats={"t0": {"behind": behind}}))
    lines = render(told).splitlines()
    assert lines[3].split()[:4] == ["rank", "replica", "ranks", "step"]
    assert lines[4].split()[:4] == ["0", "t0", "2", "50"]
    assert lines[4].endswith(behind)
    assert "ranks" not in render(describe(job([member(0), member(1)], QUORUM)))


def test_local_training_is_shown_in_rounds_and_inner_steps() -> None:
    stats = {"t0": {"step": 12, "epoch": 7, "inner_steps": 1240, "inner_steps_per_s": 45.25}}
    quorum = Quorum(id=7, seats=(seat(0, 6, 11), seat(1, 6, 11)))
    told = render(describe(job([member(0), member(1)], quorum, stats=stats))).splitlines()
    assert told[0].endswith("round 12 (50 s ago)")
    assert told[3].split()[:6] == ["rank", "replica", "round", "inner", "steps", "inner/s"]
    assert told[4].split()[:5] == ["0", "t0", "12", "1240", "45.25"]


def test_figures_from_before_the_quorum_do_not_turn_the_clock_back() -> None:
    old = {"epoch": 5, "step": 44, "phase": "waiting", "time": 4899.0}
    told = describe(job([member(0), member(1)], QUORUM, stats={"t0": old})).members[0]
    assert (told.step, told.phase) == (50, "")


def test_a_newcomer_does_not_stop_the_training() -> None:
    ticket = Ticket(replica_id="t2", incarnation="i", epoch=8)
    told = describe(job([member(0), member(1), member(2)], QUORUM, tickets={"t2": ticket}))
    assert told.state == "training"
    assert told.members[2].note == "asks for quorum 8 with version 0-0"


def test_no_quorum_comes_with_the_reason_that_the_proposers_have() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=1)
    told = describe(job([member(0)], tickets={"t0": ticket}))
    assert told.state == "waiting"
    assert "1 of at least 2 replica groups are ready" in told.reason


def test_who_holds_the_others_up_is_named() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=8, version=Version(7, 60))
    told = describe(
        job([member(0), member(1)], QUORUM, tickets={"t0": ticket}, abort=Abort(epoch=7, by="t0", why="x"))
    )
    assert told.state == "waiting"
    assert "aborted by t0 (x)" in told.reason
    assert "waiting for t1 of quorum 7 to stop" in told.reason


def test_looking_again_knows_how_long_it_has_been_waited() -> None:
    ticket = Ticket(replica_id="t0", incarnation="i", epoch=8)
    found, dater = job([member(0), member(1)], QUORUM, tickets={"t0": ticket}), Dater()
    describe(found, 1000.0, dater)
    assert "30.1 s of 60 s" in describe(found, 1030.0, dater).reason


def test_a_quorum_that_may_form_says_of_whom() -> None:
    tickets = {f"t{i}": Ticket(replica_id=f"t{i}", incarnation="i", epoch=1) for i in (0, 1)}
    told = describe(job([member(0), member(1)], tickets=tickets))
    assert told.state == "forming"
    assert "quorum 1 may form of t0, t1" in told.reason


def test_the_dead_are_told_from_the_disappeared() -> None:
    """One is proven, for the other the job has to wait: the operator needs to know which."""
    gone = {
        "t0": Departed(replica_id="t0", incarnation="i", how="SIGKILL", host="h0", version=Version(7, 60))
    }
    told = describe(job([], QUORUM, departed=gone))
    assert told.state == "empty"
    assert [m.note for m in told.members] == ["gone: SIGKILL", "gone without proof of death (lease ran out)"]
    assert told.departed == ("t0: SIGKILL on h0 at version 7-60",)


def test_a_job_that_has_finished_says_so_and_at_which_step() -> None:
    """What its members published last is older than what they left with."""
    left = {
        f"t{i}": Departed(replica_id=f"t{i}", incarnation="i", how="left", version=Version(7, 90))
        for i in (0, 1)
    }
    stats = {"t0": {"step": 61, "epoch": 7, "time": 4990.0}}
    end = Finished(version=Version(7, 90), by="t0")
    told = describe(job([], QUORUM, departed=left, stats=stats, finished=end))
    assert (told.state, told.step) == ("empty", 90)
    assert told.reason == "training has finished at step 90; no replica group is running"


def test_a_new_incarnation_is_not_the_member_of_the_quorum() -> None:
    told = describe(job([member(0), member(1, "new")], QUORUM))
    assert [(m.replica_id, m.rank, m.live) for m in told.members] == [
        ("t0", 0, True),
        ("t1", 1, False),
        ("t1", None, True),
    ]
    assert told.members[1].note == "was started again"
    assert "has lost t1" in told.reason


def test_who_heals_from_whom_is_shown_until_it_is_done() -> None:
    quorum = Quorum(id=7, seats=(seat(0), seat(1, 0, 0), seat(2)))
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
    """What another release has written may not be readable, and does no harm."""
    keys = {
        "members/t0": msgspec.json.encode(member(0)),
        "members/t1": b'{"replica_id": 3}',
        "control/drain/t0": msgspec.json.encode(Control(what="drain", replica_id="t0")),
        "stats/t0": b'{"replica_id": "t0", "step": "many"}',
        "later/thing": b"of another release",
    }
    told = describe(parse("j", {f"/ftkit/j/{name}": value for name, value in keys.items()}))
    assert told.requests == ("drain t0",)
    assert (told.members[0].note, told.members[0].steps_per_s) == ("asked to drain", None)
    assert [b.split(":")[0] for b in told.broken] == ["members/t1", "stats/t0"]


def test_figures_of_an_earlier_incarnation_are_not_shown() -> None:
    found = job([member(0), member(1)], QUORUM, stats={"t0": {"step": 61, "incarnation": "old"}})
    assert describe(found).members[0].step == 50


def test_the_text_of_an_empty_job_says_so() -> None:
    assert render(describe(Job("j"))) == "job j: empty\n  no replica group has joined job j yet"


def test_times_and_sizes_read_well() -> None:
    assert [duration(s) for s in (0.44, 12, 200, 7500, 350_000)] == [
        "0.4 s",
        "12 s",
        "3m 20s",
        "2h 5m",
        "4d 1h",
    ]
    assert [size(n) for n in (12, 2048, 3 << 30)] == ["12 B", "2.0 KiB", "3.0 GiB"]
    assert table([("a", "bcd"), ("efg", "h")]) == ["a    bcd", "efg  h"]
