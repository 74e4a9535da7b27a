"""Provide a pool of reusable daemon threads, so that starting a task does not wait for a new thread.

`Thread.start` blocks until the new thread runs, which takes about a millisecond on a busy CPU. Waking an idle
thread does not block the caller.

`concurrent.futures` is not suitable, because it could hang at exit. Long-running tasks are stopped by
`atexit` handlers, such as a `Manager`'s. Python, however, waits for an executor's threads before it runs
those handlers.
"""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from typing import Final

from transport.closing import Closing

MAX_IDLE: Final = 6
"""The maximum number of idle threads. Additional threads exit when their task is done."""
IDLE: Final = "idle"


class Task:
    """A task that is running or has finished."""

    def __init__(self, work: Callable[[], object], name: str) -> None:
        self.name = name
        self._work: Callable[[], object] | None = work
        self._ended = threading.Event()

    @property
    def has_ended(self) -> bool:
        """Whether the task has finished. Unlike `wait`, this takes no lock that a hung thread could hold."""
        return self._ended.is_set()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the task, and return whether it has finished."""
        return self._ended.wait(timeout_s)

    def run(self) -> None:
        """Run the task on the calling thread; an exception reaches `threading.excepthook` as usual."""
        work = self._work
        self._work = None
        assert work is not None, "done once"
        try:
            work()
        finally:
            del work  # release the task's references before it is reported as finished
            self._ended.set()


class ThreadPool(Closing):
    """A pool that runs each task on its own daemon thread; also a context manager."""

    def __init__(self) -> None:
        """Create an empty pool."""
        self._lock = threading.Lock()
        self._idle: list[_Thread] = []
        self._pid = os.getpid()
        self._closed = False

    def start(self, work: Callable[[], object], name: str) -> Task:
        """Start a task, and give its thread the name `name` while it runs.

        Raises:
            RuntimeError: no thread is idle, and a new thread cannot be started.
        """
        task = Task(work, name)
        with self._lock:
            if self._pid != os.getpid():  # a forked child does not inherit the parent's threads
                self._idle.clear()
                self._pid = os.getpid()
            thread = self._idle.pop() if self._idle else None
        if thread is None:
            thread = _Thread(self._back)
            thread.start()
        thread.tasks.put(task)
        return task

    def reserve(self, num: int) -> None:
        """Start threads until `num` are idle, so that later tasks need not wait for new threads."""
        while len(self._idle) < num:
            thread = _Thread(self._back)
            thread.start()
            if not self._back(thread):
                thread.tasks.put(None)
                return

    def _back(self, thread: _Thread) -> bool:
        """Put a thread back into the pool after its task has finished.

        The result is True if the thread should wait for another task. It is False if the thread should exit,
        because the pool is closed or has enough idle threads.
        """
        with self._lock:
            if self._closed or len(self._idle) >= MAX_IDLE:
                return False
            self._idle.append(thread)
            return True

    def close(self) -> None:
        """Stop the idle threads; busy threads exit after their task."""
        with self._lock:
            self._closed = True
            idle = self._idle
            self._idle = []
        for thread in idle:
            thread.tasks.put(None)
        for thread in idle:
            thread.join()


class _Thread(threading.Thread):
    """One thread of a pool."""

    def __init__(self, back: Callable[[_Thread], bool]) -> None:
        super().__init__(name=IDLE, daemon=True)
        self.tasks: queue.SimpleQueue[Task | None] = queue.SimpleQueue()
        self._back = back

    def run(self) -> None:
        while (task := self.tasks.get()) is not None:
            self.name = task.name
            task.run()
            del task
            self.name = IDLE
            if not self._back(self):
                return
