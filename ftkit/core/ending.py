"""Decide whether the writer still owes the code after its loop, which saves the job's result (I24).

The end of training and the end of the writer's script are two events. Any member may record the first, and
`Finished.owed_by` then names the writer until the second is known.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from ftkit.core.exits import Kind
from ftkit.core.model import Departed, Finished, QuorumMember


def is_of_peer(end: Finished) -> bool:
    """Return whether a member has written this record for a writer other than itself."""
    return end.owed_by is not None and end.owed_by.replica_id != end.by


def debtor(end: Finished | None, departed: Mapping[str, Departed]) -> QuorumMember | None:
    """Return the start of the writer that may not have saved the result of `end`, or None."""
    if end is None or end.owed_by is None:
        return None
    gone = departed.get(end.owed_by.replica_id)
    has_left = (
        gone is not None and gone.incarnation == end.owed_by.incarnation and gone.cause.kind is Kind.LEFT
    )
    # A writer that has recorded the end itself runs more of its script after it has left the job.
    return None if has_left and is_of_peer(end) else end.owed_by


def merge_ends(stored: Finished | None, own: Finished) -> Finished:
    """Return the record that a member writes over `stored`. A peer never undoes what the writer has said."""
    is_same_run = stored is not None and (stored.run_id, stored.training) == (own.run_id, own.training)
    if stored is None or not is_same_run or not is_of_peer(own) or stored.version < own.version:
        return own
    return replace(stored, trains_since=min(stored.trains_since, own.trains_since))
