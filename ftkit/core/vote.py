"""Encode and evaluate the commit vote, in which the replicas decide whether to apply a step's update.

The module does no I/O. The caller combines the replicas' ballots with one MAX all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from ftkit.core.packing import pack, unpack

OTHER_POSITIONS = "the members are at different positions in their data"


class Ballot(NamedTuple):
    """One replica's vote on a step, or the combination of all votes; see `packing.py`."""

    has_failed: bool
    max_next: int
    min_next: int
    max_step: int
    min_step: int
    max_quorum: int
    min_quorum: int
    max_digest: int
    min_digest: int
    max_taken: int
    min_taken: int


class RankVerdict(NamedTuple):
    """A rank's `Verdict`, in the form in which the ranks of its group combine it."""

    has_failed: bool
    max_next: int = 0
    min_next: int = 0
    states_differ: bool = False


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a commit vote. All members derive the same result from the all-reduced votes."""

    commit: bool
    next: int
    """The id of the quorum in which the next step runs.

    The replicas switch to a new quorum only if all of them are ready to enter it. Otherwise this is the id of
    the current quorum.
    """
    why: str = ""
    """The reason why the step is not committed."""
    differ: bool = False
    """Whether the step was discarded because the replicas' state hashes differ.

    The replicas are at the same step, so their training states should have been identical.
    """


def ballot(*, ok: bool, next: int, quorum_id: int, step: int, digest: int = 0, taken: int = 0) -> list[int]:
    """Encode one replica's vote on whether to commit a step, as integers for a MAX all-reduce.

    `next` is the id of the quorum that this member is ready to enter, or else the current quorum's id.
    `taken` identifies the samples of the step. `digest` is a hash of the state before the step. It is given
    only in steps in which the members compare their states.
    """
    return pack(Ballot(not ok, next, next, step, step, quorum_id, quorum_id, digest, digest, taken, taken))


def tally(reduced: Sequence[int], *, participants: int, min_replicas: int) -> Verdict:
    """Decide from the all-reduced votes whether the step is committed.

    `reduced` is the element-wise maximum of what `ballot` returned on each replica. All replicas see the same
    numbers, so they all reach the same decision.
    """
    votes = unpack(Ballot, reduced)
    why = ""
    differ = False
    if votes.max_step != votes.min_step:
        why = f"members voted on different steps ({votes.min_step} to {votes.max_step})"
    elif votes.max_quorum != votes.min_quorum:
        why = f"members voted in different quorums ({votes.min_quorum} to {votes.max_quorum})"
    elif votes.has_failed:
        why = "a member voted no"
    elif participants < min_replicas:
        why = f"{participants} participants, at least {min_replicas} are needed"
    elif votes.max_taken != votes.min_taken:
        why = OTHER_POSITIONS
    elif votes.max_digest != votes.min_digest:
        why = "the members hold different states"
        differ = True
    following = votes.max_next if votes.max_next == votes.min_next else votes.max_quorum
    return Verdict(commit=not why, next=following, why=why, differ=differ)
