"""Store the messages that this rank has received from the keeper.

The keeper client's reader thread writes them, and the training thread reads them. The mailbox keeps the
newest message of each kind and makes no decisions.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from ftkit import errors
from ftkit.core import events as ev
from ftkit.core.ending import PeerDuty
from ftkit.core.model import newest_quorums
from ftkit.errors import FtkitError, KeeperError, Overtaken
from ftkit.keeper import messages as msg
from transport import net

QUIET_S = 1.5
"""If no heartbeat arrives for this many seconds, this process assumes that it was suspended.

The keeper normally sends two heartbeats per second.
"""
OLD_S = 0.25
"""For how many seconds messages are treated as possibly outdated after this process resumes.

Messages queue up while a process is suspended. The suspension shows as a gap between heartbeats.
"""


class Mailbox:
    """Holds the latest messages from the keeper.

    A reader thread stores the messages here. The training thread reads them or waits for them.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._bell: socket.socket | None = None
        self.offer: ev.Offer | None = None
        self.offered = 0
        """The highest quorum id that the keeper has announced to this rank.

        This includes the quorums that this rank did not accept.
        """
        self.welcome: msg.Welcome | None = None
        self.stored: msg.Stored | None = None
        self.remaining: msg.Remaining | None = None
        self.renewal: msg.Renewal | None = None
        self.sources: msg.Sources | None = None
        self.fatal: BaseException | None = None
        """The error with which this rank must exit."""
        self.untold_since: float | None = None
        """The monotonic time since which a fatal error has been waiting for the training thread.

        It is None if no error is waiting. The watchdog uses it to detect a training thread that is stuck.
        """
        self.waiting = "the keeper has not joined the job yet"
        self.leave: str | None = None
        self._suspects: dict[int, tuple[tuple[str, ...], float]] = {}
        """The replicas that may be dead, because their etcd keys have disappeared.

        The key is the id of a recent quorum. The value holds the replicas' names and the time of the report.
        """
        self.graceful_end = 0
        """The id of the last quorum that has ended because members have left it as planned."""
        self.stay: PeerDuty | None = None
        """How this rank's wait for the writer has ended."""
        self.owed_step: int | None = None
        """The last step of a skipped training whose result this replica has yet to save."""
        self.gone = False
        self._last_word = time.monotonic()
        """The time of the last response from etcd. The value survives a restart of the keeper process."""
        self._heartbeat = math.inf
        """The time of the last heartbeat from the keeper.

        The value is infinite before the first heartbeat and while the keeper is down. This stops `catch_up`
        from waiting for a heartbeat that will not come.
        """
        self._awake_since = -math.inf
        """The monotonic time at which this process last seemed to wake up from a suspension.

        That is the time of the first heartbeat after a gap of more than `QUIET_S` seconds.
        """

    def deliver(self, message: msg.ToRank) -> None:
        """Store one message from the keeper."""
        with self._changed:
            if isinstance(message, ev.Offer):
                self.offer, self.offered = message, max(self.offered, message.quorum.id)
            elif isinstance(message, ev.Suspects):
                found = (message.names, time.monotonic())
                self._suspects = newest_quorums({**self._suspects, message.quorum_id: found})
                self._ring()
            elif isinstance(message, ev.Waiting):
                self.waiting = message.reason
            elif isinstance(message, ev.Leave):
                self.leave = message.what
            elif isinstance(message, msg.Heartbeat):
                now = time.monotonic()
                if now > self._heartbeat + QUIET_S:
                    self._awake_since = now
                self._heartbeat = now
                if message.etcd_age_s is not None:
                    self._last_word = time.monotonic() - message.etcd_age_s
            elif isinstance(message, msg.Welcome):
                self.welcome = message
            elif isinstance(message, msg.Stored):
                self.stored = message
            elif isinstance(message, msg.Remaining):
                self.remaining = message
            elif isinstance(message, msg.Renewal):
                self.renewal = message
            elif isinstance(message, msg.Sources):
                self.sources = message
            elif isinstance(message, msg.Refused):
                error = getattr(errors, message.error, FtkitError)(message.message)
                if isinstance(error, Overtaken):
                    error.user_data = message.user_data
                    self.owed_step = message.owed_step
                self._end(error)
            elif isinstance(message, msg.StayOver):
                self.stay = message.outcome
            elif isinstance(message, msg.Gone):
                self.gone = True
            elif isinstance(message, ev.AbortWork) and message.graceful:
                self.graceful_end = message.quorum_id
            self._changed.notify_all()

    def drop_offer(self, offer: ev.Offer) -> None:
        """Remove an offer that has been handled, unless a newer one has replaced it."""
        with self._changed:
            self.offer = None if self.offer is offer else self.offer

    def fail(self, error: Exception) -> None:
        """Record that the keeper is gone and cannot be restarted."""
        with self._changed:
            self._end(KeeperError(str(error)))
            self._changed.notify_all()

    def _end(self, error: BaseException) -> None:
        if self.fatal is None:
            self.fatal = error
            self.untold_since = time.monotonic()

    def check(self) -> None:
        """Raise the pending fatal error, if there is one."""
        if self.fatal is not None:
            raise self.fatal

    def wake(self) -> None:
        """Wake the waiting threads so that they recheck their conditions, for example after a signal."""
        with self._changed:
            self._ring()
            self._changed.notify_all()

    def open_bell(self) -> socket.socket:
        """Return a socket that becomes readable with each suspect and each `wake`. The caller closes it."""
        self._bell, heard = socket.socketpair()
        return heard

    def close_bell(self) -> None:
        """Make that socket readable for good."""
        with self._changed:
            if self._bell is not None:
                net.shut_down(self._bell)  # A forked child may hold a copy.
                self._bell.close()

    def _ring(self) -> None:
        if self._bell is not None:
            with suppress(OSError):  # The bell is full or closed.
                self._bell.send(b"!", socket.MSG_DONTWAIT)

    def wait(self, until: Callable[[], object], timeout_s: float | None = None) -> None:
        """Wait until `until()` is true, for at most `timeout_s` seconds.

        The condition is checked again only when a message arrives or `wake` is called.
        """
        with self._changed:
            self._changed.wait_for(until, timeout_s)

    def catch_up(self) -> None:
        """Wait briefly until the mailbox is up to date.

        Messages from the keeper queue up while this process is suspended. Normally there is no backlog, and
        the call returns at once.
        """

        def is_current() -> bool:
            is_heard = time.monotonic() < self._heartbeat + QUIET_S
            return is_heard and self._heartbeat > self._awake_since + OLD_S

        if self.silence_s() > -math.inf:  # otherwise there is no keeper
            self.wait(lambda: is_current() or self.gone or self.fatal, QUIET_S)
            if not is_current():  # the keeper is down, so stop waiting for it until it is back
                self._heartbeat = math.inf

    def silence_s(self) -> float:
        """Return the seconds since the last response from etcd, even across restarts of the keeper."""
        return time.monotonic() - self._last_word

    def suspects(self, quorum_id: int) -> tuple[tuple[str, ...], float]:
        """Return the replicas that may be dead, and the time at which the keeper reported them.

        The etcd keys of these replicas have disappeared, but there is no proof that the replicas have died.
        """
        return self._suspects.get(quorum_id, ((), 0.0))

    def take_offer(self) -> tuple[ev.Offer | None, int]:
        """Remove the keeper's latest announcement of a new set of replicas (quorum), and return it.

        The result is a pair. The first item is the announcement, or None. The second is the highest quorum id
        announced so far.
        """
        with self._changed:
            offer = self.offer
            self.offer = None
            return offer, self.offered
