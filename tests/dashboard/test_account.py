"""Tests of what `ftkit report` concludes from an event log, and of how the other views show that log."""

from __future__ import annotations

import json
import re
from pathlib import Path

import msgspec
import pytest

from ftkit.cli.main import main
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Abort, Departed, Policy, Quorum, QuorumMember, Record, Version
from ftkit.dashboard.account import account
from ftkit.dashboard.job import JobView
from ftkit.dashboard.status import report
from ftkit.dashboard.text import render
from ftkit.dashboard.timeline import JobTimeline
from ftkit.telemetry.event_log import Event
from tests.dashboard.logs import START, many, own, progress, quorum, store

TRAINING = (quorum(0, 1, "a1 b1", None), progress(1, 1, 1, 1), progress(10, 1, 10, 10))
"""Two replicas have trained ten steps of one second."""
P = "/ftkit/j/"


def told(*events: Event):
    return account(sorted((*TRAINING, *events), key=lambda event: event.time))


def faults(*events: Event) -> list[tuple[str, str]]:
    return [(fault.replica, fault.kind) for fault in told(*events).faults]


@pytest.mark.parametrize(
    ("how", "kind"),
    [
        ("SIGKILL", "crash"),
        ("rank 3: exit 1", "crash"),
        ("raised KeyError", "exception"),
        ("rank 0: hung after step 3 for 9 s (progress_timeout)", "hang"),
        ("hung: no progress", "hang"),
        ("gave up: its gradients are bad", "gave up"),
    ],
)
def test_three_reports_of_an_exit_are_one_fault_with_its_cost_and_that_of_the_return(
    how: str, kind: str
) -> None:
    (fault,) = told(
        own(11, "exit", "b1", how, step=10),
        own(11.1, "exit", "b1", how, error="KeyError: 'x'"),
        own(11.2, "exit", "b1", how),
        quorum(12, 2, "a1"),
        progress(14, 2, 12, 12, failures=2),
        quorum(20, 3, "a1 b2", planned=True),
        progress(31, 3, 20, 20, failures=2, joins=1, pauses=5, checkpoints=3),
        progress(2000, 3, 1000, 1000, failures=2, joins=1),
        progress(3000, 4, 2000, 2000, failures=2, joins=9),
    ).faults
    assert (fault.time, fault.replica, fault.host, fault.step) == (START + 11, "b", "host-b", 10)
    assert (fault.kind, fault.cause, fault.error, fault.cost_s) == (
        kind,
        how.removeprefix("gave up: "),
        "KeyError: 'x'",
        3,
    )


def test_a_member_that_vanishes_is_lost_and_one_that_returns_was_excluded() -> None:
    without = quorum(15, 2, "a1", waited_s=4.0)
    (lost,) = told(without, without, quorum(20, 3, "a1 b2", planned=True)).faults
    assert (lost.replica, lost.kind, lost.host, lost.time) == ("b", "lost", "host-b", START + 11)
    assert faults(without, quorum(20, 3, "a1 b1", planned=True)) == [("b", "excluded")]
    later = faults(without, quorum(20, 3, "a1 b1", planned=True), own(25, "exit", "b1"))
    assert later == [("b", "excluded"), ("b", "crash")]


def test_a_trouble_explains_an_absence_only_while_it_lasts() -> None:
    without, back = quorum(15, 2, "a1"), quorum(20, 3, "a1 b1", planned=True)
    assert faults(own(11, "frozen", "b1"), without, back) == [("b", "frozen")]
    assert faults(own(11, "hang", "b1"), without, own(500, "exit", "b1", "hung: x")) == [("b", "hang")]
    assert faults(own(5, "frozen", "b1"), own(7, "back", "b1"), without) == [("b", "frozen"), ("b", "lost")]


@pytest.mark.parametrize("returns", [False, True])
def test_a_hang_that_is_reported_after_the_quorum_without_its_replica_is_one_fault(returns: bool) -> None:
    """If another fault ends the step, only that quorum tells the keeper that its peers have waited."""
    without = quorum(71, 2, "a1", waited_s=60.0), progress(71.2, 2, 11, 11, failures=60)
    end = quorum(90, 3, "a1 b1", planned=True) if returns else own(190, "exit", "b1", "hung: x")
    (fault,) = told(*without, own(71.4, "hang", "b1", "hangs"), end).faults
    assert (fault.replica, fault.kind, fault.cost_s, fault.exited) == ("b", "hang", 60, not returns)


def test_a_keeper_that_is_replaced_too_late_explains_an_exclusion_but_no_loss() -> None:
    late = quorum(15, 2, "a1"), own(17, "keeper", "b1")
    assert faults(*late, quorum(20, 3, "a1 b1", planned=True)) == [("b", "keeper")]
    assert faults(*late, quorum(20, 3, "a1 b2", planned=True)) == [("b", "lost"), ("b", "keeper")]


