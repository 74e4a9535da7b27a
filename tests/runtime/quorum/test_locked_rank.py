"""The threads of a trainer change its state machine only under the lock."""

from concurrent.futures import ThreadPoolExecutor, wait

import ftkit


def test_a_request_to_leave_waits_while_another_thread_changes_the_rank():
    """The watchdog and the keeper's reader both make this request, at any moment."""
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager, ThreadPoolExecutor(1) as pool:
        quorums = manager._engine.step.quorums
        with quorums.rank.lock:
            leaving = pool.submit(quorums.leave, "drained")
            assert not wait([leaving], 0.1).done
            assert not quorums.rank.leaving
        leaving.result(10)
        assert quorums.rank.leaving == "drained"
