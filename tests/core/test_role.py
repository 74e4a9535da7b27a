"""A replica's role follows from what has happened to it, in whatever order."""

import itertools

from ftkit.core.role import Role, RoleEvent


def test_only_the_end_of_its_own_cause_makes_a_replica_a_member_again() -> None:
    """The end of a stale epoch must not give a replica the rights that its rehearsal withholds."""
    for history in itertools.product(RoleEvent, repeat=4):
        role, cause = Role.MEMBER, None
        for event in history:
            role = role.after(event)
            what, _, change = event.name.rpartition("_")
            if cause in (None, what):
                cause = what if change == "BEGAN" else None
        assert (role.may_serve, role.may_decide) == (cause != "REHEARSAL", cause is None)
