"""Define a session: one underlying torch process group, which is valid for one quorum.

A session tracks its pending collectives, so that `drain` knows when the last one has ended. Subclasses
implement how its connections are shut down. This module knows nothing about the rendezvous.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from torch.distributed import Work

from ftkit.errors import Aborted, GroupError
from ftkit.groups import sockets
from ftkit.groups.sockets import leak
from ftkit.groups.work import FailedWork, GroupWork, PeerWork


class Session(ABC):
    """One underlying torch process group, which `configure` creates and `abort` ends."""

    def __init__(self, backend: Any, rank: int, size: int) -> None:
        self.backend = backend
        self.rank = rank
        self.size = size
        # Errors are stored as text, because an exception's traceback would keep tensors and other objects
        # alive.
        self.error: str | None = None
        self.aborted: str | None = None
        self.released = False
        self._draining = threading.Lock()
        self.writing = threading.Lock()
        """The lock held while computing with a collective's results; an abort waits for it too."""
        self.pending: deque[Work] = deque()
        self.left_behind: list[Work] = []
        """The operations that were still pending when the session was released; they no longer write."""
        self._on_release: dict[Work, Callable[[], None]] = {}
        sockets.hidden.add(self)

    @abstractmethod
    def sever(self) -> bool:
        """Make all pending and future operations fail. This method may be called repeatedly.

        Return True if nothing can write to a tensor once the pending collectives have ended.
        """

    @abstractmethod
    def at_rest(self) -> bool:
        """Return True if the pending operations are only waiting and write nothing."""

    def hush(self) -> None:
        """Stop stuck operations from using CPU time. This is called once, when nothing can write any more."""
        return

    @abstractmethod
    def hidden_fds(self) -> list[int]:
        """Return the file descriptors that a forked child must release."""

    def forget_in_child(self) -> None:
        """Prevent this session from being freed in a forked child, even if only garbage refers to it."""
        leak(self)

    def failed(self, message: str) -> GroupError:
        """Record a failed operation, and return the error that its caller should see."""
        if self.aborted is not None:
            return Aborted(self.aborted)
        message = f"a collective of rank {self.rank} of {self.size} failed: {message}"
        if self.error is None:
            self.error = message
        return GroupError(message)

    def problem(self) -> GroupError | None:
        """Return the error that has made the session unusable, or None if the session is healthy."""
        if self.aborted is not None:
            return Aborted(self.aborted)
        return None if self.error is None else GroupError(self.error)

    def launch(self, start: Callable[[Any], Work], *, tracked: bool) -> Work:
        """Start an operation and return its Work, which is a FailedWork if the operation cannot start."""
        try:
            inner = start(self.backend)
        except RuntimeError as error:
            return FailedWork(self.failed(str(error)))
        return self.wrap(inner, tracked=tracked)

    def prune(self) -> None:
        """Remove completed collectives from the pending list, and record any failure."""
        while self.pending:
            try:
                work = self.pending[0]
                if not work.is_completed():
                    return
                # Remove by identity: another thread may have removed this one, and the next may still be
                # running.
                self.pending.remove(work)
            except (IndexError, ValueError):
                continue
            try:
                work.wait()
            except RuntimeError as error:
                self.failed(str(error))

    def ended(self, work: Work) -> None:
        """Mark a collective as ended; its future completes before its Work does."""
        self._on_release.pop(work, None)
        with suppress(ValueError):  # Another thread has already removed it.
            self.pending.remove(work)

    def free(self) -> None:
        """Release torch's objects, which blocks until the timeout if an operation was abandoned.

        Work objects refer to this session. Without this method, the thread that drops the last Work would
        block.
        """
        self.backend = None

    def wrap(self, inner: Work, *, tracked: bool) -> Work:
        """Track an operation that has just been launched, and return the Work to give to the caller."""
        if not tracked:
            return PeerWork(inner, self)
        self.pending.append(inner)
        return GroupWork(inner, self)

    def on_release(self, work: Work, callback: Callable[[], None]) -> None:
        """Call `callback` when the session is released, or now if it already is, unless `work` has ended."""
        self._on_release[work] = callback
        if self.released:
            self._release()

    def drain(self, timeout_s: float) -> bool:
        """Sever the connections and wait until nothing can write to a tensor; return False on timeout.

        Usually all operations have failed by then. An operation that the backend did not notify is abandoned
        once it can do no harm. It ends at its own timeout, and nothing waits for it.
        """
        with self._draining:  # Two threads may abort at once.
            return self.released or self._drain(timeout_s)

    def _drain(self, timeout_s: float) -> bool:
        start = time.monotonic()
        pause = 0.0001
        num_rests = 0
        while True:
            severed = self.sever()
            if severed and all(w.is_completed() for w in list(self.pending)):
                break
            spent = time.monotonic() - start
            if spent > timeout_s:
                return False
            if severed and spent > 0.01:
                num_rests = num_rests + 1 if self.at_rest() else 0
                if num_rests >= 3:
                    break
            time.sleep(pause)
            pause = min(pause * 1.3, 0.005)
        with self.writing:  # Any thread that takes the lock later sees that the session is aborted.
            pass
        self._release()
        return True

    def _release(self) -> None:
        self.released = True
        self.left_behind += [work for work in tuple(self.pending) if not work.is_completed()]
        self.pending.clear()
        callbacks, self._on_release = self._on_release, {}
        for callback in callbacks.values():
            callback()
