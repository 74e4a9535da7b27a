"""What the training thread and the round thread of local training tell each other.

The training thread asks for rounds, and hears at the end of an inner step what has become of them. A replica
group of several ranks makes each inner step together, and its model must change on all of them at the end of
the same one. So the round threads of a group agree on a step, a little ahead of training, at whose end their
news count. A rank that would wait for news hears them at once: all ranks wait in the same places.
"""

from __future__ import annotations

import enum
import math
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Generic, NamedTuple, TypeVar

AHEAD = 2
"""How many inner steps ahead news is told, so that no rank has to wait for the agreement on it."""

Place = TypeVar("Place")


class State(enum.Enum):
    """How far the next round has come, as far as the training thread has heard."""

    RESTING = "none is due; no step of the manager has begun"
    GATHERING = "members wait for each other, before they take their snapshots"
    GATHERED = "all have come: the snapshot is due at the end of this member's inner step"
    COPYING = "the snapshot is copied; the next inner step waits for that"
    REDUCING = "summed over the members, voted on and applied; all of that again when it fails"
    DONE = "committed: the model has yet to take it over"


class Request(NamedTuple):
    """What the training thread asks for."""

    snapshot: bool
    """Copy the model as it is now; else let the members wait for each other first."""
    held: bool = False
    """The training thread makes no inner step until the round is committed, or has failed."""
    firmly: bool = False
    """Nor when it has failed."""


class Handover(Generic[Place]):
    """Requests go to the round thread, news come from it; `Place` is where a round has led."""

    def __init__(self, agree: Callable[[int], int] | None, wake: Callable[[], None]) -> None:
        """`agree` returns the greatest number that a rank of the group gives; None: there is one rank.

        `wake` lets the round thread look for a request.
        """
        self._agree = agree
        self._wake = wake
        # What the training thread knows; nobody else changes it.
        self.state = State.RESTING
        self.in_quorum = False
        """Whether the members are connected and healed; else the next quorum forms, beside training."""
        self.failed = False
        """Whether the round has failed once: it is repeated, but training does not wait for it any more."""
        self.received = False
        """Whether the global parameters were received from others: the model has to take them."""
        self.ahead = 0
        """Inner steps since the last round, of the member that has made most, when the quorum began."""
        self.wanted = 0
        """Rounds that somebody wants at once."""
        self.place: Place | None = None
        """Where the last round has led, or the last heal."""
        self.error: BaseException | None = None
        """What has ended the round thread."""
        self.errand: Callable[[], None] | None = None
        """What the round thread asks this one to do."""
        self._made = 0
        """Inner steps."""
        self._request: Request | None = None
        # What both threads change, under the condition.
        self._changed = threading.Condition()
        self._news: deque[tuple[float, Callable[[], None]]] = deque()
        """What has happened, and at the end of which inner step the training thread hears it."""
        self._pause_at = math.inf
        """At the end of which inner step the training thread waits until the ranks have agreed on one."""
        self._look_at = math.inf
        """The first inner step at whose end there is something to hear, or to wait for."""

    # -- the training thread -------------------------------------------------------------------------

    @property
    def under_way(self) -> bool:
        """Whether a round was called for that has not been committed."""
        return self.state not in (State.RESTING, State.DONE)

    def end_step(self) -> bool:
        """Count an inner step; say whether there is reason to look in. L4: takes no lock."""
        self._made += 1
        waits = self.state in (State.GATHERED, State.DONE) or self.received or self.wanted > 0
        waits = waits or self.errand is not None
        return waits or self._made >= self._look_at

    def look(self) -> None:
        """Hear the news that count from this inner step on."""
        with self._changed:
            self._changed.wait_for(lambda: self._made < self._pause_at)
            while self._news and self._news[0][0] <= self._made:
                self._hear()
        self._remind()

    def wait(self) -> None:
        """Wait for the next news, and hear them; the other ranks of the group do so here, too."""
        with self._changed:
            self._changed.wait_for(lambda: self._news)
            self._hear()
        self._remind()

    def _hear(self) -> None:
        self._news[0][1]()
        self._news.popleft()  # only now: until then the round thread takes no request
        self._plan_look()

    def _remind(self) -> None:
        """A request that was made before the news is met after them."""
        if self._request is not None:
            self._wake()

    def gather(self) -> None:
        """Let a round begin, which asks for a snapshot when all members have come."""
        self.state, self.failed = State.GATHERING, False
        self._ask(Request(snapshot=False))

    def offer(self, *, held: bool = False, firmly: bool = False) -> None:
        """Let the next round take its snapshot of the model as it is now; see `Request`."""
        self.failed = self.failed and self.under_way
        self.state = State.COPYING
        self._ask(Request(True, held, firmly))

    def _ask(self, request: Request) -> None:
        self._request = request
        self._wake()

    def wait_copied(self) -> None:
        """Wait until the snapshot is copied; when a quorum has to form first, it is taken back."""
        while self.state is State.COPYING and self.error is None:
            self.wait()

    def taken(self) -> None:
        """The last round was merged, or the global parameters were taken over."""
        self.received = False
        if self.state is State.DONE:
            self.state = State.RESTING

    # -- news: told by the round thread, heard on the training thread ----------------------------------

    def left(self) -> None:
        """The quorum is over, and another one forms."""
        if self.state is State.COPYING:
            self.state, self._request = State.RESTING, None
        self.in_quorum, self.failed = False, self.under_way

    def joined(self, place: Place, *, ahead: int, wanted: int, received: bool, committed: bool) -> None:
        """All members are in a quorum and healed. `committed`: that has ended the last round, too."""
        self.in_quorum, self.place, self.ahead, self.wanted = True, place, ahead, wanted
        if received:  # a snapshot of before means nothing any more
            self.received, self.state, self._request = True, State.RESTING, None
        elif committed:
            self.state = State.DONE

    def gathered(self) -> None:
        """All members have come to the round."""
        self.state = State.GATHERED

    def copied(self) -> None:
        """The snapshot is copied."""
        self.state = State.REDUCING

    def committed(self, place: Place) -> None:
        """The round is committed."""
        self.state, self.place, self.wanted = State.DONE, place, max(0, self.wanted - 1)

    def asked(self, errand: Callable[[], None]) -> None:
        """Something is to be done on this thread."""
        self.errand = errand

    def ended(self, error: BaseException) -> None:
        """The round thread has ended."""
        self.error = error

    # -- the round thread ----------------------------------------------------------------------------

    @property
    def requested(self) -> bool:
        """Whether there is a request, made in knowledge of all that has happened."""
        return not self._news and self._request is not None

    def take_request(self) -> Request:
        """Return the request, which is met from now on."""
        request, self._request = self._request, None
        assert request is not None, "it was there"
        return request

    def tell(self, news: Callable[..., None], *args: object, at_once: bool = False, **more: object) -> None:
        """Let the training thread hear `news(*args, **more)`, in the same inner step on all ranks.

        `at_once`: it waits for them on all ranks anyway, or there is no other rank any more.
        """
        at = 0 if at_once or self._agree is None else self._agree(self._propose_step())
        with self._changed:
            self._news.append((at, partial(news, *args, **more)))
            self._pause_at = math.inf
            self._plan_look()
            self._changed.notify_all()

    def _propose_step(self) -> int:
        """Name an inner step that the training thread will not go beyond before the ranks have agreed."""
        with self._changed:
            while True:
                self._pause_at = at = self._made + AHEAD
                self._plan_look()
                if self._made < at:  # else it may have missed that it has to wait
                    return at

    def _plan_look(self) -> None:
        self._look_at = min(self._pause_at, self._news[0][0] if self._news else math.inf)
