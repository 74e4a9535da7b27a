"""The combined history of the journals of several replicas."""

import pytest

from ftkit.lab.demo.report import usual_step_s
from ftkit.lab.history import History
from ftkit.lab.picture import losses
from tests.lab.lines import end, start, step, together


def test_a_step_committed_twice_counts_in_the_later_quorum() -> None:
    """A replica may commit a step and die before the others learn of it, so they commit it again."""
    history = History([*together("ab", 1, range(1, 3), 0.0), step("a", 0.2, 1, 3, "ab")])
    history.absorb(step("b", 0.5, 2, 3, "b"))
    assert [(s.epoch, s.step) for s in history.lineage()] == [(1, 1), (1, 2), (2, 3)]


def test_together_means_one_quorum_with_just_these_members() -> None:
    history = History(together("ab", 2, range(1, 3), 0.0))
    assert history.together("ba")
    assert history.together("ab", after_quorum=1)
    assert not history.together("ab", after_quorum=2)
    assert not history.together("abc")
    history.absorb(step("a", 1.0, 3, 3, "ab"))
    assert not history.together("ab"), "b has not committed in quorum 3 yet"


def test_an_uncommitted_attempt_is_not_counted_as_a_commit() -> None:
    history = History([step("a", 0.0, 1, 1, "a"), step("a", 0.1, 1, 2, "a", committed=False)])
    last = history.last_commit("a")
    assert last is not None
    assert last.step == 1
    assert [s.step for s in history.lineage()] == [1]


def test_the_loss_of_a_step_is_the_mean_over_its_replicas() -> None:
    lines = together("ab", 1, range(1, 2), 0.0)
    history = History([*lines, step("b", 0.0, 1, 1, "ab", committed=False)])
    assert [loss for _, loss in losses(history)] == [5.0]


def test_the_usual_step_time_excludes_quorum_changes_and_restarts() -> None:
    """The usual step time is the baseline that pauses are compared with."""
    lines = [*together("a", 1, range(1, 6), 0.0), *together("a", 2, range(6, 9), 50.0)]
    history = History([*lines, step("a", 99.0, 2, 9, "a", pid=2)])
    assert usual_step_s(history) == pytest.approx(0.1)


def test_a_replica_name_resolves_to_its_newest_process() -> None:
    last = end("a", 10.0, "1-3", 5, pid=6)
    history = History([start("a", 0.0, pid=5), start("a", 9.0, pid=6), last])
    life = history.newest_life("a")
    assert life is not None
    assert (life.pid, life.end) == (6, last)
    assert history.newest_life("b") is None
