"""The cost of a fault is measured at the survivors, from commit to commit."""

import pytest

from ftkit.lab.demo.recovery import Incident, incidents, measure
from ftkit.lab.history import History
from ftkit.lab.journal import Line
from tests.lab.lines import event, start, step, together

KILL = Incident(kind="SIGKILL", victim="c", at=10.0, epoch=1)
BEFORE = [*together("abc", 1, range(1, 5), 9.6), step("a", 9.95, 1, 5, "abc"), step("b", 9.98, 1, 5, "abc")]


def after_kill() -> History:
    history = History(BEFORE)
    for r, late in (("a", 0.0), ("b", 0.01)):
        for at, kind, quorum_id in (
            (10.02, "abort", 1),
            (10.03, "aborted", 1),
            (10.05, "epoch", 2),
            (10.06, "configured", 2),
        ):
            history.absorb(event(r, at + late, kind, quorum_id))
        history.absorb(step(r, 10.04 + late, 1, 6, "ab", committed=False))
        history.absorb(step(r, 10.20 + late, 2, 6, "ab"))
    return history


def test_each_recovery_time_is_measured_from_the_fault() -> None:
    found = measure(after_kill(), KILL)
    assert found.survivors == ("a", "b")
    assert found.epoch == 2
    times = (found.detected_ms, found.aborted_ms, found.epoch_ms, found.configured_ms, found.first_commit_ms)
    assert times == pytest.approx((20.0, 40.0, 50.0, 70.0, 210.0))
    assert found.repeated_steps == 1


def test_the_pause_runs_from_the_last_commit_before_a_fault_to_the_first_after_it() -> None:
    """The pause does not start at the fault, because the step in flight is part of the lost time."""
    found = measure(after_kill(), KILL)
    assert found.pause_ms == pytest.approx({"a": 250.0, "b": 230.0})
    assert found.longest_pause_ms == pytest.approx(250.0)


def test_a_commit_of_the_old_quorum_after_the_fault_does_not_end_the_pause() -> None:
    """A step whose vote completed before the victim died commits after the fault, without a recovery."""
    history = History(BEFORE)
    history.absorb(step("a", 10.01, 1, 6, "abc"))
    history.absorb(step("a", 10.5, 2, 7, "ab"))
    assert measure(history, KILL).pause_ms == pytest.approx({"a": 490.0})


def test_a_recovery_is_incomplete_until_all_survivors_have_committed() -> None:
    history = History([*BEFORE, step("a", 10.2, 2, 6, "ab")])
    assert measure(history, KILL).first_commit_ms is None
    assert measure(History(BEFORE), KILL).longest_pause_ms is None


def test_the_rejoining_of_a_killed_replica_is_measured_from_the_fault() -> None:
    history = after_kill()
    history.absorb(start("c", 14.0, pid=2))
    history.absorb(Line(type="start", monotonic=14.5, replica="b", rank=1, pid=2))
    for at, kind in ((14.2, "healing"), (14.3, "healed")):
        history.absorb(event("c", at, kind, 3, bytes=1000, seconds=0.1))
    history.absorb(step("c", 14.5, 3, 7, "abc", pid=2))
    history.absorb(step("a", 14.5, 3, 7, "abc"))
    back = measure(history, KILL).back
    assert back is not None
    assert (back.epoch, back.healed_bytes) == (3, 1000)
    times = (back.started_ms, back.healing_ms, back.healed_ms, back.first_commit_ms)
    assert times == pytest.approx((4000.0, 4200.0, 4300.0, 4500.0))
    assert back.pause_ms == pytest.approx({"a": 4300.0})


def test_the_rejoining_of_a_frozen_replica_is_measured_from_sigcont() -> None:
    """A late log line about the step in which the replica froze does not count as its rejoining."""
    history = after_kill()
    history.absorb(step("c", 13.01, 1, 5, "abc"))
    history.absorb(step("c", 13.4, 3, 9, "abc"))
    fault = Incident(kind="SIGSTOP", victim="c", at=10.0, epoch=1, thawed_at=13.0)
    back = measure(history, fault).back
    assert back is not None
    assert back.first_commit_ms == pytest.approx(400.0)
    assert back.started_ms is None


def test_incidents_are_read_from_the_fault_journal() -> None:
    """A group that is hit together with its keeper is one incident, in the quorum running at the time."""

    def fault(at: float, kind: str, replica: str, pid: int) -> Line:
        return Line(type="fault", monotonic=at, kind=kind, replica=replica, pid=pid)

    history = after_kill()
    history.absorb(start("c", 14.0, pid=2))
    history.absorb(Line(type="start", monotonic=14.5, replica="b", rank=1, pid=2))
    done = [
        fault(10.0, "SIGKILL", "c", 1),
        fault(15.0, "SIGSTOP", "b", 77),
        fault(15.1, "SIGSTOP", "b", 1),
        fault(15.2, "SIGSTOP", "b", 2),
        fault(18.0, "SIGCONT", "b", 77),
        fault(18.1, "SIGCONT", "b", 1),
    ]
    for line in done:
        history.absorb(line)
    assert incidents(history) == [
        KILL,
        Incident(kind="SIGSTOP", victim="b", at=15.1, epoch=2, thawed_at=18.1),
    ]
