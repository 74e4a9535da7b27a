"""Compare a run that has recovered from a kill or a total loss with the undisturbed run."""

from __future__ import annotations

import os.path
import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.common import (
    GROSS,
    LATER,
    NO_BATCHES,
    SOON,
    STATISTICS,
    compare_lengths,
    data_fix,
    lacks_scheduler,
    lost_average,
    miscounts,
    private_values,
    values_of,
    walk,
)
from ftkit.portcheck.comparisons.evidence import LostVariables, lost_variables, reads_unprepared_loader
from ftkit.portcheck.findings import Finding, Gravity, difference, failure, listed, percent
from ftkit.portcheck.noise import Noise, error
from ftkit.portcheck.records import (
    BATCH,
    COMPLETE,
    GRADIENTS,
    SAVES,
    TRAINERS,
    UNREGISTERED,
    WEIGHTS,
    PortRun,
    RunKind,
    Update,
    Value,
)


def check_recovery(base: PortRun, run: PortRun, repeated: PortRun) -> Iterator[Finding]:
    """Compare a run in which all replicas take part in every step, so that only noise may differ."""
    if run.plan.kind is RunKind.KILL and not run.error and _start(run) != _start(base):
        text = "the script's own resume has loaded files of an earlier run that the check cannot undo"
        yield Finding(Gravity.INCONCLUSIVE, text)
        return
    noise = Noise()
    private = private_values(base)
    # A heal replaces the tensors that each replica has of its own, such as BatchNorm's statistics.
    replaced = {name for name in private if not any(name in one.own for one in base.updates.values())}
    # A script that draws its own batches may skip some, but must not repeat any.
    wrong = (one for one in base.updates.values() if one.has_loader or one.step < run.plan.fault_step)
    known = {tuple(update.batch[:1]) for update in wrong}
    fault = run.plan.updates_before.get(run.plan.fault_step, 0)
    only_rates = False
    reported: set[str] = set()
    for pairs in walk(base, run, repeated, noise):
        found = [
            (place, name, usual, update)
            for usual, update in pairs
            for values in [values_of(usual)]
            for place, (name, value) in enumerate((update.rates if only_rates else values_of(update)).items())
            if name not in replaced and name not in reported and values.get(name, value) != value
            if not noise.allows(name, values[name], value)
        ]
        if not found:
            continue
        _, name, usual, update = min(found, key=lambda one: (one[1] in one[3].trained, one[0]))
        before = values_of(usual)[name]
        value = values_of(update)[name]
        text = difference(name, before, value)
        if name == BATCH and not usual.is_indexed and tuple(update.batch[:1]) not in known:
            text = "the script draws new batches after the fault, so its state is not compared"
        elif (
            noise.of_training and update.index >= fault + SOON and _may_be_noise(name, before, value, update)
        ):
            text = f"step {update.step}: {text}, which the noise of the gradients may have caused"
        else:
            lost = lost_variables(base, run, repeated, update.index)
            causes: list[Finding] = []
            if name in (*update.trained, LATER) and not (lost.names or usual.has_own_buffers):
                causes += lost_average(base, update, text, noise)
            # In a run with survivors, their values show whether the failed step has changed this one.
            in_survivor = run.plan.kind is RunKind.KILL and any(
                one[1] == name and not one[3].is_restart for one in found
            )
            fix = _cause(base, name, usual, update, in_survivor, name in private)
            if not fix:
                text += lost.note
                fix = _variable_fix(base, name, usual, update, lost)
            yield causes[0] if causes else failure(update, text, fix)
            reported.update(one[1] for one in found)
            if reported.isdisjoint((*update.rates, *update.trained, BATCH, LATER)):
                continue  # The training is still the same, so further differences have causes of their own.
            text = f"{run.plan.name}: the values after step {update.step}, in which the training differs"
            yield Finding(Gravity.NOT_COMPARED, text)
            return
        only_rates = True
        yield Finding(Gravity.INCONCLUSIVE, text)
    yield from _end(base, run, repeated)
    yield from _too_noisy(noise)
    last = base.of_process(0)[-1]
    if lacks_scheduler(last) and last.framework not in TRAINERS:
        text = "a scheduler is not in the state, so a fault in another step may change the rates"
        yield Finding(Gravity.INCONCLUSIVE, text)
    if own := {name for name in replaced if not STATISTICS.fullmatch(name)}:
        yield Finding(Gravity.NOT_COMPARED, f"values that differ between the replicas: {listed(own)}")
    has_batches = any(one.step >= run.plan.fault_step and one.batch for one in run.updates.values())
    if not has_batches:
        yield Finding(Gravity.NOT_COMPARED, NO_BATCHES)
    if not (only_rates or noise.too_large & {BATCH, GRADIENTS}):
        if run.plan.kind is RunKind.LOSS and run.has_ended:
            yield from _missing_files(base, run, repeated, fault)
            yield from _best_score(base, fault)
        how = f"within {percent(noise.tolerance)}" if noise.of_training else "exactly"
        inputs = "rates, batches" if has_batches else "rates"
        text = f"{run.plan.name}: the {inputs}, gradients, state and hidden EMAs, {how}"
        yield Finding(Gravity.COMPARED, text)


