"""Compare one replica that runs all planned batches with the planned replicas, under `planned_batch`."""

from __future__ import annotations

from collections.abc import Iterator

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.common import GROSS, SOON, STATISTICS, compare_lengths, private_values
from ftkit.portcheck.findings import Finding, Gravity, difference, failure, listed, percent
from ftkit.portcheck.noise import error
from ftkit.portcheck.records import GRADIENTS, WEIGHTS, PortRun

_TOLERANCE = 1e-4
"""The two runs add the same gradients in another order, so their relative difference is at most this."""
_ROUNDINGS = 8
"""Weights of a low precision may differ by this many of their rounding errors instead."""


def check_stand_in(planned: PortRun, run: PortRun) -> Iterator[Finding]:
    """Compare the two runs, and name the running values that differ between the planned replicas."""
    running = listed(_running_values(planned))
    for finding in _compare(planned, run):
        if running and finding.verdict <= Gravity.INCONCLUSIVE:
            text = f"{finding.text}; each replica has a running value of its own in {running}"
            yield Finding(finding.verdict, text, f"{advice.RUNNING}. Otherwise, {advice.OWN_BATCH}")
        else:
            yield finding
    if running:
        text = f"running values that differ between the replicas, and that an absence changes: {running}"
        yield Finding(Gravity.NOT_COMPARED, text)


def _running_values(planned: PortRun) -> set[str]:
    """Return the names of the values that change during the training, and differ between two replicas.

    A variable that differs from the start is left out, because it holds the batch or a time.
    """
    first, second = (planned.of_process(process) for process in (0, planned.plan.ranks))
    found = private_values(planned)
    for one, other in zip(first[1:], second[1:], strict=False):
        lasting = {
            name for name, value in first[0].variables.items() if second[0].variables.get(name) == value
        }
        ours, theirs, initial = (each.variables | each.attributes for each in (one, other, first[0]))
        found |= {
            name
            for name in (lasting | one.attributes.keys()) & ours.keys() & theirs.keys()
            if ours[name] not in (theirs[name], initial.get(name))
        }
    return {name for name in found if not STATISTICS.fullmatch(name)}


def _compare(planned: PortRun, run: PortRun) -> Iterator[Finding]:
    """Require the same rates, gradients and weights in each step, up to rounding.

    Training may amplify rounding errors. A difference is a failure only if it is early, or sudden and large.
    """
    pairs = [*zip(planned.of_process(0), run.of_process(0), strict=False)]
    for usual, update in pairs:
        tolerance = max(_TOLERANCE, _ROUNDINGS * update.epsilon)
        for name in usual.rates:
            if (rate := update.rates.get(name, "missing")) != usual.rates[name]:
                yield failure(update, difference(name, usual.rates[name], rate), advice.OWN_BATCH)
                return
        for name in (GRADIENTS, WEIGHTS):
            if (found := error(usual.trained[name], update.trained[name])) <= tolerance:
                continue
            text = difference(name, usual.trained[name], update.trained[name])
            if (name == GRADIENTS and update.index < SOON) or found > GROSS:
                yield failure(update, text, advice.OWN_BATCH)
            else:
                text = f"step {update.step}: {text}, which rounding may have caused; check in float64"
                yield Finding(Gravity.INCONCLUSIVE, text)
            return
    yield from compare_lengths(planned, run, advice.OWN_BATCH)
    if pairs and not run.error:
        text = f"{run.plan.name}: the rates, gradients and final weights, within {percent(tolerance)}"
        yield Finding(Gravity.COMPARED, text)
