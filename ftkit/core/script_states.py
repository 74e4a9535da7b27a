"""Name the states of a script within an epoch, and list all transitions between them.

`Script` owns the state, and changes it only through `State.after`. docs/internals/script.md has a diagram.
"""

from __future__ import annotations

from enum import Enum, auto


class State(Enum):
    """The part of an epoch that this replica's script is running. The job may be in another one."""

    OUTSIDE = auto()
    """The script is between two epochs, or has no loop over epochs."""
    HEAD = auto()
    DATA = auto()
    """A `break` does not leave this state, because a script that only looks at a batch does the same."""
    TAIL = auto()
    REPEATED_HEAD = auto()
    """The script runs code before the job's data loop, whose effects the state already contains."""
    UNCOUNTED = auto()
    """The body of a data loop that the job has ended runs once on an example."""
    STALE = auto()
    """The script is in an epoch that the job has left, or elsewhere in it than it can continue."""

    def after(self, event: ScriptEvent) -> State:
        """Return the state that follows `event`."""
        assert self in TRANSITIONS[event], f"{event} cannot occur in {self}"
        return TRANSITIONS[event][self]


class ScriptEvent(Enum):
    """A reason for the state to change."""

    EPOCH_BEGAN = auto()
    JOB_IS_AHEAD = auto()
    """The job has already run the code that follows in this epoch."""
    BATCH_ADMITTED = auto()
    EXAMPLE_BEGAN = auto()
    EXAMPLE_ENDED = auto()
    DATA_ENDED = auto()
    EPOCH_LEFT = auto()
    JOB_MOVED = auto()
    """The replica has received a state that its running epoch cannot reach."""
    CAUGHT_UP = auto()
    """A stale loop continues with the job's batches, without beginning an epoch."""


# An epoch may have several data loops, and any of them may be empty.
_IN_JOBS_EPOCH = (State.HEAD, State.REPEATED_HEAD, State.DATA, State.TAIL)
_STAYS_OUTSIDE = {State.OUTSIDE: State.OUTSIDE}
_STAYS_STALE = {State.STALE: State.STALE}

TRANSITIONS: dict[ScriptEvent, dict[State, State]] = {
    ScriptEvent.EPOCH_BEGAN: {State.OUTSIDE: State.HEAD},
    ScriptEvent.JOB_IS_AHEAD: dict.fromkeys(_IN_JOBS_EPOCH, State.REPEATED_HEAD) | _STAYS_OUTSIDE,
    ScriptEvent.BATCH_ADMITTED: dict.fromkeys(_IN_JOBS_EPOCH, State.DATA) | _STAYS_OUTSIDE,
    ScriptEvent.EXAMPLE_BEGAN: dict.fromkeys(_IN_JOBS_EPOCH, State.UNCOUNTED) | _STAYS_OUTSIDE | _STAYS_STALE,
    ScriptEvent.EXAMPLE_ENDED: {State.UNCOUNTED: State.REPEATED_HEAD},
    ScriptEvent.DATA_ENDED: dict.fromkeys(_IN_JOBS_EPOCH, State.TAIL) | _STAYS_OUTSIDE | _STAYS_STALE,
    ScriptEvent.EPOCH_LEFT: dict.fromkeys(State, State.OUTSIDE),
    ScriptEvent.JOB_MOVED: dict.fromkeys(State, State.STALE),
    ScriptEvent.CAUGHT_UP: {State.STALE: State.DATA},
}
"""For each event, the states in which it can occur, and the state that follows each."""