def test_a_hang_does_not_explain_an_exclusion_from_which_its_replica_has_returned() -> None:
    earlier = quorum(15, 2, "a1"), quorum(20, 3, "a1 b1", planned=True)
    assert faults(*earlier, own(90, "hang", "b1")) == [("b", "excluded"), ("b", "hang")]


def test_a_failure_without_a_death_is_a_fault_unless_another_one_explains_it() -> None:
    again = quorum(30, 3, "a1 b1", error="timeout")
    (fault,) = told(again, quorum(31, 4, "a1 b1", error="timeout")).faults
    assert (fault.kind, fault.cause) == ("failed step", "timeout")
    assert faults(own(12, "frozen", "b1"), again) == [("b", "frozen")]
    (hang,) = told(again, progress(30.1, 3, 11, 11, failures=19), own(30.3, "hang", "c1")).faults
    assert (hang.kind, hang.cost_s) == ("hang", 19)
    resume = [
        quorum(0, 1, "a1", None),
        quorum(9, 2, "a1", error="resumed"),
        quorum(19, 3, "a1", error="again"),
    ]
    assert not account(resume).faults


@pytest.mark.parametrize("num_retries", [1, 2, 9])
def test_a_hang_explains_every_retry_of_its_step_but_no_earlier_failure(num_retries: int) -> None:
    earlier = quorum(12, 2, "a1 b1", 10, error="reset"), progress(20, 2, 18, 18, failures=2)
    retries = [quorum(80 + 60 * n, 3 + n, "a1 b1", 18, error="timeout") for n in range(num_retries)]
    hang = own(620, "exit", "b1", "rank 1: hung after step 18 for 600 s (progress_timeout)", step=18)
    after = quorum(621, 20, "a1", 18), progress(622, 20, 19, 19, failures=603)
    found = told(*earlier, *retries, hang, *after).faults
    assert [(fault.kind, fault.cost_s) for fault in found] == [("failed step", 2), ("hang", 601)]


def test_a_sick_replica_and_its_exit_are_one_fault() -> None:
    assert faults(own(11, "sick", "b1"), own(12, "exit", "b1", "gave up: it is sick")) == [("b", "sick")]


def test_departures_and_joiners_that_must_wait_are_no_faults() -> None:
    drained = told(own(11, "left", "b1"), quorum(12, 2, "a1"), own(13, "left", "b1"))
    assert (drained.faults, len(drained.departures), drained.hosts) == ([], 1, [])
    planned, again = quorum(11, 2, "a1 b1 c1", planned=True), quorum(20, 4, "a1 c1", planned=True)
    assert faults(planned, own(12, "exit", "b1"), quorum(13, 3, "a1"), again) == [("b", "crash")]


@pytest.mark.parametrize("later", [quorum(20, 3, "a1 b2", planned=True), progress(1000, 2, 990, 990)])
def test_a_member_whose_host_is_lost_before_it_has_left_is_lost(later: Event) -> None:
    """Its notice was too short, and its peers' step has failed."""
    notice, without = own(11, "left", "b1"), quorum(12, 2, "a1", error="connection closed")
    assert faults(notice, without, later) == [("b", "lost")]
    assert not faults(notice, without, own(19, "ended", "b1", "left"), later)
    assert not faults(notice, quorum(12, 2, "a1", planned=True), later)


def test_a_leaver_without_an_exit_is_not_lost_if_it_may_still_be_saving_or_had_no_witness() -> None:
    notice = own(11, "left", "b1")
    assert not faults(notice, quorum(12, 2, "a1", error="b is leaving"), progress(200, 2, 190, 190))
    assert not faults(notice, own(11, "left", "a1"), quorum(50, 2, "a2 b2", None))


def test_the_ranks_that_are_stopped_after_a_failure_are_no_departure() -> None:
    assert not told(own(11, "exit", "b1", "raised KeyError"), own(11.1, "left", "b1")).departures


@pytest.mark.parametrize(("first", "second"), [("a1", "b1"), ("b1", "a1")])
def test_reports_of_the_same_millisecond_give_one_fault_in_either_order(first, second) -> None:
    outage = told(own(11, "etcd", first), own(11, "etcd", second))
    assert [(f.replica, f.others) for f in outage.faults] == [("a", ["b"])]


def test_an_etcd_outage_is_one_fault_that_blames_no_host() -> None:
    outage = told(own(11, "etcd", "a1"), own(11.5, "etcd", "b1"), own(30, "etcd", "b1"))
    assert [(f.replica, f.others) for f in outage.faults] == [("a", ["b"]), ("b", [])]
    assert not outage.hosts


