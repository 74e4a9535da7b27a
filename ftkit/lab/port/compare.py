"""Choose the step of the faults, and compare each run with the undisturbed one. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from ftkit.lab.port.records import SAVES, UNREGISTERED, Kind, Run, Update, Values

MIN_UPDATES = 8
_ROUNDING = 1e-3
_JUMP = 100
"""Rounding errors grow gradually. A norm differs from the reference's if its error jumps by this factor."""
_LIMIT = 0.01
"""No tolerance exceeds this, because the error of a mistake may grow gradually too."""

_COUNT = "count with manager.epochs(), manager.steps(), manager.current_step() or ftkit.enumerate(loader)"
_RATE = f"pass the scheduler to ftkit.prepare, and {_COUNT}"
_DATA = "pass the loader to ftkit.prepare, or call manager.seed(base + step) in each step before drawing data"
_STATE = (
    "change an object such as an EMA only if optimizer.committed is true, put whatever the loop changes into "
    f"Manager(state=...), and {_COUNT}"
)
_OWN = "update the dict on every replica from averaged metrics, without counters that a restart resets"
_PLANNED = "set planned_epochs=True, and size schedules with manager.planned_replicas()"
_SIZE = "take len(loader) from the prepared loader, and the world size from manager.planned_replicas()"
_FIXES = {
    UNREGISTERED: "put the EMA into Manager(state=...), and update it only if optimizer.committed is true",
    SAVES: f"keep the best metric in a dict in Manager(state=...), and {_COUNT}",
}


class Finding(NamedTuple):
    """A difference and its usual fix. A finding without a fix is a note, which does not fail the check."""

    text: str
    fix: str = ""
    is_doubt: bool = False
    """Whether this note makes the run inconclusive."""


