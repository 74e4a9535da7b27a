"""The abort of a quorum does not reach the next one, however long its thread is held up."""

import threading

import pytest

from tests.algorithms.conftest import replicas

__all__ = ["replicas"]


@pytest.mark.slow
def test_a_late_abort_leaves_the_next_quorum_alone(replicas, caplog):
    """All members would otherwise lose a sound quorum, and warn of it."""

    def fn(manager, _):
        manager.start_step()
        assert manager.should_commit()
        manager.finish_step()
        first, quorums = manager.quorum_id, manager._engine.step.quorums
        is_held, may_go = threading.Event(), threading.Event()
        allow_meeting = quorums.connections.allow_meeting
        thread = threading.Thread(target=manager._engine.step.abort, args=(first, "a peer has left"))

        def hold(_):
            is_held.set()
            may_go.wait()

        def allow_and_release():
            allow_meeting()
            may_go.set()
            thread.join()

        quorums.healer.abort, quorums.connections.allow_meeting = hold, allow_and_release
        thread.start()
        is_held.wait()
        manager.start_step()
        return manager.should_commit(), manager.quorum_id - first

    assert replicas(1, fn) == [(True, 1)]
    assert "failed to start" not in caplog.text
