"""Limit how long a start or a join waits for one request to the storage.

A mount whose server is gone blocks a call without an error, and nothing can interrupt that call. Within a
`limited` block, each request therefore runs on a thread that the caller can abandon. The request may still
take effect later, so the writing of a checkpoint is never limited in this way.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, TypeVar

from ftkit.errors import StorageError
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

LEAST_S: Final = 30.0
"""The shortest limit for a request that a start cannot do without. `timeout` may be tuned to short steps."""
GLANCE_S: Final = 5.0
"""The limit for a request that the caller can do without."""
REPORT_S: Final = 10.0
"""The seconds until the first warning about a request without an answer. The later pauses double."""

_limit_s: ContextVar[float | None] = ContextVar("limit_s", default=None)


@contextmanager
def limited(seconds: float) -> Iterator[None]:
    """Give each request in the block this many seconds, also on the threads of `in_parallel`."""
    token = _limit_s.set(seconds)
    try:
        yield
    finally:
        _limit_s.reset(token)


def request(what: str, operation: Callable[[], _T], *, factor: float = 1.0) -> _T:
    """Return the result of `operation`, or raise `StorageError` if it outlasts `factor` times the limit.

    `what` describes the request for messages, as in "list /data".
    """
    if (limit_s := _limit_s.get()) is None:
        return operation()
    answer: Future[_T] = Future()

    def run() -> None:
        try:
            answer.set_result(operation())
        except BaseException as error:
            answer.set_exception(error)

    try:
        start_daemon("ftkit-storage", run)
    except RuntimeError:  # Python may refuse new threads while it exits.
        return operation()
    began = time.monotonic()
    waited_s = 0.0
    limit_s = factor * limit_s
    while not wait([answer], min(max(REPORT_S, waited_s), limit_s - waited_s)).done:
        if (waited_s := time.monotonic() - began) >= limit_s:
            raise StorageError(
                f"could not {what}: the storage has not answered for {limit_s:g} s. Check its mount or server"
            )
        logger.warning("waiting for the storage, which has not answered for %.0f s: %s", waited_s, what)
    return answer.result()
