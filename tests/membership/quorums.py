"""Wait for members in this process to agree."""

from ftkit.keeper.membership import Membership, Quorum
from tests.conftest import wait_until


def agreed(*members: Membership) -> list[Quorum]:
    """Return each member's view of a quorum that consists of exactly these members."""

    def look() -> list[Quorum] | None:
        views = [member.wait(timeout_s=30) for member in members]
        is_same = len({view.id for view in views}) == 1
        return views if is_same and set(views[0].members) == {member.name for member in members} else None

    return wait_until(look)
