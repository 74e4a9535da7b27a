"""Publish a timeline of events such as new quorums, aborts and state transfers.

Ordinary steps produce no events. Subscribers are called on the thread on which the event happened, so they
must return quickly.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

import msgspec

logger = logging.getLogger(__name__)


class TimelineEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One event in a trainer's timeline. The field `epoch` holds the quorum id.

    `kind` is one of:

    * `closing`: the next quorum is known.
    * `abort`: the current quorum has ended.
    * `aborted`: no collective is in flight any more.
    * `want`: this replica has sent a join request.
    * `epoch`: a new quorum includes this replica.
    * `configured`: this replica has connected to the quorum's members.
    * `drifted`: the replicas in `members` diverged from the majority, `kept`, and recover from it.
    * `copied_ahead`: this replica has copied a peer's state, while the others were training.
    * `rehearsed`: this replica has spent `seconds` on one step of its own before joining.
    * `healing` and `healed`: a state transfer to this replica has started or finished. Like `copied_ahead`,
      `healed` has the received `bytes`, and the `bytes_kept` that were already present.
    * `streamed`: the optimizer's large tensors, `bytes` in all, have followed the heal during a step.
    * `salvaged`: the surviving replicas redo the step's all-reduce.
    * `commit`: the first step of a quorum was committed.
    * `failed_step`: a step was not committed.
    * `bad_gradients`: the own gradients of `members` were not finite or huge. `action` is the consequence.
    * `straggler` and `straggler_recovered`: the replica `replica_id` is consistently slower than the others,
      or is not any more. The details `slowdown`, `cost` and `cause` are those of `Straggler`.
    * `straggler_drained`: the replica `replica_id` leaves the job because of `drain_stragglers`.
    * `checkpoint`, `checkpoint_failed` and `resumed`: a checkpoint was written, could not be written, or was
      loaded.
    * `snapshot`: the snapshot of the step `saved` is complete.
    * `left`: this replica has left the job.
    """

    kind: str
    epoch: int
    step: int
    monotonic: float
    """The time in seconds, on a clock that all processes of one host share."""
    detail: dict[str, object] = {}


class Timeline:
    """The publisher that passes timeline events to its subscribers."""

    def __init__(self) -> None:
        self.subscribers: list[Callable[[TimelineEvent], None]] = []

    def record(self, kind: str, quorum_id: int, step: int, **detail: object) -> None:
        """Pass an event to all subscribers. A subscriber's exception is logged, and training continues."""
        event = TimelineEvent(
            kind=kind, epoch=quorum_id, step=step, monotonic=time.monotonic(), detail=detail
        )
        for fn in self.subscribers:
            try:
                fn(event)
            except Exception:
                logger.exception("a timeline subscriber failed on the event %s; training continues", kind)
