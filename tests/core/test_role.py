"""A replica's role follows from what has happened to it, in whatever order."""

import itertools

from ftkit.core.role import Role, RoleEvent


def test_a_stale_epoch_and_catching_up_end_independently() -> None:
    """The end of one must not give a replica the rights that the other withholds."""
    events = [event for event in RoleEvent if not event.name.startswith("REHEARSAL")]
    for history in itertools.product(events, repeat=4):
        role, last = Role.MEMBER, {}
        for event in history:
            role = role.after(event)
            what, _, last[what] = event.name.rpartition("_")
        has_state, is_current = (last.get(what) != "BEGAN" for what in ("CATCHING_UP", "STALE_EPOCH"))
        assert role.may_contribute == role.may_serve == has_state
        assert (role.may_decide, role.may_save) == (is_current, is_current and has_state)
