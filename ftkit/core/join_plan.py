"""Choose the stages of a join that cost the whole job the least training time.

Each stage shortens the members' pause, but keeps the joiner out for longer. A second of pause costs the job a
second, whereas a second without one of N replicas costs it 1/N of a second. Few replicas therefore heal at
once, and many replicas use every stage. A wrong estimate costs only time, because a heal always follows.
"""

from __future__ import annotations

from typing import NamedTuple

SHORT_HEAL = 0.2
"""The pause that remains after catching up, as a fraction of a step."""
WINDOW = 0.6
"""The fraction of a step's computation in which a joiner catches up. The all-reduces need the link later."""
EXTRA_STEPS = 4
"""The steps in which a joiner that catches up finds the speed of the link, and compares the result."""
NOTICEABLE_S = 0.5
"""The least time that each stage must save the job. A smaller gain is not worth running the script's hooks
again, and is within the error of the estimate.
"""


class Stages(NamedTuple):
    """The stages that precede a joiner's heal. Each has the name of the setting that forces it."""

    copy_ahead: bool = False
    rehearse: bool = False
    catch_up: bool = False

    def __str__(self) -> str:
        names = ("an early copy", "a rehearsal", "catching up")
        return ", ".join([*(name for name, is_on in zip(names, self, strict=True) if is_on), "a heal"])


PATHS = (
    Stages(),
    *(Stages(True, rehearse, catch_up) for catch_up in (False, True) for rehearse in (False, True)),
)
"""All possible choices. The later stages need the early copy."""


class Conditions(NamedTuple):
    """What a joiner has measured, or has learned from a member."""

    num_members: int
    step_s: float
    work_s: float
    """The part of a step in which the members compute, and leave the link free."""
    warm_up_s: float
    """How much longer a process's first step takes, for example to compile or to start its loader."""
    transfer_s: float
    """The time in which the whole state crosses the link."""
    trained_s: float
    """The part of that time for the tensors that each step changes."""
    num_copies: int = 1
    """The number of the joiner's ranks that hold the same state. Each downloads it while catching up."""
    is_spare: bool = False
    """Whether the job is full, and so does not miss the joiner during the copy and the rehearsal."""
    timeout_s: float = 60.0
    """How long the members wait for a replica within a step."""
    compiles: bool = False
    """Whether a member has compiled. Its host's cache may have made that much faster than on a new host."""


def loss_s(stages: Stages, found: Conditions) -> float:
    """Estimate the seconds by which a join with these stages sets the whole job back."""
    stretch = max(1.0, found.step_s / found.work_s) if found.work_s else 1.0
    pause_s = found.trained_s if stages.copy_ahead else found.transfer_s
    absent_s = 0.0
    if stages.copy_ahead and not found.is_spare:  # The copy begins at the next step boundary.
        absent_s += found.step_s / 2 + found.transfer_s * stretch
        absent_s += found.work_s + found.warm_up_s if stages.rehearse else 0.0
    if stages.catch_up:
        absent_s += EXTRA_STEPS * found.step_s + found.num_copies * found.trained_s * stretch / WINDOW
        pause_s = SHORT_HEAL * found.step_s
    if not stages.rehearse:
        pause_s += found.warm_up_s
    return pause_s + absent_s / (found.num_members + (not found.is_spare))


def choose_stages(
    found: Conditions,
    copy_ahead: bool | None = None,
    rehearse: bool | None = None,
    catch_up: bool | None = None,
) -> Stages:
    """Return the cheapest stages that agree with the settings. None leaves a stage to the estimate."""
    may_be_slow = found.compiles or found.warm_up_s > found.timeout_s / 2
    if rehearse is None and copy_ahead is not False and may_be_slow:
        rehearse = True  # The members might otherwise exclude the joiner in its first step.
    forced = (copy_ahead, rehearse, catch_up)
    allowed = (
        path for path in PATHS if all(f in (None, is_on) for f, is_on in zip(forced, path, strict=True))
    )
    return min(allowed, key=lambda path: loss_s(path, found) + NOTICEABLE_S * sum(path))
