"""Decide how a replica spends the time between a preemption notice and its deadline.

The replica trains until the measured times say that it must go. If every member has a notice, they are the
last holders of the state. They then save at once, in case the deadline is wrong. Each also keeps the time to
write the whole state alone, because its peers may leave a step before it. The module has no clock or I/O.
"""

from __future__ import annotations

from enum import Enum

import msgspec

MARGIN = 1.5
"""By what factor a step or a save may be slower than it was measured."""
EXIT_S = 5.0
"""The seconds that are kept for the change of the quorum and for the exit."""


class Act(Enum):
    """What a replica with a notice does now."""

    TRAIN = "train"
    SAVE = "train, and write a checkpoint in the background unless the notice has caused one already"
    FINISH = "train, but begin no checkpoint, because the last one would have to wait for it"
    LEAVE = "leave after the running step"


class Times(msgspec.Struct, frozen=True, kw_only=True):
    """What a rank has measured, in seconds. None means that it has no measurement."""

    step_s: float | None
    save_s: float | None
    """How long one replica needs to save the whole state. It is 0 without checkpoints."""
    idle_s: float = 0.0
    """The time since the last committed step."""
    tried_s: float = 0.0
    """How long the first checkpoint has taken so far, times the number of its writers."""
    handover_s: float = 0.0
    """How long a leaving replica may train on while its peers create their next NCCL group."""

    @property
    def saving_s(self) -> float:
        """The time to keep for the last checkpoint."""
        return MARGIN * (self.tried_s if self.save_s is None else self.save_s)


def decide(left_s: float, times: Times, *, is_last: bool | None) -> Act:
    """Return what to do `left_s` seconds before the deadline.

    `is_last` says whether all members have a notice. It is None until a vote has shown that.
    """
    if times.step_s is None:
        return Act.LEAVE
    leaving_s = MARGIN * 2 * times.step_s + EXIT_S  # The running step may end before the peers are ready.
    is_stalled = times.idle_s > leaving_s  # In a validation, no vote and no early checkpoint is near.
    if is_last is False or (is_last is None and not is_stalled):
        return Act.TRAIN if left_s > leaving_s + times.handover_s else Act.LEAVE
    if left_s <= leaving_s + times.saving_s or (is_stalled and times.save_s is None):
        return Act.LEAVE
    return Act.SAVE if left_s > leaving_s + 2 * times.saving_s else Act.FINISH


def handover_left_s(left_s: float, times: Times, *, is_last: bool | None) -> float:
    """Return for how long a leaving replica may still begin steps, so that its peers need not pause."""
    step_s = MARGIN * (times.step_s or 0.0)
    return left_s - step_s - EXIT_S - (0.0 if is_last is False else times.saving_s)
