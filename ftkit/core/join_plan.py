"""Choose the stages of a join that cost the whole job the least training time.

Each stage shortens the members' pause, but keeps the joiner out for longer. A second of pause costs the job a
second, whereas a second without one of N replicas costs it 1/N of a second. The stages therefore pay more
often among many replicas. A wrong estimate costs only time, because a heal always follows.
"""

from __future__ import annotations

from typing import NamedTuple

NOTICEABLE_S = 0.5
"""The least time that each stage must save the job. A smaller gain is not worth running the script's hooks
again, and is within the error of the estimate.
"""


class Stages(NamedTuple):
    """The stages that precede a joiner's heal. Each has the name of the setting that forces it."""

    copy_ahead: bool = False
    rehearse: bool = False

    def __str__(self) -> str:
        names = ("an early copy", "a rehearsal")
        return ", ".join([*(name for name, is_on in zip(names, self, strict=True) if is_on), "a heal"])


PATHS = (Stages(), Stages(copy_ahead=True), Stages(copy_ahead=True, rehearse=True))
"""All possible choices. The rehearsal needs the early copy."""


class Conditions(NamedTuple):
    """What a joiner has measured, or has learned from a member."""

    num_members: int
    step_s: float
    work_s: float
    """The part of a step in which the members compute, and leave the link free."""
    warm_up_s: float
    """How much longer a process's first step takes, for example to compile or to start its loader."""
    transfer_s: float
    """The time in which the state crosses the link, without the frozen weights that the joiner has."""
    trained_s: float
    """The part of that time for the tensors that each step changes."""
    is_spare: bool = False
    """Whether the job is full, and so does not miss the joiner during the copy and the rehearsal."""
    timeout_s: float = 60.0
    """How long the members wait for a replica within a step."""
    compiles: bool = False
    """Whether a member has compiled. Its host's cache may have made that much faster than on a new host."""
    follows_hang: bool = False
    """Whether a replica was lately killed as hung. It may only have had a slow first step."""
    compare_s: float = 0.0
    """The time in which a heal computes the checksums of the frozen weights that are in place."""
    streamed_s: float = 0.0
    """The part of `trained_s` for the optimizer's moments, if they can arrive while the members compute."""


def loss_s(stages: Stages, found: Conditions) -> float:
    """Estimate the seconds by which a join with these stages sets the whole job back."""
    stretch = max(1.0, found.step_s / found.work_s) if found.work_s else 1.0
    pause_s = found.compare_s + (found.trained_s if stages.copy_ahead else found.transfer_s)
    pause_s -= min(found.streamed_s, found.work_s)
    absent_s = 0.0
    if stages.copy_ahead and not found.is_spare:  # The copy begins at the next step boundary.
        absent_s += found.step_s / 2 + found.transfer_s * stretch
        absent_s += found.work_s + found.warm_up_s if stages.rehearse else 0.0
    if not stages.rehearse:
        pause_s += found.warm_up_s
    return pause_s + absent_s / (found.num_members + (not found.is_spare))


def choose_stages(found: Conditions, copy_ahead: bool | None = None, rehearse: bool | None = None) -> Stages:
    """Return the cheapest stages that agree with the settings. None leaves a stage to the estimate."""
    may_be_slow = found.compiles or found.follows_hang or found.warm_up_s > found.timeout_s / 2
    if rehearse is None and copy_ahead is not False and may_be_slow:
        rehearse = True  # The members might otherwise exclude the joiner in its first step.
    forced = (copy_ahead, rehearse)
    allowed = (
        path for path in PATHS if all(f in (None, is_on) for f, is_on in zip(forced, path, strict=True))
    )
    return min(allowed, key=lambda path: loss_s(path, found) + NOTICEABLE_S * sum(path))
