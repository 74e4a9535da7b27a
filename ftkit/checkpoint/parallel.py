"""Run storage requests on several threads."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import TypeVar

from transport.threads import start_daemon

_T = TypeVar("_T")
_R = TypeVar("_R")


def in_parallel(function: Callable[[_T], _R], items: Sequence[_T], threads: int) -> list[_R]:
    """Apply a function to all items, and return the results in order.

    After an error, no further item is started. The first error is raised once all threads have stopped.

    This function also works while the interpreter exits, which is when a final checkpoint may be written.
    `concurrent.futures` refuses new work at that time. Here the calling thread processes items too, so the
    work completes even if no thread can be started.
    """
    waiting = deque(enumerate(items))
    results: dict[int, _R] = {}
    errors: list[BaseException] = []

    def work() -> None:
        while not errors:
            try:
                number, item = waiting.popleft()
            except IndexError:
                return
            try:
                results[number] = function(item)
            except BaseException as error:
                errors.append(error)

    helpers = []
    with suppress(RuntimeError):  # No more threads can be started.
        for _ in range(min(threads, len(items)) - 1):
            helpers.append(start_daemon("ftkit-storage", copy_context().run, work))
    work()
    for thread in helpers:
        thread.join()
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(items))]
