"""Run all checks over the history of a job, and format the result."""

from __future__ import annotations

import msgspec

from ftkit.lab.history import History
from ftkit.lab.oracle import local, protocol, survivors
from ftkit.lab.oracle.outcome import Outcome
from ftkit.lab.oracle.samples import samples_once

SHOWN = 5
"""The maximum number of violations that a report shows for each check."""


class Judgement(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of all checks."""

    ok: bool
    """Whether at least one step was committed and no check failed."""
    num_violations: int
    steps: int
    """The number of training steps whose updates the final model contains.

    Steps whose result was lost, for example by resuming from a checkpoint, are not counted. See
    `History.lineage`.
    """
    replicas: tuple[str, ...]
    processes: int
    faults: int
    outcomes: tuple[Outcome, ...]


def judge(
    history: History, *, max_pause_s: float | None = None, min_replicas: int = 1, strict: bool = False
) -> Judgement:
    """Run all checks on the logs of a run, and return the combined result.

    A check may find nothing to examine, for example if no hashes were logged. Such a check fails the run only
    if `strict` is True.
    """
    if history.trains_locally:
        data = [local.no_step_undone(history), local.all_is_sent_once(history)]
    else:
        data = [samples_once(history)]
    outcomes = (
        protocol.readable(history),
        protocol.members_logged(history),
        protocol.one_state_per_version(history),
        protocol.steps_rise_by_one(history),
        protocol.quorums_rise(history),
        protocol.agreement(history),
        protocol.no_superseded_commit(history),
        protocol.enough_members(history, min_replicas),
        *data,
        survivors.survivors_stay(history),
        survivors.waits_bounded(history, max_pause_s),
    )
    steps = len(history.lineage())
    num = sum(len(o.violations) for o in outcomes)
    return Judgement(
        ok=num == 0 and steps > 0 and (not strict or all(o.checked for o in outcomes)),
        num_violations=num,
        steps=steps,
        replicas=history.replicas,
        processes=len(history.lives),
        faults=len(history.faults),
        outcomes=outcomes,
    )


def as_text(judgement: Judgement) -> str:
    """Format a report that lists each check, how much data it examined, and its first violations."""
    lines = []
    for o in judgement.outcomes:
        state = "FAILED" if o.violations else "ok" if o.checked else "-"
        lines.append(f"  {state:6}  {o.name}: {'' if o.checked else 'not checked, '}{o.looked_at}")
        lines += [f"            {v.where}: {v.text}" for v in o.violations[:SHOWN]]
        if len(o.violations) > SHOWN:
            lines.append(f"            and {len(o.violations) - SHOWN} more")
    if not judgement.steps:
        end = "no step was committed, so nothing was proven"
    elif judgement.num_violations:
        end = f"{judgement.num_violations} violations"
    else:
        end = "no violation" if judgement.ok else "no violation, but some checks had no data (--strict)"
    who = f"{len(judgement.replicas)} replicas, {judgement.processes} processes"
    return "\n".join([*lines, f"{end}; {judgement.steps} steps, {who}"])