@pytest.mark.parametrize("kept", [0, 7, 10], ids=["empty etcd", "old totals", "current totals"])
@pytest.mark.parametrize(("resumed", "repeated_s", "failures_s"), [(4, 4, 30), (13, 0, 25)])
def test_a_total_loss_costs_the_same_whatever_etcd_has_kept(kept, resumed, repeated_s, failures_s) -> None:
    """The job is back at 40 s, two steps after its checkpoint, which may be newer than its last totals."""
    own_losses = {"failures": 39.0 - kept} if kept else {}
    found = told(
        quorum(35, 2 if kept else 1, "a2 b2", None),
        quorum(36, 900, "a2 b2", resumed),
        progress(40, 900, resumed + 2, kept + 1, **own_losses),
        progress(60, 900, resumed + 22, kept + 21, **own_losses),
    )
    (loss,) = found.faults
    assert (loss.kind, loss.step) == ("total loss", max(10, resumed))
    assert [(f.replica, f.kind) for f in loss.parts] == [("a", "lost"), ("b", "lost")]
    assert loss.remarks[0] == f"the job may have been further, and resumed from step {resumed}"
    assert found.goodput.productive_s == resumed + 22
    assert (found.goodput.lost_s["repeated"], found.goodput.lost_s["failures"]) == (repeated_s, failures_s)
    assert loss.cost_s == repeated_s + failures_s


@pytest.mark.parametrize(("end", "waited_s"), [("left", 88), ("finished", 0)])
def test_a_start_after_a_stop_or_a_finish_is_no_total_loss(end: str, waited_s: float) -> None:
    ends = own(11, end, "a1"), own(11, "ended", "b1")
    found = told(*ends, quorum(90, 1, "a2", None), quorum(91, 900, "a2", 10), progress(100, 900, 12, 1))
    assert (found.faults, found.goodput.lost_s["failures"]) == ([], 0)
    assert found.goodput.lost_s["quorum"] == waited_s


def test_only_a_recorded_finish_is_reported_as_one() -> None:
    finished = own(11, "finished", "a1", step=11)
    assert (told(finished).state, told(finished).step) == ("finished", 11)
    assert told().state == told(own(11, "exit", "a1")).state == "unknown"
    assert told(own(11, "exit", "a1", "raised StorageError"), own(11, "ended", "b1")).state == "stopped"
    assert told(finished, own(11, "ended", "b1"), quorum(50, 1, "a2", None)).state == "unknown"


def test_the_command_needs_only_the_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    skipped = Event(time=START + 5, kind="skipped", step=5, text="samples 8 to 15 of a.tar\x1b[2J")
    store(tmp_path, [*many(15), skipped, msgspec.structs.replace(skipped, time=START + 6)])
    assert main(["report", str(tmp_path)]) == 0
    text = capsys.readouterr().out
    assert (
        len(re.findall(r"\d\d:\d\d:\d\d  c +host-c +\d+ +exception +2.0 s .* OSError: bad sector", text)) == 3
    )
    assert "lost to joins 3.0 s, failures 3.0 s" in text
    assert text.count("samples 8 to 15 of a.tar\\x1b[2J") == 1
    assert main(["report", "--json", str(tmp_path)]) == 0
    assert json.loads(capsys.readouterr().out)["hosts"] == [{"host": "host-c", "num_faults": 3, "cost_s": 6}]


def test_a_directory_without_a_log_is_not_reported_as_free_of_faults(tmp_path: Path, capsys) -> None:
    assert main(["report", str(tmp_path / "typo")]) == 1
    assert "has no event log" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def log_key(name: str, *events: Event) -> dict[str, bytes]:
    return {f"{P}timeline-log/events/{name}": msgspec.json.Encoder().encode_lines(events)}


def test_the_history_has_what_the_keys_have_forgotten_and_nothing_twice() -> None:
    current = Quorum(id=900, members=(QuorumMember("a", "2", Version(2, 10)),), time=START + 36)
    keys = {
        **log_key("1", *TRAINING, own(11, "exit", "b1", "SIGKILL"), quorum(12, 2, "a1")),
        **log_key("2", quorum(35, 3, "a2", None), quorum(36, 900, "a2")),
        f"{P}epoch": msgspec.json.encode(current),
        f"{P}departed/b": msgspec.json.encode(Departed(replica_id="b", incarnation="1", how="SIGKILL")),
    }
    timeline = JobTimeline("j")
    moments = timeline.listed(keys, num_history=100)
    assert [m.epoch or m.event for m in moments] == [1, "departed", 2, "vanished", "fault", 3, 900]
    assert [span.epoch for span in timeline.history()] == [1, 2, 3, 900]
    assert [m.epoch for m in JobTimeline("j").listed(keys, num_history=2)] == [3, 900]


