"""Find out who holds other bits than the others under one version, and whose state is the right one.

Pure: numbers in, a choice out. `ftkit.runtime.digest` says how a state becomes a number.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from ftkit.core.heal_plan import Plan
from ftkit.core.model import Quorum


class Held(NamedTuple):
    """What a member says of the state that it holds."""

    digest: int
    """0: it holds none of the newest version."""
    healed_at: int
    """The step at which it last received its state; 0: it has trained from the start."""


NOTHING = Held(0, 0)


def digest_of(numbers: Iterable[int]) -> int:
    """Return one number of 62 bits, never 0, that is another one if any of these (of 64 bits) is."""
    data = b"".join(number.to_bytes(8, "little", signed=True) for number in numbers)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little") >> 2 or 1


def choose(held: Sequence[Held]) -> int:
    """Return the digest of the state that all go on from.

    It is the one that most members hold. If several are held by as many, it is that of the member who has
    trained longest since it last received its state, as who came or healed last is the likeliest to be
    wrong; and if that is equal, too, of the first in the list.
    """

    def order(digest: int) -> tuple[int, int, int]:
        places = [place for place, other in enumerate(held) if other.digest == digest]
        return -len(places), min(held[place].healed_at for place in places), places[0]

    return min({state.digest for state in held if state.digest}, key=order)


def without_drifted(made: Plan, quorum: Quorum, replica_id: str, held: Sequence[Held]) -> Plan:
    """Let those heal, too, whose state is not the right one (I10); `held` is in the order of the seats."""
    right = choose(held)
    whole = {seat.replica_id for seat, state in zip(quorum.seats, held, strict=True) if state.digest == right}
    ids = [seat.replica_id for seat in quorum.seats]
    return msgspec.structs.replace(
        made,
        sources=tuple(r for r in ids if r in whole),
        healing=tuple(r for r in ids if r not in whole),
        heals=replica_id not in whole,
        drifted=tuple(r for r, h in zip(ids, held, strict=True) if r not in whole and h.digest),
    )


class Drift:
    """What a rank knows of differences between the members' states."""

    def __init__(self, every: int) -> None:
        """`every`: in every so many steps the members compare their states; 0: never."""
        self.every = every
        self.found = False
        """Members at one version hold different bits, and have yet to heal."""
        self.own_again = False
        """It is this member that differs, for the second time in a row: healing does not help it."""
        self._healed_at = 0
        self._drifted_at: int | None = None
        """Where it healed because it differed; forgotten once it has stayed equal until the next turn."""

    def votes(self, step: int, made: Plan, *, finite: bool = True) -> bool:
        """Say whether the vote on a step compares the states: the answer is the same for all members.

        It does in every so many steps, and once somebody who has healed has made a step of its own. And when
        the averages are not `finite`: the update would make all states equally worthless, and it may be one
        member's state that is to blame.
        """
        if not self.every or made.num_replicas == 1:
            return False
        heals = bool(made.healing) and step == made.version.step + 1
        return heals or not finite or step % self.every == 0

    def must_compare(self, made: Plan) -> bool:
        """Say whether members tell each other what they hold before anybody heals.

        They do if that is known to differ, or if somebody is to receive it from several of them.
        """
        return self.every > 0 and (self.found or (bool(made.healing) and len(made.sources) > 1))

    def held(self, digest: int) -> Held:
        """Return what to tell the others of this member's state, which is up to date."""
        return Held(digest, self._healed_at)

    def compared(self, made: Plan, replica_id: str) -> None:
        """Take note of who differs."""
        self.found = bool(made.drifted)
        self.own_again = replica_id in made.drifted and self._drifted_at is not None

    def healed(self, made: Plan, replica_id: str) -> None:
        """This member has received its state."""
        self._healed_at = made.version.step
        if replica_id in made.drifted:
            self._drifted_at = made.version.step

    def committed(self, step: int) -> None:
        """All members have committed a step, and held equal states before it if these were compared."""
        if self._drifted_at is not None and step > self._drifted_at and step % self.every == 0:
            self._drifted_at = None
