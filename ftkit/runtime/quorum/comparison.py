"""Hash this rank's state, and find the members whose state differs from the majority's."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeVar

import torch

from ftkit.config import Settings
from ftkit.core.drift import HeldState, choose, digest_of
from ftkit.core.rank import Rank
from ftkit.errors import GroupError
from ftkit.runtime.quorum.connections import Connections
from ftkit.runtime.state.digest import WRAP, plain_tensors
from ftkit.runtime.state.divergence import first_few
from ftkit.runtime.state.hyperparameters import differences
from ftkit.runtime.state.region import Region
from ftkit.runtime.state.registry import StateRegistry
from transport.state.manifest import checksum
from transport.state.tensors import is_ordinary, memory_of

logger = logging.getLogger(__name__)
A = TypeVar("A")
T = TypeVar("T")


class _Ahead(NamedTuple):
    """A hash of parameters that was taken shortly before a planned quorum."""

    quorum_id: int = 0
    parameters: Sequence[torch.Tensor] = ()
    digest: int = 0


_NOTHING = _Ahead()


class Comparer:
    """Compares the members' states by their digests."""

    def __init__(
        self,
        state: StateRegistry,
        connections: Connections,
        settings: Settings,
        spread: Callable[[int], None],
        place: Callable[[], int],
    ) -> None:
        """`spread` is `Healer.spread`. `place` returns a number for the script's epoch and its stage."""
        self._state = state
        self._connections = connections
        self._settings = settings
        self._spread = spread
        self._place = place
        self._timeout_s = settings.heal_timeout
        self._hyperparameters = ""
        """A description of the hyperparameters that differed before the last comparison."""
        self._frozen: Sequence[torch.Tensor] = ()
        self._ahead = _NOTHING

    def note_frozen(self, parameters: Sequence[torch.Tensor]) -> None:
        """Record the large frozen parameters, which all members must look up in the same steps."""
        self._frozen = parameters

    def hash_ahead(self, quorum_id: int) -> None:
        """Hash those parameters while the members train, for the comparison before a planned heal."""
        parameters = [p for p in self._frozen if p not in self._state.divergence.exempt and _is_dense(p)]
        with suppress(OSError, RuntimeError):  # The comparison then reads them.
            digest = digest_of(map(_hash_in_use, plain_tensors(parameters)))
            self._ahead = _Ahead(quorum_id, parameters, digest) if parameters else _NOTHING

    def digest(self, omitted: Sequence[torch.Tensor] = ()) -> int:
        """Return a hash of this rank's tensors and hyperparameters; see `digest_tensors`."""
        if self._state.beside_training:
            return self.digest_tensors(omitted)
        return (self.digest_tensors(omitted) + self._state.hash_hyperparameters(may_wait=True)) % WRAP or 1

    def digest_tensors(self, omitted: Sequence[torch.Tensor] = ()) -> int:
        """Return a hash of this rank's part of the parameters and optimizer state, without `omitted`.

        If the groups have different sharding layouts, the hash covers the whole group, and all ranks of all
        groups must call this method.
        """
        shard_table = self._connections.shard_table
        if shard_table is None:
            return self._state.digest(omitted)
        return self._connections.add_up(self._state.total(shard_table))

    def compare(self, rank: Rank) -> list[int]:
        """Check whether the replicas hold the same state, by exchanging hashes.

        The result is a list of integers that encodes the hashes. `Rank.compared` interprets it.
        """
        self._hyperparameters = self._together(self._name_hyperparameters, rank)
        highest = partial(self._connections.votes.highest, timeout_s=self._timeout_s)
        examine = partial(self._state.examine, is_up_to_date=rank.is_up_to_date)
        if self._connections.copies > 1 and rank.drift.found:
            self._together(examine, highest)
            self._repair_copies(rank)
            return self._exchange_digests(rank)
        ahead = self._ahead
        self._ahead = _NOTHING
        is_recent = rank.quorum is not None and rank.quorum.id == ahead.quorum_id and not rank.drift.found
        numbers = self._together(
            partial(self._exchange_digests, ahead=ahead if is_recent else _NOTHING), rank
        )
        if _differ(numbers) and not rank.drift.found:  # A script may have written while a member hashed.
            numbers = self._together(self._exchange_digests, rank)
        if _differ(numbers) and self._connections.shard_table is None:
            self._together(examine, highest)
            numbers = self._exchange_digests(rank, differ=True)  # they may have exempted more parameters
        return numbers

    def _together(self, vote: Callable[[A], T], argument: A) -> T:
        """Run votes with the other groups, and raise GroupError on all of this group's ranks or on none.

        A peer that dies may have answered only some ranks, which must not enter the group's next exchange
        without the others.
        """
        try:
            result = vote(argument)
        except GroupError:
            self._connections.agree([1])
            raise
        if self._connections.agree([0])[0]:
            raise GroupError("another rank of the replica could not compare the states")
        return result

    def _repair_copies(self, rank: Rank) -> None:
        """Let the ranks of this group that differ from the majority of all ranks copy another rank's state.

        A group in which all ranks differ is left to the heal that follows.
        """
        votes = self._connections.votes
        own = rank.drift.held(self.digest() * rank.is_up_to_date, finite=self._state.is_finite())
        parts = self._together(partial(votes.all_gather, timeout_s=self._timeout_s), json.dumps(own).encode())
        held = [HeldState(*json.loads(part)) for part in parts]
        first = votes.rank - self._settings.group_rank
        right = choose(held)
        is_right = [one.digest == right for one in held[first : first + self._settings.group_world_size]]
        if any(is_right) and not all(is_right) and self._state.is_equal_on_ranks:
            if own.digest != right:
                text = (
                    "rank %d of %s diverged from the other ranks, and copies their state; it differs in: %s"
                )
                logger.warning(
                    text, self._settings.group_rank, rank.replica_id, self.differing() or "unknown"
                )
            self._spread(is_right.index(True))

    def _name_hyperparameters(self, rank: Rank) -> str:
        """If the last vote has shown a difference, log and return the hyperparameters that differed in it."""
        votes = self._connections.votes
        if not rank.drift.found:  # The greeting has made this flag equal on all members.
            return ""
        own = rank.replica_id, self._state.hyperparameters.named() if rank.is_up_to_date else {}
        parts = votes.all_gather(json.dumps(own).encode(), timeout_s=self._timeout_s)
        names = first_few(differences(map(json.loads, parts)))
        if names:
            logger.warning("the step is repeated, because the replicas' hyperparameters differ: %s", names)
        return names

    def differing(self) -> str:
        """Return the names of the tensors and hyperparameters that last differed, or "" if none is known."""
        return ", ".join(filter(None, [self._hyperparameters, self._state.divergence.report()]))

    def _exchange_digests(self, rank: Rank, *, differ: bool = False, ahead: _Ahead = _NOTHING) -> list[int]:
        """All-gather the groups' hashes. The states are scanned for NaN only if they are known to differ."""
        scans = (differ or rank.drift.found) and rank.is_up_to_date
        finite = not self._connections.agree([scans and not self._state.is_finite()])[0]
        digest = 0
        if self._connections.shard_table is not None:
            digest = self.digest() * rank.is_up_to_date
        elif rank.is_up_to_date:
            digest = digest_of(
                self._connections.gather((self.digest(ahead.parameters) + ahead.digest) % WRAP)
            )
        own = rank.holding(digest, finite=finite, place=self._place())
        return self._connections.votes.highest(own, timeout_s=self._timeout_s)


def _differ(numbers: Sequence[int]) -> bool:
    """Return whether the all-reduced result of `Rank.holding` has different digests."""
    return len(set(numbers[::3]) - {0}) > 1


def _is_dense(parameter: torch.Tensor) -> bool:
    return all(
        is_ordinary(part) and part.is_cpu and part.is_contiguous() for part in plain_tensors([parameter])
    )


def _hash_in_use(tensor: torch.Tensor) -> int:
    """Hash a tensor that the script may change or free meanwhile."""
    found = checksum(Region.of(memory_of(tensor)).read(0, tensor.nbytes))
    return int.from_bytes(found[:8], "little", signed=True)
