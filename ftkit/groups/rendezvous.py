"""Connect the ranks of a new process group through a store, with a deadline and a way to abort.

This module decides when the rendezvous has failed, and which ranks to name in the error. torch's calls may
block for a long time, so each attempt runs on its own thread. Shutting down the attempt's sockets ends that
thread. The caller supplies the function that creates the process group once all ranks have arrived.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

from ftkit.errors import Aborted, GroupError
from ftkit.groups import sockets
from ftkit.groups.link import StoreLink
from ftkit.groups.session import Session, free_sessions
from ftkit.groups.sockets import leak
from ftkit.groups.threads import TorchThread
from ftkit.groups.torch_inside import Store
from ftkit.groups.torch_link import TorchStoreLink

_FREE_LATER_S = 0.2
_lingering = threading.Lock()

_GIVE_UP_GRACE_S = 0.05
"""The seconds that an abort waits for the thread that is connecting to the peers.

If the thread needs longer, the abort returns and the thread ends in the background.
"""


class Attempt:
    """One attempt to connect to the peers and build a process group.

    The attempt runs on a separate thread, so that the caller can abort it.
    """

    def __init__(
        self,
        build: Callable[[Attempt], Session],
        store: str | Store,
        prefix: str,
        rank: int,
        size: int,
        timeout_s: float,
        leftovers: list[Session],
    ) -> None:
        self._build = build
        self._leftovers = leftovers
        self.prefix = prefix
        self.rank = rank
        self.size = size
        self.timeout_s = timeout_s
        self.deadline = time.monotonic() + timeout_s
        # Only the address of ftkit's own store has a token.
        self.link = StoreLink(store) if isinstance(store, str) and "#" in store else TorchStoreLink(store)
        self.phase = f"the store at {self.link.address} does not answer; its host is dead, frozen or cut off"
        self.given_up: str | None = None
        self.error: Exception | None = None
        self.shut_down_parts: Callable[[], None] = _nothing
        self.part_fds: Callable[[], list[int]] = list
        """A function that lists the file descriptors that this attempt has opened so far.

        A forked child process uses the list to close them. The related function `shut_down_parts` shuts the
        connections down on an abort. `_build` sets both functions.
        """
        self.decided = threading.Event()
        """The event that is set once the attempt has succeeded, failed or been aborted; see `take`."""
        self._done = threading.Event()
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._is_taken = False
        self.thread = TorchThread(self._run, f"ftkit-rendezvous-{prefix}")
        sockets.hidden.add(self)

    def give_up(self, why: str) -> None:
        """Abort this attempt to form a process group, and wait briefly for its thread to finish.

        The thread may safely keep running afterwards, because it has no access to the caller's tensors.
        """
        if self.given_up is None:
            self.given_up = why
        if not self._shut_down_for(_GIVE_UP_GRACE_S, 0.001):
            # gloo reconnects if it is interrupted while connecting, so keep shutting its sockets down.
            threading.Thread(target=self._shut_down_for, args=(math.inf, 0.02), daemon=True).start()
        self.decided.set()

    def check(self) -> None:
        """Raise GroupError if the attempt has been aborted.

        The code that creates the process group calls this between its steps, so that it stops early.
        """
        if self.given_up is not None:
            raise GroupError(self.given_up)

    def take(self) -> Session | None:
        """Hand the newly created process group (a `Session`) to the caller, or return None if there is none.

        All later calls return None. If the background thread creates the group only after the first call, the
        group is discarded.
        """
        with self._lock:
            session = self._session
            self._session = None
            self._is_taken = True
            # The traceback refers to this attempt and all that it built, so a cycle would keep them alive.
            self.error = None
        return session

    def _shut_down_for(self, time_s: float, pause_s: float) -> bool:
        until = time.monotonic() + time_s
        while True:
            self.link.shut_down()
            self.shut_down_parts()
            if self._done.wait(pause_s):
                return True
            if time.monotonic() > until:
                return False

    def hidden_fds(self) -> list[int]:
        """Return the file descriptors that a forked child process must not keep open."""
        return self.part_fds()

    def forget_in_child(self) -> None:
        """Keep this object alive forever. This is called in a forked child process.

        The destructors of torch's objects would wait for threads that exist only in the parent.
        """
        leak((self, self.shut_down_parts, self.part_fds))

    def left_s(self) -> float:
        """Return the seconds until the deadline, and at least one millisecond."""
        return max(0.001, self.deadline - time.monotonic())

    def extend(self, timeout_s: float) -> None:
        """Raise the total time limit for forming the group to `timeout_s` seconds. It is never lowered."""
        if timeout_s > self.timeout_s:
            self.deadline += timeout_s - self.timeout_s
            self.timeout_s = timeout_s

    def wait(self) -> bool:
        """Wait until the attempt has succeeded, failed or been aborted. Return False on timeout.

        A call to `extend` during the wait postpones the timeout.
        """
        while not self.decided.wait(self.left_s()):
            if time.monotonic() >= self.deadline:
                return False
        return True

    def result(self) -> None:
        """Wait until the attempt has succeeded.

        Raise Aborted if it was aborted, and GroupError if it has failed or its deadline has passed.
        """
        what = f"rendezvous {self.prefix!r} of rank {self.rank} of {self.size} failed"
        if not self.wait() and self.given_up is None:
            why = f"{what} within {self.timeout_s:g} s: {self.phase}"
            self.give_up(why)
            raise GroupError(why)
        if self.given_up is not None:
            raise Aborted(self.given_up)
        error = self.error
        try:
            if isinstance(error, RuntimeError):
                raise GroupError(f"{what}: {self.phase} ({error})") from error
            if error is not None:
                raise error
        finally:
            del error  # Avoid a reference cycle through this frame.

    def discard(self, why: str) -> None:
        """Abort this attempt to form a process group, and free the group if it has already formed.

        This method does nothing after a call of `take`. It is thread safe.
        """
        with self._lock:
            if self._is_taken:
                return
            self.given_up = self.given_up or why
            session = self._session
            self._session = None
            self._is_taken = True
            self.error = None
        if session is None:
            self.give_up(why)
        else:
            free_sessions([session])

    def meet(self) -> None:
        """Connect to the store and wait until all peers have joined."""
        link = self.link
        link.join(self.prefix, self.rank, self.size, self.deadline)
        # Reserve some time to ask the store which ranks are missing.
        if not link.wait_all(self.deadline - min(0.25, 0.1 * self.timeout_s)):
            missing = link.missing(self.deadline)
            if not missing:
                raise GroupError(self.phase)
            raise GroupError(
                f"rendezvous {self.prefix!r} at {link.address} needs {self.size} ranks, but these did not"
                f" join within {self.timeout_s:g} s: {', '.join(map(str, missing))}"
            )
        self.phase = f"all {self.size} ranks joined at {link.address}, but one failed while connecting"

    def sever_leftovers(self) -> None:
        """Start to abort the old process groups that the new group replaces. They are freed later."""
        for session in self._leftovers:
            session.sever()

    def _run(self) -> None:
        try:
            session = self._build(self)
            self.link.finish()
            with self._lock:
                if self._is_taken:
                    self._leftovers.append(session)
                else:
                    self._session = session
            del session
        except Exception as error:
            with self._lock:
                if not self._is_taken:
                    self.error = error
        finally:
            self.link.close()  # Without a `finish`, this notifies the peers that this rank has failed.
            self._done.set()
            self.decided.set()
        try:
            # The destructors of a torch group take about 10 ms and hold the GIL, so delay them while the
            # training thread is busy. Only one thread at a time delays, so that sessions do not pile up when
            # quorums change quickly.
            if self._leftovers and _lingering.acquire(blocking=False):
                try:
                    time.sleep(_FREE_LATER_S)
                finally:
                    _lingering.release()
            while self._leftovers:
                session = self._leftovers.pop()
                session.drain(1.0)
                session.free()
                del session
        finally:
            # These closures refer to this attempt and to the device, so a cycle would keep both alive.
            self.shut_down_parts = _nothing
            self.part_fds = list


def _nothing() -> None:
    pass
