"""Encode and evaluate the vote that ends each step.

The module is pure. The caller reduces the ballots with one MAX all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result that all voters derive from the reduced ballots."""

    commit: bool
    next: int
    """The quorum that all members are ready to enter, or the running quorum if they do not agree."""
    why: str = ""
    """The reason why the step is not committed."""
    differ: bool = False
    """Whether members with the same version hold different states."""


def ballot(*, ok: bool, next: int, quorum_id: int, step: int, digest: int = 0, taken: int = 0) -> list[int]:
    """Return one member's ballot, which is reduced over all members with an element-wise MAX.

    The negated copies turn MAX into MIN, which reveals any disagreement. `next` is the quorum that this
    member is ready to enter, or the running quorum. `taken` identifies the samples of the step. `digest` is a
    hash of the state before the step, in the steps in which states are compared.
    """
    return [int(not ok), next, -next, step, -step, quorum_id, -quorum_id, digest, -digest, taken, -taken]


def tally(reduced: Sequence[int], *, participants: int, min_replicas: int) -> Verdict:
    """Derive the verdict from the reduced ballots. All members derive the same verdict."""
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
        why = "the members are at different positions in their data"
    elif digest_max != -digest_min:
        why, differ = "the members hold different states", True
    following = next_max if next_max == -next_min else quorum_max
    return Verdict(commit=not why, next=following, why=why, differ=differ)