def choose_fault(base: Run) -> Update:
    """Return the update of an undisturbed run during which the other runs lose a replica."""
    updates = base.of_process(0)

    def merit(index: int) -> tuple[float, ...]:
        before, update = updates[index - 1 : index + 1]
        position = sum(other.epoch == update.epoch for other in updates[:index])
        return (
            before.step == update.step - 1,
            update.rates.keys() == updates[0].rates.keys() != before.rates.keys(),  # Optimizers take turns.
            position > 0 and updates[index + 1].epoch == update.epoch,
            update.epoch != updates[0].epoch,
            # A counter that starts again must not be in phase with an interval such as "every 10 steps".
            math.gcd(index * position, 30) == 1 < position,
            -abs(index - 0.4 * len(updates)),
        )

    return updates[max(range(3, len(updates) * 2 // 3), key=merit)]


def judge(base: Run, run: Run, noisy: set[str]) -> list[Finding]:
    """Return the first difference of a run, or else its notes. `noisy` is the result of `unrepeatable`."""
    others = {Kind.UNDISTURBED: _alone, Kind.REFERENCE: _with_reference, Kind.ABSENCE: _with_absence}
    found = list(others[run.plan.kind](base, run) if run.plan.kind in others else _exactly(base, run, noisy))
    if run.error:
        step = max((update.step + 1 for update in run.updates.values()), default=max(run.plan.fault_step, 0))
        fix = f"a restarted replica enters the loop in the middle, and the writer changes; {_RATE}"
        found.append(Finding(f"step {step}: {run.error}", fix if run.plan.fault_step > 0 else "read the log"))
    return [finding for finding in found if finding.fix][:1] or found


def unrepeatable(base: Run, run: Run) -> set[str]:
    """Return the names of the values that differ even before the fault, such as a time."""
    early = (pair for pair in _pairs(base, run) if pair[1].step < run.plan.fault_step)
    return {name for usual, update in early for name, _ in _differences(_values(usual), _values(update))}


def _pairs(base: Run, run: Run) -> list[tuple[Update, Update]]:
    return [(base.updates[key], run.updates[key]) for key in sorted(base.updates.keys() & run.updates.keys())]


def _values(update: Update) -> Values:
    """Return all values of an update, with likely causes before their effects."""
    return update.rates | update.state | update.own | {"the batch": f"#{update.batch}"}


def _differences(usual: Values, values: Values) -> Iterator[tuple[str, str]]:
    """Yield the name and a description of each value that differs."""
    for name, value in values.items():
        if usual.get(name, value) != value:
            yield name, f"{name} differs" if "#" in value else f"{name} is {value} instead of {usual[name]}"


def _length(usual: Run, run: Run, fix: str) -> Iterator[Finding]:
    if run.length != usual.length and not (run.error or usual.error):
        ours, theirs = (f"{one.length}{' or more' * (one.length >= one.plan.limit)}" for one in (run, usual))
        yield Finding(f"the number of optimizer steps is {ours} instead of {theirs}", fix)


def _alone(base: Run, _: Run) -> Iterator[Finding]:
    """Check the undisturbed run by itself."""
    updates = base.of_process(0)
    for first, second in zip(updates, base.of_process(base.plan.ranks), strict=False):
        for path in set(first.saved) & set(second.saved):
            fix = "replace `rank == 0` with manager.is_checkpoint_writer()"
            yield Finding(f"step {first.step}: several replicas write {path}", fix)
    if names := ", ".join(sorted({name for update in updates for name in update.harmful})):
        yield Finding(f"if you train with {names}, see 'Data and loss libraries' in docs/porting.md")
    if base.length >= base.plan.limit and updates[0].has_loader and updates[0].epoch == updates[-1].epoch:
        yield Finding("no epoch has ended; use less data or more --steps to check that code too")


def _exactly(base: Run, run: Run, noisy: set[str]) -> Iterator[Finding]:
    """Compare a run in which all replicas take part in every step, so that nothing may differ."""
    if noisy:
        has_tensors = any("#" in _values(base.of_process(0)[-1]).get(name, "") for name in noisy)
        text = f"{len(noisy)} values such as {min(noisy)} vary without a fault, and are not compared"
        yield Finding(text, is_doubt=has_tensors)
    # A heal replaces what each replica has of its own, such as BatchNorm's statistics.
    replicas = zip(base.of_process(0), base.of_process(base.plan.ranks), strict=False)
    ignored = noisy | {name for one, other in replicas for name, _ in _differences(one.state, other.state)}
    # A script that draws its own batches may skip some, but must not repeat any.
    wrong = (one for one in base.updates.values() if one.has_loader or one.step < run.plan.fault_step)
    known = {tuple(update.batch[:1]) for update in wrong}
    is_comparable = True
    for usual, update in _pairs(base, run):
        if update.index == 0 and (update.step, update.epoch) != (usual.step, usual.epoch):
            fix = "turn off the script's own resume, which has loaded the files of an earlier run"
            yield Finding(
                f"step {update.step}: the run begins at another place than the undisturbed one", fix
            )
        for name, text in _differences(_values(usual), _values(update) if is_comparable else update.rates):
            if name in ignored:
                continue
            if name == "the batch" and not usual.is_indexed and tuple(update.batch[:1]) not in known:
                is_comparable = False
                yield Finding("the script draws new batches after the fault, so its state is not compared")
                continue
            kinds = ((update.rates, _RATE), (update.state, _STATE), (update.own, _OWN))
            fix = next((fix for values, fix in kinds if name in values), f"{_DATA}; {_COUNT}")
            yield Finding(f"step {update.step}: {text}", _FIXES.get(name, fix))
            return
    yield from _length(base, run, f"{_COUNT}, and keep a patience counter in a dict in Manager(state=...)")


def _with_absence(base: Run, run: Run) -> Iterator[Finding]:
    """Compare the schedule of a run with smaller steps, and check the script's own seeds."""
    victim = run.of_process(0)
    survivor = run.of_process(run.plan.ranks)
    usual = base.of_process(run.plan.ranks)
    before = [tuple(update.batch) for update in victim if not update.is_restart]
    if len(set(before)) > 1 and before == [tuple(update.batch) for update in survivor[: len(before)]]:
        yield Finding(f"step {victim[0].step}: all replicas train on the same batches", _DATA)
    repeats = [update for update in victim if update.is_restart and tuple(update.batch) in before]
    batches = [batch for batch, _ in groupby(tuple(update.batch) for update in usual)]
    has_new_batches = len(set(batches)) == len(batches) and not usual[0].has_loader
    if has_new_batches and len({tuple(update.batch) for update in repeats}) > 1:
        yield Finding(f"step {repeats[0].step}: the restarted replica repeats its earlier batches", _DATA)
    if not any("num_bad_epochs" in name for name in usual[-1].state):  # Such a schedule follows the loss.
        yield from _schedules(usual, survivor)
    is_planned = usual[0].has_planned_epochs or not usual[0].has_loader
    may_stop_early = not (base.is_complete and (run.is_complete or run.length > base.length))
    # If optimizers take turns, ftkit undoes and repeats the updates of an interrupted iteration.
    may_repeat = run.length > base.length and len({tuple(update.rates) for update in usual}) > 1
    yield from _length(base, run, _PLANNED if is_planned and not (may_stop_early or may_repeat) else "")
    if not is_planned and run.length > base.length:
        yield Finding("planned_epochs=True keeps that number")
    if len(before) == len(victim):
        yield Finding("the run ended before the replica had returned")


def _schedules(usual: list[Update], updates: list[Update]) -> Iterator[Finding]:
    """Check that the rates take the planned values in order. A longer epoch may keep one for longer."""
    for name in dict.fromkeys(name for update in usual for name in update.rates):
        planned = [rate for rate, _ in groupby(one.rates[name] for one in usual if name in one.rates)]
        rates = [(one.rates[name], one.step) for one in updates if name in one.rates]
        for number, (rate, steps) in enumerate(groupby(rates, lambda pair: pair[0])):
            step = next(steps)[1]
            expected = planned[min(number, len(planned) - 1)]
            # A scheduler sets one more rate after the last planned step.
            is_final = number == len(planned) and step > usual[-1].step and float(rate) >= 0
            if rate != expected and not is_final:
                yield Finding(f"step {step}: {name} is {rate} instead of {expected}", _PLANNED)


def _with_reference(base: Run, reference: Run) -> Iterator[Finding]:
    """Compare the undisturbed port with the unported script."""
    worst = 0.0
    is_comparable = True
    for usual, update in _pairs(reference, base):
        at = f"step {update.step}"
        for _, text in _differences(dict.fromkeys(update.rates, "absent") | usual.rates, update.rates):
            yield Finding(f"{at}: {text}", _SIZE)
        if update.batch[:1] != usual.batch[:1] and update.is_indexed:
            fix = "keep the original's sampler, seed and set_epoch call, and pass the loader to ftkit.prepare"
            yield Finding(f"{at}: the batch differs", fix)
        elif is_comparable and len(update.batch) != len(usual.batch) and update.index == 0:
            yield Finding(f"{at}: the number of inputs is {len(update.batch)}, not {len(usual.batch)}", _SIZE)
        elif is_comparable and update.batch[:1] != usual.batch[:1]:
            is_comparable = False
            yield Finding("the scripts draw different batches, so the weights are not compared")
        if is_comparable and (update.index, update.process + 1) not in base.updates:  # All batches are equal.
            tolerance = min(max(_ROUNDING, _JUMP * worst), _LIMIT)
            for name, norm in update.norms.items():
                error = abs(norm - usual.norms[name]) / (max(abs(norm), abs(usual.norms[name])) or 1)
                worst = max(worst, error)
                if error > tolerance:
                    text = f"{at}: the norm of the {name} is {norm:.6g} instead of {usual.norms[name]:.6g}"
                    yield Finding(text, f"keep rank 0's seed for the model, port every all_reduce, {_SIZE}")
    yield from _length(reference, base, _SIZE)
    if is_comparable:
        yield Finding(f"the norms of the gradients and weights differ by at most {100 * worst:.1g} %")
