"""Decide which members leave when the same members keep failing to agree on a step (invariant I18).

Each member remembers an *opinion*, which is a hash of what it did in the failed step. The members exchange
their opinions when they meet again, so all of them choose the same members. The module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ftkit.core.model import Quorum
from ftkit.core.status import GroupStatus

SENIORITY = 100
"""The number of steps after which a joiner counts towards a majority."""

FORGET = 1000
"""The number of steps after which a clash no longer counts."""


class Party(NamedTuple):
    """One member of a dispute."""

    replica_id: str
    opinion: int
    trains_since: int


class Ruling(NamedTuple):
    """The members that must leave, so that the others can train."""

    leavers: tuple[str, ...] = ()
    differ: bool = False
    """Whether their opinion differs. Otherwise the cause is unknown, and they have merely joined last."""


def rule(parties: Sequence[Party], step: int, holders: Collection[str]) -> Ruling:
    """Choose the weakest set of members that agree with each other, unless only they hold the state.

    Recent joiners never outvote the members that were training. A tie goes to the longest training, then to
    the larger set, and then to the first name.
    """
    differ = len({party.opinion for party in parties}) > 1
    camps: dict[int, list[Party]] = {}
    for party in parties:
        camps.setdefault(party.opinion if differ else party.trains_since, []).append(party)
    senior_by = max(min(party.trains_since for party in parties), step - SENIORITY)

    def weakness(camp: list[Party]) -> tuple[int, int, int, str]:
        votes = sum(party.trains_since <= senior_by for party in camp) if differ else 0
        return -votes, min(party.trains_since for party in camp), -len(camp), camp[0].replica_id

    leavers = tuple(party.replica_id for party in max(camps.values(), key=weakness))
    return Ruling(leavers, differ) if set(holders) - set(leavers) else Ruling()


class Dispute:
    """What one rank knows about its disagreements with the current members."""

    def __init__(self, max_retries: int) -> None:
        self._max_retries = max_retries
        self._members: list[tuple[str, str]] = []
        self._opinion = self._clashed_on = self._clashed_at = self._num_clashes = 0

    def lost_step(self, opinion: int) -> None:
        """Record a hash of what this rank has done in a step that was not committed."""
        self._opinion = abs(opinion)

    def clashed(self, opinion: int, step: int) -> None:
        """Record that the members were about to start different all-reduces.

        A commit does not end this count. In a GAN, the critic's steps may succeed between the clashes.
        """
        self._num_clashes = self._num_clashes + 1 if step < self._clashed_at + FORGET else 1
        self._clashed_on = abs(opinion)
        self._clashed_at = step

    def forget_clashes(self) -> None:
        """Record that the earlier clashes say nothing about the next steps."""
        self._num_clashes = self._clashed_on = 0

    def group_status(self) -> tuple[int, int, int]:
        """Return this class's fields of `GroupStatus`, so that all planes rule alike."""
        return self._opinion, self._clashed_on, self._num_clashes

    def apply_group_status(self, status: GroupStatus) -> None:
        """Adopt the all-reduced result of `group_status`."""
        self._opinion = status.opinion
        self._clashed_on = status.clashed_on
        self._num_clashes = status.num_clashes

    def greeting(self, quorum: Quorum, replica_id: str, failures: int) -> list[int]:
        """Return this rank's part of a MAX all-reduce. `failures` counts its failed steps in a row.

        A ruling is due after a member with errors of its own has given up, and before all others would.
        """
        before = self._members
        self._members = [entry[:2] for entry in quorum.members]
        if before != self._members or quorum.finished_at is not None:
            self.forget_clashes()
            failures = 0
        is_due = failures > 2 * self._max_retries or self._num_clashes > self._max_retries
        own = self._opinion ^ self._clashed_on
        return [is_due, *(own * (entry.replica_id == replica_id) for entry in quorum.members)]

    def met(
        self, reduced: Sequence[int], since: Sequence[int], step: int, holders: Collection[str]
    ) -> Ruling:
        """Return who must leave, given the all-reduced `greeting` and each member's first step."""
        is_due, *opinions = reduced
        if not is_due:
            return Ruling()
        return rule(list(map(Party, (name for name, _ in self._members), opinions, since)), step, holders)