def _end(base: PortRun, run: PortRun, repeated: PortRun) -> Iterator[Finding]:
    """Check that the run has ended after the usual number of updates."""
    verdict = Gravity.FAILED if repeated.length == base.length else Gravity.INCONCLUSIVE
    lost = lost_variables(base, run, repeated)
    *_, last, end = base.with_end(0)
    lengths = [*Counter(update.epoch for update in base.of_process(0)).values()]
    stops_in_epoch = base.has_ended and lengths[-1] < lengths[0] and not end.evaluated
    # A survivor's own counter includes the failed step. Its peer may then train on, or wait for it in vain.
    is_one_short = run.plan.kind is RunKind.KILL and 0 in run.ends and run.ends[0].index == last.index
    causes = (
        (_is_uncounted(last) and lost.names, advice.LOOP),
        (miscounts(base), advice.ITERATIONS),
        ((is_one_short or stops_in_epoch) and lost.counters, advice.COUNTER),
        (COMPLETE not in base.signals and lost.others, advice.PATIENCE),
    )
    fix = next((fix for applies, fix in causes if applies), "")
    if is_one_short:
        yield Finding(verdict, "the survivor has ended one optimizer step early", fix)
    else:
        yield from compare_lengths(base, run, fix, verdict)


def _evaluations(base: PortRun) -> list[Update]:
    """Return the writer's records in which it may have compared a score with the best one.

    These have an evaluation. If the check has seen none, they end an epoch, or else any step.
    """
    updates = base.of_process(0)
    least = min(len(update.evaluated) for update in updates)  # A frozen model may run in every step.
    return (
        [update for update in updates[1:] if len(update.evaluated) > least]
        or [update for before, update in pairwise(updates) if update.epoch != before.epoch]
        or updates[1:]
    )


def _best_score(base: PortRun, fault: int) -> Iterator[Finding]:
    """Say so if a resumed job would have behaved the same after it had forgotten its best score."""
    evaluations = _evaluations(base)
    most = max((update.num_saves for update in evaluations), default=0)
    following = next((update for update in evaluations if update.index > fault), Update())
    is_tested = SAVES in following.own and following.num_saves < most
    if not is_tested and (most or any(update.evaluated for update in evaluations)):
        text = (
            "a best score outside the state, which shows only if "
            "the first evaluation after the fault skips a save"
        )
        yield Finding(Gravity.NOT_COMPARED, text)


