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
from ftkit.groups.threads import TorchThread
from ftkit.groups.work import FailedWork, GroupWork, PeerWork


class Session(ABC):
    """A wrapper for one torch process group with a fixed set of ranks.

    ftkit's `ProcessGroup` creates a new session at each `configure`, and ends it at `abort`. The session
    keeps track of the collectives that are still running.
    """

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
        """The lock that is held while a collective's results are written to tensors.

        An abort waits for this lock, so that no tensor changes after the abort has returned.
        """
        self.pending: deque[Work] = deque()
        self.left_behind: list[Work] = []
        """The operations that were still blocked in the backend when an abort finished.

        They can no longer write to tensors, so the abort did not wait for them.
        """
        self._on_release: dict[Work, Callable[[], None]] = {}
        sockets.hidden.add(self)

    @abstractmethod
    def sever(self) -> bool:
        """Make all pending and future operations fail, for example by shutting down the connections.

        The caller repeats this call until it returns True. From then on, only the collectives in `pending`
        may still write to a tensor.
        """

    def at_rest(self) -> bool:
        """Return True if all pending collectives are blocked in the backend and make no progress.

        After an abort, some collectives hang instead of failing. A hanging collective does not write to its
        tensors. Once this method returns True, the abort can therefore finish without waiting for them.
        """
        return False  # A kernel that is still on a device may write.

    def hush(self) -> None:
        """Stop stuck operations from using CPU time.

        This is called once after an abort, when no operation can write to a tensor any more.
        """
        return

    def hidden_fds(self) -> list[int]:
        """Return the file descriptors that a forked child process must not keep open."""
        return []

    def forget_in_child(self) -> None:
        """In a forked child process, make sure that this object is never freed.

        Freeing it would hang, because torch's destructors wait for threads that exist only in the parent.
        """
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
        """Remove a finished collective from the list of pending collectives.

        Polling `Work.is_completed()` is not enough for this. With gloo, it can still return False after the
        collective's future has completed.
        """
        self._on_release.pop(work, None)
        with suppress(ValueError):  # Another thread has already removed it.
            self.pending.remove(work)

    def free(self) -> None:
        """Destroy torch's process group by dropping the reference to it.

        torch's destructor can block: it waits until any hanging collective times out. Call this method on a
        thread that may block. Without the call, the destructor would run on whichever thread frees the last
        Work object of this session.
        """
        self.backend = None

    def wrap(self, inner: Work, *, tracked: bool) -> Work:
        """Wrap torch's Work for a newly launched operation, so that waiting for it raises ftkit's errors.

        If `tracked` is true, the operation is also added to `pending`.
        """
        if not tracked:
            return PeerWork(inner, self)
        self.pending.append(inner)
        return GroupWork(inner, self)

    def on_release(self, work: Work, callback: Callable[[], None]) -> None:
        """Arrange for `callback` to run if an abort finishes while `work` is still pending.

        A collective can hang in the backend even after an abort. The callback lets the caller fail the
        collective's future anyway. If an abort has already finished, the callback runs immediately.
        """
        self._on_release[work] = callback
        if self.released:
            self._release()

    def drain(self, timeout_s: float) -> bool:
        """Shut down the connections and wait until no operation can write to a tensor.

        Return False on timeout. Usually all pending operations fail promptly, but some may hang in the
        backend. This method waits for a hanging operation only until it can no longer write. The operation
        then ends later, at its own timeout.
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
        callbacks = self._on_release
        self._on_release = {}
        for callback in callbacks.values():
            callback()


def free_sessions(sessions: list[Session]) -> threading.Thread:
    """Shut down and free the sessions on a new thread, and return that thread."""

    def free() -> None:
        while sessions:
            session = sessions.pop()
            session.sever()
            session.free()

    thread = TorchThread(free, "ftkit-free-groups")
    thread.start()
    return thread
