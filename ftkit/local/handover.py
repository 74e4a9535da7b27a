"""Pass requests and events between the two threads of LocalSGD and DiLoCo.

The training thread requests synchronization rounds. A background thread (the round thread) runs them and
reports its progress as events, which the training thread processes at the end of an inner step.

All ranks of a replica group must change their model shards at the end of the same inner step. For each event,
the group's round threads therefore agree on a step in the near future at which the event takes effect. A rank
that is already waiting for an event processes it immediately. This is safe, because all ranks wait at the
same points.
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
"""The delay, in optimizer steps, before the training thread handles an event from the background thread.

All ranks of a group must handle the event in the same step. This margin lets them keep training while they
agree on that step.
"""

T = TypeVar("T")


class RoundStage(enum.Enum):
    """The stages of one synchronization, as the training thread sees them.

    A capture is the copy of the model's weights that is averaged with the other replicas.
    """

    RESTING = "no round is due, and no manager step has started"
    GATHERING = "the replicas wait for each other before they take their captures"
    GATHERED = "all replicas have arrived; the capture is due at the end of this inner step"
    COPYING = "the capture is being copied, and the next inner step waits for the copy"
    REDUCING = "the update is being reduced, voted on and applied, which is retried on failure"
    DONE = "the round is committed, but not merged into the model yet"
    NEEDLESS = "all replicas have ended their loops, and none has an update left, so no round was run"


class RoundRequest(NamedTuple):
    """A request from the training thread to start a round."""

    capture: bool
    """Whether the background thread should copy the model's weights right away.

    If False, it first waits until all replicas are ready to synchronize. Training continues meanwhile.
    """
    held: bool = False
    """Whether training pauses until this synchronization succeeds or fails.

    If so, the model cannot change between the copy of its weights and the result.
    """
    firmly: bool = False
    """Whether training stays paused through failed attempts, until the synchronization succeeds.

    This is the case when the script has called `sync`, or the replica has run out of samples.
    """


class Handover(Generic[T]):
    """The mailbox between the training thread and the background thread that talks to other replicas.

    The training thread posts a request to start a synchronization. The background thread posts events, such
    as "the weights have been copied". The type parameter `T` is the type of a synchronization's result.
    """

    def __init__(self, agree: Callable[[int], int] | None, wake: Callable[[], None]) -> None:
        """Create the mailbox between the two threads.

        `agree` returns the maximum of a number over the ranks of the group, and is None for a single rank.
        `wake` makes the round thread check for a request.
        """
        self._agree = agree
        self._wake = wake
        # Only the training thread changes these fields.
        self.state = RoundStage.RESTING
        self.in_quorum = False
        """Whether the replicas are connected and up to date. If not, a quorum forms in the background."""
        self.failed = False
        """Whether the current synchronization has failed at least once.

        The background thread retries it. Training normally continues during the retries.
        """
        self.received = False
        """Whether another replica has sent its shared weights, and the model does not have them yet.

        The training thread must then load these weights into the model.
        """
        self.ahead = 0
        """How many optimizer steps the fastest replica had taken since the last synchronization.

        The replicas exchange this number when a quorum forms. A new replica starts counting its steps from
        this number, so that it reaches the next synchronization together with the others.
        """
        self.wanted = 0
        """How many synchronizations must run now, ahead of the schedule.

        A new replica asks for one to get samples. A leaving replica asks for them to pass on its last
        updates.
        """
        self.is_first = False
        """Whether this replica was the first member when the quorum formed."""
        self.place: T | None = None
        """The outcome of the last synchronization round or state transfer."""
        self.error: BaseException | None = None
        """The exception that stopped the round thread."""
        self.errands: deque[Callable[[], None]] = deque()
        """The functions that the background thread wants the training thread to call.

        They are used to transfer the script's own state to a replica that joins, or to a checkpoint.
        """
        self._made = 0
        """The number of inner steps taken."""
        self._request: RoundRequest | None = None
        # Both threads change these fields while holding the condition's lock.
        self._changed = threading.Condition()
        self._events: deque[tuple[float, Callable[[], None]]] = deque()
        """The queue of events from the background thread.

        Each entry is a step number and a callback. The training thread runs the callback at the end of that
        optimizer step.
        """
        self._pause_at = math.inf
        """The optimizer step that training must not go past for now.

        The limit is set while the ranks of a group agree on the step in which to handle an event. It stops a
        fast rank from missing that step. At other times it is infinite.
        """
        self._look_at = math.inf
        """The next optimizer step after which the training thread must call `look`.

        It is the earlier of `_pause_at` and the step of the next event. Storing it lets `end_step` avoid the
        lock.
        """

    # -- the training thread -------------------------------------------------------------------------

    @property
    def under_way(self) -> bool:
        """Whether a round has been requested and is not committed yet."""
        return self.state not in (RoundStage.RESTING, RoundStage.DONE, RoundStage.NEEDLESS)

    def end_step(self) -> bool:
        """Count one optimizer step, and return True if the training thread has something to handle.

        That could be an event from the background thread, or a result to write into the model. This method
        runs after every step, so it takes no lock (invariant L4).
        """
        self._made += 1
        waits = self.state in (RoundStage.GATHERED, RoundStage.DONE) or self.received or self.wanted > 0
        waits = waits or bool(self.errands)
        return waits or self._made >= self._look_at

    def look(self) -> None:
        """Run the queued events from the background thread that are due at this optimizer step.

        If the ranks are still agreeing on when to run an event, this call may first wait for them.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._made < self._pause_at)
            while self._events and self._events[0][0] <= self._made:
                self._process_event()
        self._remind()

    def wait(self) -> None:
        """Wait for the next event and process it. All ranks of the group call this at the same point."""
        with self._changed:
            self._changed.wait_for(lambda: self._events)
            self._process_event()
        self._remind()

    def _process_event(self) -> None:
        self._events[0][1]()
        self._events.popleft()  # pop last, since the round thread takes requests once the queue is empty
        self._plan_look()

    def _remind(self) -> None:
        """Wake the background thread if a request is still waiting.

        That thread ignores requests while events are queued. It must therefore check again after events have
        been handled.
        """
        if self._request is not None:
            self._wake()

    def gather(self) -> None:
        """Start a synchronization without copying the model's weights yet.

        Training continues until all replicas are ready. The weights are copied only then.
        """
        self.state = RoundStage.GATHERING
        self.failed = False
        self._ask(RoundRequest(capture=False))

    def offer(self, *, held: bool = False, firmly: bool = False) -> None:
        """Ask the background thread to copy the model's weights now, so that they can be averaged.

        With `held`, training pauses until this attempt succeeds or fails. With `firmly`, training also stays
        paused during retries.
        """
        self.failed = self.failed and self.under_way
        self.state = RoundStage.COPYING
        self._ask(RoundRequest(True, held, firmly))

    def _ask(self, request: RoundRequest) -> None:
        self._request = request
        self._wake()

    def wait_copied(self) -> None:
        """Wait until the background thread has copied the model's parameters for this round.

        The wait also ends if the copy is canceled because a new quorum must form first, or for an errand.
        """
        while self.state is RoundStage.COPYING and self.error is None and not self.errands:
            self.wait()

    def taken(self) -> None:
        """Record that the training thread has written the latest result into the model.

        The result came from a synchronization, or from another replica that sent its shared weights.
        """
        self.received = False
        if self.state in (RoundStage.DONE, RoundStage.NEEDLESS):
            self.state = RoundStage.RESTING

    # -- events: sent by the round thread, run on the training thread ----------------------------------

    def left(self) -> None:
        """Record that the quorum has ended and a new quorum is forming."""
        if self.state is RoundStage.COPYING:
            self.state = RoundStage.RESTING
            self._request = None
        self.in_quorum, self.failed = False, self.under_way

    def joined(
        self, place: T, *, ahead: int, wanted: int, received: bool, committed: bool, is_first: bool
    ) -> None:
        """Record that all replicas are in a quorum and up to date.

        `committed` means that the last synchronization round was committed while this replica joined the
        quorum.
        """
        self.in_quorum = True
        self.place = place
        self.ahead = ahead
        self.wanted = wanted
        self.is_first = is_first
        if received:  # an earlier capture is now obsolete
            self.received = True
            self.state = RoundStage.RESTING
            self._request = None
        elif committed:
            self.state = RoundStage.DONE

    def gathered(self) -> None:
        """Record that all replicas are ready to synchronize, so the model's weights can be copied."""
        self.state = RoundStage.GATHERED

    def copied(self) -> None:
        """Record that the background thread has finished copying the model's weights."""
        self.state = RoundStage.REDUCING

    def committed(self, place: T) -> None:
        """Record that the synchronization round has succeeded. `place` is its outcome."""
        self.state, self.place, self.wanted = RoundStage.DONE, place, max(0, self.wanted - 1)

    def dropped(self) -> None:
        """Record that no replica needs the requested round."""
        self.state = RoundStage.NEEDLESS

    def asked(self, errand: Callable[[], None]) -> None:
        """Record a callback that the training thread must run."""
        self.errands.append(errand)

    def ended(self, error: BaseException) -> None:
        """Record the exception that stopped the round thread."""
        self.error = error

    # -- the round thread ----------------------------------------------------------------------------

    @property
    def requested(self) -> bool:
        """Whether the background thread may pick up a request to synchronize.

        There must be a request, and the training thread must have handled all earlier events.
        """
        return not self._events and self._request is not None

    def take_request(self) -> RoundRequest:
        """Remove and return the training thread's pending request to synchronize."""
        request = self._request
        self._request = None
        assert request is not None, "a request is pending"
        return request

    def tell(self, event: Callable[..., None], *args: object, at_once: bool = False, **more: object) -> None:
        """Have the training thread call `event(*args, **more)` at the end of an optimizer step.

        The ranks of the group first agree on the step, so that all of them make the call at the same point.

        `at_once` skips that agreement. Use it if all ranks are already waiting for the event, or if the other
        ranks have exited.
        """
        at = 0 if at_once or self._agree is None else self._agree(self._propose_step())
        with self._changed:
            self._events.append((at, partial(event, *args, **more)))
            self._pause_at = math.inf
            self._plan_look()
            self._changed.notify_all()

    def _propose_step(self) -> int:
        """Propose a future inner step at which an event takes effect, and return that step.

        If training reaches that step before the ranks have agreed on a step, training pauses.
        """
        with self._changed:
            while True:
                self._pause_at = at = self._made + AHEAD
                self._plan_look()
                if self._made < at:  # otherwise the training thread may have missed the pause
                    return at

    def _plan_look(self) -> None:
        self._look_at = min(self._pause_at, self._events[0][0] if self._events else math.inf)
