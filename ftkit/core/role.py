"""Name the roles of a replica, what each role may do, and the events that change it.

`Rank` owns the role. Other code reads `Rank.role`, and reports events with `Rank.change_role`.
"""

from __future__ import annotations

from enum import Enum, auto


class Role(Enum):
    """What a replica is to its job. All ranks of a group have the same role."""

    MEMBER = ("trains with its peers", "decide", "serve", "save")
    REHEARSING = ("runs a step alone on a copy of the state, and has not asked to join yet",)
    STALE = ("holds the state, but its script is in an epoch that the job has left", "serve")

    def __init__(self, _meaning: str, *rights: str) -> None:
        self.may_decide = "decide" in rights
        """Whether its script gets the same answers as its peers' scripts, and so decides as they do.

        Otherwise a decision of the script, such as a `break`, says nothing about the job.
        """
        self.may_serve = "serve" in rights
        """Whether it may claim its version, and send its state to a peer (I5)."""
        self.may_save = "save" in rights
        """Whether its script may be chosen to write the job's files, and to report the end of training."""

    def after(self, event: RoleEvent) -> Role:
        """Return the role that follows `event`. An event that does not concern this role leaves it as is."""
        return _TRANSITIONS.get((self, event), self)


class RoleEvent(Enum):
    """A reason for a replica's role to change."""

    REHEARSAL_BEGAN = auto()
    REHEARSAL_ENDED = auto()
    STALE_EPOCH_BEGAN = auto()
    STALE_EPOCH_ENDED = auto()


_TRANSITIONS = {
    (Role.MEMBER, RoleEvent.REHEARSAL_BEGAN): Role.REHEARSING,
    (Role.MEMBER, RoleEvent.STALE_EPOCH_BEGAN): Role.STALE,
    (Role.REHEARSING, RoleEvent.REHEARSAL_ENDED): Role.MEMBER,
    (Role.STALE, RoleEvent.STALE_EPOCH_ENDED): Role.MEMBER,
}
