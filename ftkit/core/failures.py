"""Tell a bug in the script from a fault of the machine, by the records of earlier exits.

A restart helps only after a fault. The records are in etcd, so the answers hold under any launcher.
"""

from __future__ import annotations

from ftkit.core.ending import debtor, is_of_peer
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Departed, Finished
from ftkit.core.quorum import View, exit_reason
from ftkit.core.seen import Seen

MOST_REPEATS = 3
"""The number of restarts in a row that may fail in the same way, without progress, before they end."""


def may_spoil_result(failure: Failure) -> bool:
    """Return whether a writer that has failed after training may have raised in the code that saves."""
    is_from_torch = failure.error in ("RuntimeError", "DistNetworkError", "DistStoreError")
    return failure.kind.blames_script or failure.kind is Kind.HARDWARE or is_from_torch


def count_repeats(before: Departed | None, failure: Failure, step: int) -> int:
    """Return how many restarts in a row have failed like the start before them, and have got no further.

    A member exits at `step` with `failure`. `before` is the record of its previous exit.
    """
    if before is None or not failure.kind.blames_script:
        return 0
    if (before.cause.kind, before.cause.error) != (failure.kind, failure.error):
        return 0
    return before.repeats + 1 if 0 <= step <= before.version.step else 0


def missing_proof(view: View, replica_id: str, incarnation: str) -> Departed | None:
    """Return the proof of death that a surviving node of a group may write, or None if nobody needs it.

    The node has reaped its ranks of `incarnation`. No step commits without them, even if the group's other
    ranks and its keeper are only frozen or cut off (I3). The node knows nothing about any other incarnation:
    the group may have replaced it, and may be training without contact with etcd.
    """
    entry = None if view.quorum is None else view.quorum.entry(replica_id)
    if entry is None or entry.incarnation != incarnation or exit_reason(view, entry) is not None:
        return None
    return Departed(
        replica_id=replica_id,
        incarnation=incarnation,
        how="lost the node of its keeper",
        failure=Failure(Kind.LOST),
    )


def exit_of_writer(seen: View) -> Departed | None:
    """Return how the first member of the last quorum, whose script saves the result, has exited."""
    if seen.quorum is None or not seen.quorum.members:
        return None
    writer = seen.quorum.members[0]
    gone = seen.departed.get(writer.replica_id)
    return gone if gone is not None and gone.incarnation == writer.incarnation else None


def unconfirmed_end(seen: Seen) -> Finished | None:
    """Return the end of training that a member of the last quorum has reached, if the writer has failed."""
    writer = exit_of_writer(seen)
    if seen.quorum is None:
        return None
    if writer is not None and writer.cause.kind is Kind.LEFT:
        # It may have become the first member only after its script had left the save to another.
        end = writer.reached_end
        return end if end is not None and is_of_peer(end) and debtor(end, seen.departed) else None
    for gone in seen.departed.values():
        if gone.reached_end is not None and seen.quorum.names(gone.replica_id, gone.incarnation):
            return gone.reached_end
    return None


def failure_after_training(seen: Seen, replica_id: str) -> str | None:
    """Return why a restarted replica must not report success although training has ended, or None."""
    end = seen.finished or unconfirmed_end(seen)
    if end is not None and (owing := debtor(end, seen.departed)) and owing.replica_id == replica_id:
        return describe_debt(end.version.step, replica_id, seen.departed.get(replica_id))
    writer = exit_of_writer(seen)
    return _failure_of(writer, seen.finished) if writer and writer.replica_id == replica_id else None


def _failure_of(writer: Departed, finished: Finished | None) -> str | None:
    # A peer that has recorded the end may have saved in place of a writer that was killed.
    is_recorded = finished is not None and finished.version >= writer.version
    is_late_bug = (
        finished is not None and finished.version == writer.version and may_spoil_result(writer.cause)
    )
    if writer.cause.kind is Kind.LEFT or (is_recorded and not is_late_bug):
        return None
    return describe_debt(writer.version.step, writer.replica_id, writer)


def describe_debt(step: int, name: str, gone: Departed | None = None) -> str:
    """Say that the writer `name`, whose last recorded exit is `gone`, has not completed its script."""
    how = "" if gone is None or gone.cause.kind is Kind.LEFT else f" ({gone.how})"
    return (
        f"training has ended at step {step}, but the rest of the script has failed on {name}{how}, so its "
        "result may be missing. Fix the cause, and start a new run_id. With checkpoint_dir, that run repeats "
        "only the rest of the script"
    )


def ending(finished: Finished | None, writer: Departed | None, *, non_finite: bool) -> tuple[str, str]:
    """Return whether a job without a running replica is `finished`, `non-finite` or `stopped`, and why.

    `writer` is the exit of the last quorum's first member, and `non_finite` describes the newest checkpoint.
    Every command takes its verdict from here.
    """
    if finished is None:
        return "stopped", "no replica is running"
    step = finished.version.step
    if non_finite:
        return "non-finite", f"training has ended at step {step}, but its state has NaN or infinite values"
    if failure := writer and _failure_of(writer, finished):
        return "stopped", failure
    if owing := debtor(finished, {writer.replica_id: writer} if writer else {}):
        return "stopped", (
            f"training has ended at step {step}, but the rest of the script is still running on "
            f"{owing.replica_id}, or has failed there, so its result may be missing"
        )
    return "finished", f"training has finished at step {step}; no replica is running"
