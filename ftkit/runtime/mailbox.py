"""What the keeper has told this rank: written by its reader thread, read by the training thread.

It keeps the newest of each kind; it decides nothing.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

from ftkit import errors
from ftkit.core import events as ev
from ftkit.core.model import newest_quorums
from ftkit.errors import FtkitError, KeeperError, Overtaken
from ftkit.keeper import messages as msg

QUIET_S = 1.5
"""The keeper says something twice a second: after such a silence this process may have stood still."""
OLD_S = 0.25
"""Then what it hears for so long may have been said before."""


class Mailbox:
    """The mailbox between the keeper's reader thread and the training thread."""

    def __init__(self) -> None:
        # Set by whom they concern, and called at once, on the reader thread.
        self.on_abort: Callable[[ev.AbortWork], None] = lambda message: None
        self.on_leave: Callable[[str], None] = lambda why: None
        self.on_offer: Callable[[ev.Offer], bool] = lambda offer: False
        """Says whether it has taken the offer."""
        self._changed = threading.Condition()
        self.offer: ev.Offer | None = None
        self.offered = 0
        """The newest quorum that was offered to this rank, taken or not."""
        self.welcome: msg.Welcome | None = None
        self.fatal: BaseException | None = None
        """Why this rank is to end."""
        self.untold_since: float | None = None
        """Since when that has been known here (monotonic clock), but not to the training thread."""
        self.waiting = "the keeper has yet to join the job"
        self.leave: str | None = None
        self._suspects: dict[int, tuple[tuple[str, ...], float]] = {}
        """Of the newest quorums, whose keys have vanished, and since when."""
        self.gone = False
        self._last_word = time.monotonic()
        """When etcd was heard last, by this or any earlier keeper."""
        self._heartbeat = math.inf
        """When the keeper was heard last; infinite while that is not known, and not to be waited for."""
        self._awake_since = -math.inf
        """When the keeper was heard again after a silence."""

    def deliver(self, message: msg.ToRank) -> None:
        """Take one message from the keeper."""
        with self._changed:
            if isinstance(message, ev.Offer):
                self.offer, self.offered = message, max(self.offered, message.quorum.id)
            elif isinstance(message, ev.Suspects):
                found = (message.names, time.monotonic())
                self._suspects = newest_quorums({**self._suspects, message.quorum_id: found})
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
            elif isinstance(message, msg.Refused):
                error = getattr(errors, message.error, FtkitError)(message.message)
                if isinstance(error, Overtaken):
                    error.user_data = message.user_data
                self._end(error)
            elif isinstance(message, msg.Gone):
                self.gone = True
            self._changed.notify_all()
        if isinstance(message, ev.Offer) and self.on_offer(message):
            with self._changed:
                self.offer = None if self.offer is message else self.offer
        elif isinstance(message, ev.AbortWork):
            self.on_abort(message)
        elif isinstance(message, ev.Leave):
            self.on_leave(message.what)

    def fail(self, error: Exception) -> None:
        """The keeper is lost and cannot be brought back."""
        with self._changed:
            self._end(KeeperError(str(error)))
            self._changed.notify_all()

    def _end(self, error: BaseException) -> None:
        if self.fatal is None:
            self.fatal, self.untold_since = error, time.monotonic()

    def check(self) -> None:
        """Raise what this rank is to end for, if anything."""
        if self.fatal is not None:
            raise self.fatal

    def wake(self) -> None:
        """Let the training thread look around (a signal arrived)."""
        with self._changed:
            self._changed.notify_all()

    def wait(self, until: Callable[[], object], timeout_s: float | None = None) -> None:
        """Wait until something holds, or the time is over; whoever else makes it true calls `wake`."""
        with self._changed:
            self._changed.wait_for(until, timeout_s)

    def catch_up(self) -> None:
        """Hear first what the keeper has told while this process stood still, if it did."""

        def hears_news() -> bool:
            is_heard = time.monotonic() < self._heartbeat + QUIET_S
            return is_heard and self._heartbeat > self._awake_since + OLD_S

        if self.silence_s() > -math.inf:  # else there is no keeper
            self.wait(lambda: hears_news() or self.gone or self.fatal, QUIET_S)
            if not hears_news():  # it is away: wait no more until it is back
                self._heartbeat = math.inf

    def silence_s(self) -> float:
        """Seconds since etcd was last heard, by this or any earlier keeper."""
        return time.monotonic() - self._last_word

    def suspects(self, quorum_id: int) -> tuple[tuple[str, ...], float]:
        """Name the members of a quorum whose keys have vanished without proof, and say since when."""
        return self._suspects.get(quorum_id, ((), 0.0))

    def take_offer(self) -> tuple[ev.Offer | None, int]:
        """Take the offer that is there, if one is; return the newest quorum ever offered, too."""
        with self._changed:
            offer, self.offer = self.offer, None
            return offer, self.offered
