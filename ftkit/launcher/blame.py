"""Decide which node has caused the failure of a replica group. This module performs no I/O.

One rank's failure makes the other ranks fail, and a bug in the script fails on all nodes. A node is therefore
blamed only if its rank has failed first, and no rank of another node has failed in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

NOBODY = -1
"""The value of `Evidence.first` after a hang or the loss of a node, where no rank's exit shows the cause."""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """What the nodes of a group know about the origin of its failure."""

    first: int | None = None
    """The rank that has failed first according to the keeper, `NOBODY`, or None if the keeper has not said.

    The order of the exits is weaker evidence, because a rank that raises may take longer to exit than others.
    """
    symptoms: dict[str, tuple[int, int]] = {}
    """For each way in which ranks have failed, in the order of their exits: the lowest and highest rank."""

    def merge(self, later: Evidence) -> Evidence:
        """Return the combination of this evidence and later evidence."""
        symptoms = dict(self.symptoms)
        for symptom, ranks in later.symptoms.items():
            both = (*ranks, *symptoms.get(symptom, ()))
            symptoms[symptom] = min(both), max(both)
        first = min((one.first for one in (self, later) if one.first is not None), default=None)
        return Evidence(first=first, symptoms=symptoms)

    def culprit(self, nproc: int) -> int | None:
        """Return the node that has caused the failure, or None if that is unknown."""
        for symptom, (low, high) in self.symptoms.items():
            is_local = low // nproc == high // nproc
            # Most scripts have code that only rank 0 runs, so its own exceptions do not blame its node.
            if is_local and (high > 0 or "raised" not in symptom):
                if self.first is None or low <= self.first <= high:
                    return low // nproc
            elif self.first is None:
                break
        return None


def evidence_of(rank: int, code: int, traceback: Sequence[str]) -> Evidence:
    """Describe a rank's failure by its exit code and the last traceback in its output."""
    symptom = str(code)
    if code > 0 and traceback:  # The message may vary between the ranks, and the outer frames in a standby.
        frames = [line for line in traceback if line.startswith("  File ")]
        symptom = f"raised {traceback[-1].partition(':')[0]} {frames[-1:]}"
    return Evidence(symptoms={symptom: (rank, rank)})
