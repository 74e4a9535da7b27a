"""The vote that ends each step.

Pure: the caller carries the ballots (one all-reduce, MAX).
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What all voters read from the reduced ballots."""

    commit: bool
    next: int
    """The quorum that all are ready to enter now; the running one if they are not ready for the same."""
    why: str = ""
    """Why not, when the step is not committed."""
    differ: bool = False
    """Members at one version hold different bits."""


def ballot(*, ok: bool, next: int, quorum_id: int, step: int, digest: int = 0, taken: int = 0) -> list[int]:
    """Write one member's ballot; reduced element by element with MAX over all members.

    The negated copies turn MAX into MIN, so that a disagreement shows. `next` is the quorum that this member
    is ready to enter, or the running one; `taken` stands for the samples of the step, and `digest` for the
    state before it, in the steps in which that is compared.
    """
    return [int(not ok), next, -next, step, -step, quorum_id, -quorum_id, digest, -digest, taken, -taken]


def tally(reduced: Sequence[int], *, participants: int, min_replicas: int) -> Verdict:
    """Read the verdict from the reduced ballots; all members read the same one."""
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
        why = "members have come to different places of their data"
    elif digest_max != -digest_min:
        why, differ = "the members hold different states", True
    following = next_max if next_max == -next_min else quorum_max
    return Verdict(commit=not why, next=following, why=why, differ=differ)
