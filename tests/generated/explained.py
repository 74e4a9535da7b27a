"""Decide which warnings and errors of ftkit are true for a generated script. All others are false alarms.

Each spec here comes from `Job.as_it_happened`, so a fault that was only planned excuses nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.generated.spec import Fault, Spec
from tests.support.alarms import false_alarms


def unexplained(spec: Spec, output: str, last_faults: Sequence[Fault] = ()) -> list[str]:
    """Return the warnings in a job's output that neither its faults nor its script's features explain.

    `last_faults` are those faults after which the job has committed no further step.
    """
    expected = _expected(spec, last_faults)
    alarms = false_alarms(output, has_faults=bool(spec.faults))
    return [text for text in alarms if not any(words in text for words in expected)]


def explains_exit(spec: Spec, error: str, fault: Fault, *, steps_after: int) -> bool:
    """Return whether a replica may exit with `error` when it restarts after `fault`.

    No collective follows a `break`, so the peers may finish before they learn that the writer has died after
    the last step. Nobody has saved in its place then, and only a checkpoint could repeat the script's end.
    """
    has_lost_writer = _kills_first_replica(fault) and steps_after == 0
    is_final = spec.stops_early and not (spec.checkpoint_every or spec.snapshots)
    return error.startswith("FailedAfterTraining") and has_lost_writer and is_final


def _kills_first_replica(fault: Fault) -> bool:
    return (fault.kind, fault.victim) == ("kill", 0)


def _expected(spec: Spec, last_faults: Sequence[Fault]) -> list[str]:
    """Return some words of each warning that this script deserves, although it equals plain torch."""
    restarts = any(fault.hits_all for fault in spec.faults)
    has_checkpoints = bool(spec.checkpoint_every)
    has_saves = has_checkpoints or spec.snapshots
    freezes = any(fault.kind in ("freeze", "hang") for fault in spec.faults)
    loses_writer_at_break = spec.stops_early and any(map(_kills_first_replica, last_faults))
    has_open_schedule = spec.scheduler != "none" and not spec.has_length
    conditions = {
        "of the passes are idle": spec.has_parts and (spec.faults or spec.plan == "uneven"),
        "keeps the planned batch of its checkpoint": restarts
        and spec.resumes_on == "fewer"
        and spec.plan == "replicas",
        # The replica that the resumed job lacks has really left its snapshots on this host.
        "other runs have left snapshots": restarts and spec.resumes_on == "fewer" and spec.snapshots,
        "s in torch.compile": spec.compiles != "none",
        # The compiler traces again for each annealed value, so the first steps do take seconds.
        "does not fit into a preemption notice": spec.compiles != "none"
        and spec.notices
        and "anneal" in spec.head + spec.tail,
        "is not divided into lanes": spec.divides_stream,
        "because each replica reads its own data": spec.faults and spec.divides_stream,
        "has no length, so ftkit cannot end the epoch": spec.faults and has_open_schedule,
        # The others have gone on while this replica was frozen in a validation.
        "the other replicas are not exchanging values now": freezes,
        # The script asks Trainer to resume even at its first start.
        "there is no checkpoint to resume from": spec.own_resume and spec.front == "trainer",
        # Either ftkit has saved nothing, or the script's own file can be newer than ftkit's checkpoint.
        "ALL TRAINING STATE IS LOST": restarts and spec.own_resume and not has_checkpoints,
        "the script has loaded a state after": restarts and spec.own_resume and has_saves,
        "which the script has loaded, because": restarts and spec.own_resume and has_saves,
        # All replicas were lost after the final checkpoint.
        "skipping the loop, because the job has already completed": restarts and has_checkpoints,
        # The keeper logs the error that `explains_exit` judges.
        "but the rest of the script has failed on": loses_writer_at_break,
        # With a checkpoint, the same restart runs the end of the script instead of raising that error.
        "a run that broke out of the loop early": loses_writer_at_break and has_saves,
        "because the peers have finished this training": loses_writer_at_break and has_saves,
    }
    return [words for words, holds in conditions.items() if holds]
