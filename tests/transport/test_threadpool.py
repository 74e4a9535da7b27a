"""The threads of a pool are reused, never leaked, and exit when the pool closes."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator

import pytest

from transport.threadpool import IDLE, MAX_IDLE, ThreadPool


@pytest.fixture
def pool() -> Iterator[ThreadPool]:
    with ThreadPool() as pool:
        yield pool


def idle() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == IDLE}


def make_idle(pool: ThreadPool, num: int) -> None:
    """Wait until the given number of threads are idle."""
    gate = threading.Event()
    tasks = [pool.start(gate.wait, IDLE) for _ in range(num)]
    gate.set()
    for task in tasks:
        task.wait()


def test_a_task_runs_on_a_reserved_thread():
    before, used = set(threading.enumerate()), []
    with ThreadPool() as pool:
        pool.reserve(2)
        reserved = set(threading.enumerate()) - before
        pool.start(lambda: used.append(threading.current_thread()), "task").wait()
        assert used[0] in reserved
    pool.reserve(2)  # A closed pool keeps no thread, and the call must still return.


def test_a_thread_that_has_finished_a_task_takes_the_next(pool: ThreadPool) -> None:
    make_idle(pool, 1)
    seen: set[int] = set()
    for _ in range(20):
        make_idle(pool, 1)
        assert pool.start(lambda: seen.add(threading.get_ident()), "work").wait(5.0)
    assert len(seen) <= 2, "one that is about to be idle may just be missed"


def test_any_number_of_tasks_run_in_parallel(pool: ThreadPool) -> None:
    num = 3 * MAX_IDLE
    together = threading.Barrier(num)
    tasks = [pool.start(lambda: _meet(together), "work") for _ in range(num)]
    assert all(task.wait(5.0) for task in tasks)


def _meet(together: threading.Barrier) -> None:
    together.wait(5.0)


def test_the_number_of_idle_threads_is_limited(pool: ThreadPool) -> None:
    before = threading.active_count()
    together = threading.Barrier(3 * MAX_IDLE)
    for _ in range(3 * MAX_IDLE):
        pool.start(lambda: _meet(together), "work")
    deadline = threading.Event()
    for _ in range(500):
        if threading.active_count() <= before + MAX_IDLE:
            return
        deadline.wait(0.01)
    pytest.fail(f"{threading.active_count() - before} threads are left")


def test_a_thread_is_named_after_its_work(pool: ThreadPool) -> None:
    names: list[str] = []
    pool.start(lambda: names.append(threading.current_thread().name), "transport-fetch").wait(5.0)
    assert names == ["transport-fetch"]


def test_a_failed_task_counts_as_finished_and_is_reported(
    pool: ThreadPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that waits for the task must not wait forever."""
    told: list[type[BaseException]] = []
    monkeypatch.setattr(threading, "excepthook", lambda args: told.append(args.exc_type))
    assert pool.start(lambda: [][0], "work").wait(5.0)
    assert pool.start(lambda: None, "work").wait(5.0)
    for thread in [thread for thread in threading.enumerate() if thread.name == "work"]:
        thread.join(5.0)
    assert told == [IndexError]


def test_close_leaves_no_idle_thread_and_waits_for_no_work() -> None:
    before, begun, gate = set(threading.enumerate()), threading.Event(), threading.Event()
    with ThreadPool() as pool:
        make_idle(pool, 3)
        task = pool.start(lambda: _wait(begun, gate), "work")
        assert begun.wait(5.0)
    for thread in idle() - before:
        thread.join(30.0)  # This thread was about to become idle.
    assert not idle() - before
    assert not task.wait(0.0)
    gate.set()
    assert task.wait(5.0)


def _wait(begun: threading.Event, gate: threading.Event) -> None:
    begun.set()
    gate.wait(60.0)


def test_a_forked_child_starts_with_an_empty_pool(pool: ThreadPool) -> None:
    """The parent's idle threads do not exist in the child, so tasks given to them would never run."""
    make_idle(pool, 2)
    child = os.fork()
    if child == 0:
        os._exit(0 if pool.start(lambda: None, "work").wait(5.0) else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
