"""Find replicas whose state has diverged although they are at the same step, and choose the correct state.

The module only compares hashes and does no I/O. `ftkit.runtime.state.digest` computes the hash of a state.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from ftkit.core.heal_plan import Plan
from ftkit.core.model import Quorum


class HeldState(NamedTuple):
    """One replica's input to a comparison of the replicas' training states.

    The function `choose` uses these inputs to decide which state is correct.
    """

    digest: int
    """The hash of the replica's training state, or 0 if the replica is behind its peers."""
    healed_at: int
    """The step at which the replica last copied its state from a peer.

    The value is 0 if the replica has trained from the start, and `_SPOILED` if its state is not finite.
    """
    place: int = 0
    """A number that identifies where the script is between two steps.

    One script may have edited its weights at the head of an epoch, while another has yet to begin that epoch.
    Their states differ although neither is wrong.
    """


NOTHING = HeldState(0, 0)
_SPOILED = 2**62


def digest_of(numbers: Iterable[int]) -> int:
    """Combine 64-bit numbers into one non-zero hash of 62 bits."""
    data = b"".join(number.to_bytes(8, "little", signed=True) for number in numbers)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little") >> 2 or 1


def choose(held: Sequence[HeldState]) -> int:
    """Decide which state is correct when the replicas' states differ, and return its hash.

    The majority wins. A tie goes to a finite state, and then to the replica that has trained longest since it
    last copied a peer's state, because a recent copy is more likely to be wrong. A remaining tie goes to the
    first replica.
    """

    def order(digest: int) -> tuple[int, int, int]:
        places = [place for place, other in enumerate(held) if other.digest == digest]
        return -len(places), min(held[place].healed_at for place in places), places[0]

    return min({state.digest for state in held if state.digest}, key=order)


def without_drifted(made: Plan, quorum: Quorum, replica_id: str, held: Sequence[HeldState]) -> Plan:
    """Extend a plan for state transfers, so that diverged replicas also receive the correct state.

    `made` is the original plan, which is not modified. `held` contains each replica's state hash, in rank
    order. See invariant I10.
    """
    right = choose(held)
    whole = {
        entry.replica_id for entry, state in zip(quorum.members, held, strict=True) if state.digest == right
    }
    ids = [entry.replica_id for entry in quorum.members]
    places = {state.place for state in held if state.digest == right}
    return msgspec.structs.replace(
        made,
        sources=tuple(r for r in ids if r in whole),
        healing=tuple(r for r in ids if r not in whole),
        heals=replica_id not in whole,
        drifted=tuple(
            r for r, h in zip(ids, held, strict=True) if h.digest not in (0, right) and h.place in places
        ),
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
        """Whether this replica has diverged again right after it received a correct copy of the state."""
        self._healed_at = 0
        self._drifted_at: int | None = None
        """The step at which this replica's diverged state was replaced with a correct copy, or None.

        The value is used to notice a second divergence. It is reset when a later periodic comparison
        succeeds.
        """

    def votes(self, step: int, made: Plan, *, finite: bool = True) -> bool:
        """Return whether the replicas compare their state hashes at the end of this step.

        All replicas get the same answer. They compare hashes in three cases:

        * The periodic comparison is due.
        * This is the first step after a replica has copied its state from a peer.
        * `finite` is False, so the averaged gradients contain NaN or inf. One replica's corrupt state may be
          the cause. After the update, all replicas would be equally corrupt, which hashes cannot reveal.
        """
        if not self.every or made.num_replicas == 1:
            return False
        return self.follows_heal(step, made) or not finite or step % self.every == 0

    def follows_heal(self, step: int, made: Plan) -> bool:
        """Return whether this step's vote checks the first update of a replica that has healed."""
        return bool(made.healing) and step == made.version.step + 1

    def must_compare(self, made: Plan) -> bool:
        """Return whether the replicas must compare state hashes before a state transfer.

        A comparison is needed if the states are already known to differ. It is also needed if several peers
        each send a part of the state, because those parts must come from identical states.
        """
        return self.every > 0 and (self.found or (bool(made.healing) and len(made.sources) > 1))

    def held(self, digest: int, *, finite: bool = True, place: int = 0) -> HeldState:
        """Return what this replica contributes to a comparison of states, given its state hash.

        Call this method only if the replica has the newest state version.
        """
        return HeldState(digest, self._healed_at if finite else _SPOILED, place)

    def compared(self, made: Plan, replica_id: str) -> None:
        """Record the result of a comparison of state hashes. `made.drifted` lists the diverged replicas."""
        self.found = bool(made.drifted)
        self.own_again = replica_id in made.drifted and self._drifted_at is not None

    def healed(self, made: Plan, replica_id: str) -> None:
        """Record that this replica has received a copy of the training state from its peers."""
        self._healed_at = made.version.step
        if replica_id in made.drifted:
            self._drifted_at = made.version.step

    def committed(self, step: int) -> None:
        """Record that all replicas have committed a step.

        If they compared their state hashes in that step, the commit proves that the hashes were equal.
        """
        if self._drifted_at is not None and step > self._drifted_at and step % self.every == 0:
            self._drifted_at = None
