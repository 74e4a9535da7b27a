"""Choose the step of the faults, and compare each run with the undisturbed one. This module does no I/O.

The verdict "ok" means that a comparison was made and could have failed. A failure names the value that has
differed first, and a fix only if the records point to one.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.absence import check_absence
from ftkit.portcheck.comparisons.common import NUMBER, lacks_scheduler
from ftkit.portcheck.comparisons.coverage import check_coverage
from ftkit.portcheck.comparisons.evidence import lacked_attributes
from ftkit.portcheck.comparisons.planned import check_stand_in
from ftkit.portcheck.comparisons.recovery import check_recovery
from ftkit.portcheck.comparisons.reference import check_reference
from ftkit.portcheck.comparisons.undisturbed import check_alone, check_repeat
from ftkit.portcheck.findings import Finding, Gravity
from ftkit.portcheck.records import (
    IN_SETUP,
    PortRun,
    RunKind,
    Update,
)

MIN_UPDATES = 8
_MISSING = re.compile(r"with (Name|UnboundLocal|Attribute|Key|Index|Type|FileNotFound)Error")
_MISFIT = re.compile(r"AssertionError|size of (the )?tensor|shape mismatch|invalid for input|batch_size \(")
_CRASHES = {
    r"variable (RANK|WORLD_SIZE)|group has not been init|KeyError: '\w*(RANK|WORLD_SIZE)": advice.UNPORTED,
    r"OutOfMemoryError": advice.MEMORY,
    r"with planned_batch, (a rank may have to|an item of)|that may lack a replica": advice.NEVER_LACKS,
}


def choose_fault(base: PortRun) -> Update:
    """Return the update of an undisturbed run during which the other runs lose a replica."""
    updates = base.of_process(0)

    def merit(index: int) -> tuple[float, ...]:
        before, update = updates[index - 1 : index + 1]
        position = sum(other.epoch == update.epoch for other in updates[:index])
        return (
            before.step == update.step - 1,
            update.rates.keys() == updates[0].rates.keys() != before.rates.keys(),  # Optimizers take turns.
            not update.is_within_iteration,
            position > 0 and updates[index + 1].epoch == update.epoch,
            update.epoch != updates[0].epoch,
            # A counter that starts again must not be in phase with an interval such as "every 10 steps".
            math.gcd(index * position, 30) == 1 < position,
            -abs(index - 0.4 * len(updates)),
        )

    return updates[max(range(3, len(updates) * 2 // 3), key=merit)]


def choose_early_fault(base: PortRun) -> Update:
    """Return the first update that begins an iteration after two steps, or else the last update."""
    updates = base.of_process(0)
    later = (one for one in updates if one.step >= updates[0].step + 2 and not one.is_within_iteration)
    return next((one for one in later if one.rates.keys() == updates[0].rates.keys()), updates[-1])


def judge(base: PortRun, run: PortRun, repeated: PortRun | None = None) -> list[Finding]:
    """Return the findings of a run, the gravest first. A failure that recurs is listed once.

    `repeated` is a second undisturbed run. Without it, the script counts as deterministic.
    """
    kind = run.plan.kind
    repeated = repeated or base
    checks = {
        RunKind.UNDISTURBED: check_alone(base),
        RunKind.REPEATED: check_repeat(base, run),
        RunKind.REFERENCE: check_reference(base, run, repeated),
        RunKind.ABSENCE: check_absence(base, run),
        RunKind.AWAY: check_coverage(base, run),
        RunKind.PLANNED: iter(()),  # It is the base of the next kind.
        RunKind.STAND_IN: check_stand_in(base, run),
    }
    findings = [*checks.get(kind, check_recovery(base, run, repeated)), *_crash(base, run)]
    findings = _naming(findings, lacked_attributes(base, run, repeated), run.error)
    framework = next((update.framework for update in base.updates.values()), "")
    if any(one.verdict is Gravity.FAILED for one in findings):
        # A finding of equal values no longer holds, and a crash explains why a run has shown too little.
        void = (Gravity.COMPARED, Gravity.INCONCLUSIVE) if run.error else (Gravity.COMPARED,)
        findings = [one for one in findings if one.verdict not in void]
    distinct: dict[str, Finding] = {}
    for one in findings:
        distinct.setdefault(NUMBER.sub("", one.text), one._replace(fix=advice.worded(one.fix, framework)))
    return sorted(distinct.values(), key=lambda finding: finding.verdict)


def _naming(findings: list[Finding], lacked: str, error: str) -> list[Finding]:
    """Add what a restarted replica lacks to the first failure, or else as a finding of its own."""
    if not lacked:
        return findings
    fix = advice.HIDDEN if not error or "StateDiffers" in error else ""
    for at, one in enumerate(findings):
        if one.verdict is Gravity.FAILED:
            named = Finding(one.verdict, f"{one.text}; a restarted replica lacks {lacked}", one.fix or fix)
            return [*findings[:at], named, *findings[at + 1 :]]
    return [
        *findings,
        Finding(Gravity.NOT_COMPARED, f"later effects of what a restarted replica lacks: {lacked}"),
    ]


def _crash(base: PortRun, run: PortRun) -> Iterator[Finding]:
    if not run.error:
        return
    step = max((update.step + 1 for update in run.updates.values()), default=max(run.plan.fault_step, 0))
    fix = next((fix for pattern, fix in _CRASHES.items() if re.search(pattern, run.error)), "")
    gathers = any(update.num_gathered for update in base.updates.values())
    if not fix and run.plan.kind in (RunKind.ABSENCE, RunKind.AWAY) and gathers and _MISFIT.search(run.error):
        fix = advice.QUEUE
    if run.plan.kind is RunKind.UNDISTURBED and "StateDiffers" in run.error:
        fix = advice.ALIKE
    elif "difference is in lr" in run.error and any(map(lacks_scheduler, base.of_process(0))):
        fix = advice.SCHEDULER
    if not fix and _MISSING.search(run.error) and not run.error.startswith(IN_SETUP):
        # Only the run with an absence changes the writer, and the earlier runs have tested a restart.
        if run.plan.kind is RunKind.ABSENCE:
            fix = advice.NEW_WRITER
        elif "restarted" in run.error:
            fix = advice.RESTART
    if run.plan.kind is RunKind.REFERENCE:
        yield Finding(Gravity.INCONCLUSIVE, f"the reference itself has stopped in step {step}: {run.error}")
    else:
        yield Finding(Gravity.FAILED, f"step {step}: {run.error}", fix)
