"""Encode and evaluate the commit vote, in which the replicas decide whether to apply a step's update.

The module does no I/O. The caller combines the replicas' ballots with one MAX all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

OTHER_POSITIONS = "the members are at different positions in their data"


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

    Each value is sent twice, once negated. A single MAX all-reduce then yields both the maximum and the
    minimum of the value. If these two differ, the members disagree.

    `next` is the id of the quorum that this member is ready to enter, or else the current quorum's id.
    `taken` identifies the samples of the step. `digest` is a hash of the state before the step. It is given
    only in steps in which the members compare their states.
    """
    return [int(not ok), next, -next, step, -step, quorum_id, -quorum_id, digest, -digest, taken, -taken]


def tally(reduced: Sequence[int], *, participants: int, min_replicas: int) -> Verdict:
    """Decide from the all-reduced votes whether the step is committed.

    `reduced` is the element-wise maximum of what `ballot` returned on each replica. All replicas see the same
    numbers, so they all reach the same decision.
    """
    not_ok, next_max, next_min, step_max, step_min, quorum_max, quorum_min, *more = reduced
    digest_max, digest_min, taken_max, taken_min = more
    why, differ = "", False
    if step_max != -step_min:
        why = f"members voted on different steps ({-step_min} to {step_max})"
    elif quorum_max != -quorum_min:
        why = f"members voted in different quorums ({-quorum_min} to {quorum_max})"
    elif not_ok:
        why = "a member voted no"
    elif participants < min_replicas:
        why = f"{participants} participants, at least {min_replicas} are needed"
    elif taken_max != -taken_min:
        why = OTHER_POSITIONS
    elif digest_max != -digest_min:
        why, differ = "the members hold different states", True
    following = next_max if next_max == -next_min else quorum_max
    return Verdict(commit=not why, next=following, why=why, differ=differ)