def _too_noisy(noise: Noise) -> Iterator[Finding]:
    important = noise.too_large & {BATCH, GRADIENTS, UNREGISTERED}
    if names := important or noise.too_large:
        verdict = Gravity.INCONCLUSIVE if important else Gravity.NOT_COMPARED
        yield Finding(verdict, f"values that vary too much without a fault: {listed(names)}")


def _missing_files(base: PortRun, run: PortRun, repeated: PortRun, fault: int) -> Iterator[Finding]:
    """Check that a resumed job writes the files that both undisturbed runs have written after that step.

    A folder that was in use before the fault may get a new number, as Lightning's `version_0` does.
    """
    usual, again, found = (
        {
            path
            for update in (*one.updates.values(), *one.ends.values())
            if update.index > since
            for path in (*update.written, *update.renamed)
        }
        for one, since in ((base, fault), (repeated, fault), (run, -1))
    )
    early = {
        os.path.dirname(path) for one in base.updates.values() if one.index <= fault for path in one.written
    }
    missing = (usual & again) - found
    for folder in early:
        renumbered = re.compile("^" + re.sub(r"\d+", r"\\d+", re.escape(folder)) + "/")
        missing -= {folder + path[same.end() - 1 :] for path in found if (same := renumbered.match(path))}
    if missing:
        is_numbered = any(re.search(r"\d", path) for path in missing)
        fix = lost_variables(base, run, repeated).fix if is_numbered else ""
        yield Finding(Gravity.FAILED, f"the resumed job has not written {listed(missing)}", fix)


def _start(run: PortRun) -> list[tuple[int, int]]:
    return [(update.step, update.epoch) for update in run.of_process(0)[:1]]


def _may_be_noise(name: str, usual: Value, value: Value, update: Update) -> bool:
    return name == LATER or (name not in update.rates and error(usual, value) < GROSS)


def _is_uncounted(update: Update) -> bool:
    """Return whether a script has a loop of its own that the job does not count."""
    return not update.is_counted and update.framework not in TRAINERS


def _constant_values(base: PortRun) -> set[str]:
    """Return the values in registered dicts that never change, as in one that the script has replaced."""
    counts = Counter(name for name, _ in {item for one in base.of_process(0) for item in one.own.items()})
    return {name for name, count in counts.items() if count == 1}


def _cause(
    base: PortRun, name: str, usual: Update, update: Update, in_survivor: bool, is_private: bool
) -> str:
    """Return the fix for the value that has differed first after a fault, if the records show its cause."""
    is_rate = name in update.rates
    causes = (
        (update.samples != usual.samples and reads_unprepared_loader(base), advice.LOADER),
        (is_rate and lacks_scheduler(update), advice.SCHEDULER),
        (miscounts(base) and (is_rate or name in (BATCH, LATER)), advice.ITERATIONS),
        (name == BATCH and not update.has_loader and update.seed == usual.seed, data_fix(usual)),
        (name == UNREGISTERED, advice.AVERAGE),
        (is_private, advice.METRIC),
        (name in update.state and in_survivor and not _is_uncounted(update), advice.COMMITTED),
        (name == WEIGHTS and not any(".state." in one for one in update.state), advice.OPTIMIZER),
    )
    return next((fix for applies, fix in causes if applies), "")


def _variable_fix(base: PortRun, name: str, usual: Update, update: Update, lost: LostVariables) -> str:
    """Return the fix for the variables that the fault has changed, if there are any."""
    # A single pass over a prepared loader needs no other loop.
    is_one_pass = usual.num_draws and len({one.epoch for one in base.of_process(0)}) == 1
    # A lost best score only adds saves, whereas a counter also moves them.
    saves_best = name == SAVES and update.num_saves > usual.num_saves and usual in _evaluations(base)
    causes = (
        (_is_uncounted(update) and lost.names and not is_one_pass, advice.LOOP),
        (_constant_values(base) & lost.names, advice.IN_PLACE),
        (saves_best and lost.others, advice.BEST),
    )
    return next((fix for applies, fix in causes if applies), lost.fix)