def test_the_log_adds_to_a_live_exit_only_its_traceback() -> None:
    timeline = JobTimeline("j")
    timeline.listed({})
    gone = Departed(replica_id="b", incarnation="1", how="raised KeyError")
    assert timeline.changed(f"{P}departed/b", msgspec.json.encode(gone))
    for name, error, added in (("1", "", []), ("2", "KeyError: 1", ["b on host-b: exception: KeyError: 1"])):
        timeline.changed(*log_key(name, own(1, "exit", "b1", gone.how, error=error)).popitem())
        assert [moment.text for moment in timeline.logged()] == added


@pytest.mark.parametrize("how", ["left", "SIGKILL"])
def test_only_the_events_of_a_graceful_exit_are_marked_as_harmless(how: str) -> None:
    timeline = JobTimeline("j")
    timeline.listed({f"{P}members/a": msgspec.json.encode(Record(replica_id="a", incarnation="1"))})
    moments = [
        *timeline.changed(
            f"{P}departed/a", msgspec.json.encode(Departed(replica_id="a", incarnation="1", how=how))
        ),
        *timeline.changed(f"{P}members/a", None),
        *timeline.changed(f"{P}abort", msgspec.json.encode(Abort(epoch=1, by="a", why=f"a: {how}"))),
    ]
    assert [moment.graceful for moment in moments] == [how == "left"] * 3


def test_an_unknown_step_and_cause_are_shown_as_unknown() -> None:
    """A keeper that has just replaced another one knows neither, and writes step 0 and "ended"."""
    (fault,) = told(own(11, "exit", "b1", "rank 1: ended", step=0)).faults
    assert (fault.step, fault.cause) == (None, "rank 1: its process has ended for an unknown reason")


def test_a_known_step_wins_over_another_reports_step_0() -> None:
    (fault,) = told(
        own(11, "exit", "b1", "SIGKILL", step=0), own(11.1, "exit", "b1", "SIGKILL", step=10)
    ).faults
    assert fault.step == 10


def test_a_crash_in_the_first_step_stays_at_step_0() -> None:
    (fault,) = account([quorum(0, 1, "a1 b1", None), own(1, "exit", "b1", "SIGKILL", step=0)]).faults
    assert fault.step == 0


@pytest.mark.parametrize("hangs_at", [11, 13])
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_hung_replica_that_is_asked_to_leave_has_not_left(hangs_at: int, is_killed: bool) -> None:
    """Its watchdog announces the leave at once, while the script stays in its loader."""
    end = [own(626, "exit", "b1", "hung: no progress for 615 s", step=10)] * is_killed
    found = told(own(hangs_at, "hang", "b1", "hangs", step=10), own(12, "left", "b1"), *end)
    assert not found.departures
    assert [(fault.kind, fault.remarks[-1]) for fault in found.faults] == [
        ("hang", "it was asked to leave, but did not exit")
    ]


def test_a_hung_replica_that_resumes_and_exits_has_left() -> None:
    goodbye = own(20, "left", "b1", "left", failure=Failure(Kind.LEFT))
    assert len(told(own(11, "hang", "b1", "hangs"), own(12, "left", "b1"), goodbye).departures) == 1


def test_each_warning_about_the_result_is_repeated_once() -> None:
    found = told(
        *(own(at, "warning", who, "the same batches", step=at) for at, who in enumerate(["a1", "b1"], 2))
    )
    assert (found.warnings, found.notes, found.faults) == (["the same batches"], [], [])


def test_a_live_view_says_how_many_faults_it_leaves_out() -> None:
    status = report(JobView("j"), Policy(), now=0.0, wall=0.0, told=account(many(175)))
    assert (len(status.faults), status.num_faults) == (30, 35)
    assert "`ftkit report` lists all 35" in render(status)


def test_a_total_loss_before_the_first_report_after_a_resume_is_one_fault() -> None:
    found = told(
        quorum(35, 1, "a2 b2", None),
        quorum(36, 900, "a2 b2", 4),
        quorum(55, 1, "a3 b3", None),
        quorum(56, 950, "a3 b3", 4),
        progress(60, 950, 6, 1),
    )
    assert [(fault.kind, len(fault.parts)) for fault in found.faults] == [("total loss", 2)] * 2


def test_a_replica_that_thaws_just_after_its_peer_has_only_one_fault() -> None:
    frozen = own(11, "frozen", "a1"), own(11, "frozen", "b1"), own(30, "back", "a1"), own(30.1, "back", "b1")
    found = told(*frozen, quorum(30.2, 2, "a1", 10), quorum(30.5, 3, "a1 b1", 11, planned=True))
    assert [(fault.replica, fault.kind) for fault in found.faults] == [("a", "frozen"), ("b", "frozen")]
