"""Find replicas whose state has diverged although they are at the same step, and choose the correct state.

The module only compares hashes and does no I/O. `ftkit.runtime.digest` computes the hash of a state.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from ftkit.core.heal_plan import Plan
from ftkit.core.model import Quorum


class Held(NamedTuple):
    """What one replica tells the others when they compare their training states.

    The replicas use these reports to choose the correct state. See `choose`.
    """

    digest: int
    """The hash of its state; 0 if it does not have the newest version."""
    healed_at: int
    """The step at which the replica last copied its state from a peer.

    The value is 0 if the replica has trained from the start.
    """


NOTHING = Held(0, 0)


def digest_of(numbers: Iterable[int]) -> int:
    """Combine 64-bit numbers into one non-zero hash of 62 bits."""
    data = b"".join(number.to_bytes(8, "little", signed=True) for number in numbers)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little") >> 2 or 1


def choose(held: Sequence[Held]) -> int:
    """Return the hash of the state from which all members continue.

    The state that most members hold wins. In a tie, the member that has trained longest since its last heal
    wins. The reason is that a member that joined or healed recently is more likely to be wrong. If there is
    still a tie, the first member in the list wins.
    """

    def order(digest: int) -> tuple[int, int, int]:
        places = [place for place, other in enumerate(held) if other.digest == digest]
        return -len(places), min(held[place].healed_at for place in places), places[0]

    return min({state.digest for state in held if state.digest}, key=order)


def without_drifted(made: Plan, quorum: Quorum, replica_id: str, held: Sequence[Held]) -> Plan:
    """Return a copy of the heal plan `made` that also heals the members whose state has diverged (I10).

    `held` contains each member's state hash, in the order of the replica ranks.
    """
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
    """What one rank knows about differences between the members' training states."""

    def __init__(self, every: int) -> None:
        """Compare the members' states every `every` steps; 0 means never."""
        self.every = every
        self.found = False
        """Whether the replicas are known to have diverged.

        Replicas with the same version should hold identical states. The flag is set when their hashes differ.
        It is cleared once the wrong states have been replaced.
        """
        self.own_again = False
        """Whether this replica has diverged twice in a row.

        After the first time, the replica received a correct copy of the state. That repair did not last.
        """
        self._healed_at = 0
        self._drifted_at: int | None = None
        """The step at which this replica's diverged state was replaced with a correct copy, or None.

        The value is used to notice a second divergence. It is reset when a later periodic comparison
        succeeds.
        """

    def votes(self, step: int, made: Plan, *, finite: bool = True) -> bool:
        """Return whether the commit vote of this step also compares the members' state hashes.

        The answer is the same on all members. States are compared at regular intervals, and after the first
        step that follows a heal.

        States are also compared when `finite` is false, which means that the averaged gradients are not
        finite. One member's corrupt state may be the cause. The update would then corrupt all members in the
        same way.
        """
        if not self.every or made.num_replicas == 1:
            return False
        heals = bool(made.healing) and step == made.version.step + 1
        return heals or not finite or step % self.every == 0

    def must_compare(self, made: Plan) -> bool:
        """Return whether the replicas must compare state hashes before one copies its state from another.

        There are two cases. In the first, the states are already known to differ. In the second, a replica
        will receive its state in parts from several peers. Those peers must hold identical states.
        """
        return self.every > 0 and (self.found or (bool(made.healing) and len(made.sources) > 1))

    def held(self, digest: int) -> Held:
        """Return this member's report about its state, which must be up to date."""
        return Held(digest, self._healed_at)

    def compared(self, made: Plan, replica_id: str) -> None:
        """Record which members have diverged."""
        self.found = bool(made.drifted)
        self.own_again = replica_id in made.drifted and self._drifted_at is not None

    def healed(self, made: Plan, replica_id: str) -> None:
        """Record that this member has received its state."""
        self._healed_at = made.version.step
        if replica_id in made.drifted:
            self._drifted_at = made.version.step

    def committed(self, step: int) -> None:
        """Record that all members have committed a step.

        If the commit vote compared the members' states, the states were equal.
        """
        if self._drifted_at is not None and step > self._drifted_at and step % self.every == 0:
            self._drifted_at = None
