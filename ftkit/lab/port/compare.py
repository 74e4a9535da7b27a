"""Choose the step of the faults, and compare each run with the undisturbed one. This module does no I/O.

The verdict "ok" means that a comparison was made and could have failed. A failure names the value that has
differed first, and a fix only if the records point to one.
"""

from __future__ import annotations

import enum
import math
import os.path
import re
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from ftkit.lab.port import advice
from ftkit.lab.port.noise import LIMIT, Noise, distance, error, size
from ftkit.lab.port.records import (
    AGAIN,
    BATCH,
    COMPLETE,
    GRADIENTS,
    LEFT,
    SAVES,
    UNREGISTERED,
    WEIGHTS,
    Kind,
    Run,
    Update,
    Values,
)

MIN_UPDATES = 8
_ROUNDING = 1e-3
"""The tolerance against the reference, whose sums may have another order even if both scripts are exact."""
_GROSS = 0.1
"""Noise that crosses a threshold, as in a ReLU, causes a sudden error, but rarely one of this size."""
_SOON = 3
"""A difference within this many updates after a fault is not taken for such an accident."""
_OVERLAP = 6
"""How many samples two replicas must share before chance is ruled out."""
_LATER = "the input of a later layer"
_NUMBER = re.compile(r"[-\d.]+")
_STATISTICS = re.compile(r".*\b(running_mean|running_var|num_batches_tracked)")
_MISSING = re.compile(r"with (Name|UnboundLocal|Attribute|Key|Index|Type|FileNotFound)Error")
_CRASHES = {
    r"variable (RANK|WORLD_SIZE)|group has not been init|KeyError: '\w*(RANK|WORLD_SIZE)": advice.UNPORTED,
    r"OutOfMemoryError": advice.MEMORY,
}


class Verdict(enum.IntEnum):
    """What a finding means for its run, from the gravest. The last two leave the run ok."""

    FAILED = enum.auto()
    INCONCLUSIVE = enum.auto()
    NOT_COMPARED = enum.auto()
    COMPARED = enum.auto()


class Finding(NamedTuple):
    """One result of a run, and for a failure the fix if one is known."""

    verdict: Verdict
    text: str
    fix: str = ""


def choose_fault(base: Run) -> Update:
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


def judge(base: Run, run: Run, repeated: Run | None = None) -> list[Finding]:
    """Return the first failure of a run, or else all its findings, the gravest first.

    `repeated` is a second undisturbed run. Without it, the script counts as deterministic.
    """
    kind, repeated = run.plan.kind, repeated or base
    checks = {
        Kind.UNDISTURBED: _alone(base),
        Kind.REPEATED: _with_itself(base, run),
        Kind.REFERENCE: _with_reference(base, run, repeated),
        Kind.ABSENCE: _with_absence(base, run),
    }
    found = []
    for finding in (*checks.get(kind, _through_fault(base, run, repeated)), *_crash(run)):
        if finding.verdict is Verdict.FAILED:
            framework = next((update.framework for update in base.updates.values()), "")
            return [finding._replace(fix=advice.worded(finding.fix, framework))]
        found.append(finding)
    return sorted(dict.fromkeys(found), key=lambda finding: finding.verdict)


def _failure(update: Update, text: str, fix: str = "") -> Finding:
    return Finding(Verdict.FAILED, f"step {update.step}: {text}", fix)


def _crash(run: Run) -> Iterator[Finding]:
    if not run.error:
        return
    step = max((update.step + 1 for update in run.updates.values()), default=max(run.plan.fault_step, 0))
    fix = next((fix for pattern, fix in _CRASHES.items() if re.search(pattern, run.error)), "")
    if not fix and _MISSING.search(run.error):
        # Only the run with an absence changes the writer, and the earlier runs have tested a restart.
        fix = (
            advice.NEW_WRITER
            if run.plan.kind is Kind.ABSENCE
            else advice.RESTART * ("restarted" in run.error)
        )
    if run.plan.kind is Kind.REFERENCE:
        yield Finding(Verdict.INCONCLUSIVE, f"the reference itself has stopped in step {step}: {run.error}")
    else:
        yield Finding(Verdict.FAILED, f"step {step}: {run.error}", fix)


def _values(update: Update) -> Values:
    """Return all values of an update, with likely causes before their effects."""
    inputs = {BATCH: f"#{hash(tuple(update.batch[:1]))}", _LATER: f"#{hash(tuple(update.batch[1:]))}"}
    return update.rates | update.state | update.own | inputs | update.trained


def _difference(name: str, usual: str, value: str) -> str:
    if not value.startswith("#"):
        return f"{name} is {value} instead of {usual}"
    found = error(usual, value)
    return f"{name} differs by {_percent(found)}" if 0 < found < math.inf else f"{name} differs"


def _percent(fraction: float) -> str:
    return f"{float(f'{100 * fraction:.2g}'):g} %"


def _names(names: set[str]) -> str:
    return ", ".join(sorted(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _private(base: Run, until: float = math.inf) -> set[str]:
    """Return the names of the registered values that differ between the replicas of the undisturbed run."""
    return {
        name
        for one, other in zip(base.of_process(0), base.of_process(base.plan.ranks), strict=False)
        for name, value in (one.state | one.own if one.index <= until else {}).items()
        if distance(value, (other.state | other.own).get(name, value)) and name not in (SAVES, UNREGISTERED)
    }


def _lost_average(base: Run, update: Update, text: str, noise: Noise) -> Iterator[Finding]:
    """Blame the values that the replicas did not share. BatchNorm's statistics do not affect training."""
    private = _private(base, update.index) - noise.too_large
    if names := {name for name in private if not _STATISTICS.fullmatch(name)}:
        is_tensor = any(base.updates[update.index, 0].state.get(name, "").startswith("#") for name in names)
        text = f"the replicas differ in {_names(names)}, and then {text}"
        yield _failure(update, text, advice.ALL_REDUCE if is_tensor else advice.METRIC)


def _written(run: Run, process: int, since: int = 0) -> dict[str, bool]:
    """Return `Update.written` for all updates of a process from an index on, and for its end."""
    updates = [*run.of_process(process), run.ends.get(process, Update())]
    return {path: keeps for one in updates if one.index >= since for path, keeps in one.written.items()}


def _length(usual: Run, run: Run, fix: str, verdict: Verdict = Verdict.FAILED) -> Iterator[Finding]:
    if run.length != usual.length and not (run.error or usual.error) and (run.has_ended or usual.has_ended):
        ours, theirs = (f"{one.length}{' or more' * (not one.has_ended)}" for one in (run, usual))
        yield Finding(verdict, f"the number of optimizer steps is {ours} instead of {theirs}", fix)


def _epochs(base: Run, run: Run) -> Iterator[list[set[int]]]:
    """Yield the samples of two replicas in each epoch, unless a replica repeats its own samples."""
    replicas = [run.of_process(process) for process in (0, base.plan.ranks)]
    for _, updates in groupby(base.of_process(0), lambda update: update.epoch):
        indices = {update.index for update in [*updates][:-2]}  # The last steps may hold padding.
        pair = [
            [one for update in own if update.index in indices for one in update.samples] for own in replicas
        ]
        if all(len(set(own)) == len(own) >= _OVERLAP for own in pair):
            yield [*map(set, pair)]


def _overlap(base: Run, run: Run) -> int:
    """Return how many samples two replicas share in an epoch."""
    shared = max((len(first & second) for first, second in _epochs(base, run)), default=0)
    return shared if shared >= _OVERLAP else 0


def _shared_samples(base: Run) -> Iterator[Finding]:
    if count := _overlap(base, base):
        text = f"two replicas train on {count} equal samples in one epoch"
        yield Finding(
            Verdict.FAILED, text, advice.SAME_DATA if base.updates[0, 0].num_draws else advice.LOADER
        )


def _equal_streams(run: Run, *, are_equal: bool = True) -> set[str]:
    """Return the generators from which many steps draw, and that are equal on two replicas, or differ."""
    first, second = run.of_process(0), run.of_process(run.plan.ranks)
    # The check's own seeds soon hide the script's.
    return {
        name
        for one, other in zip(first[1:2], second[1:2], strict=False)
        for name, stream in one.streams.items()
        if (stream == other.streams.get(name)) == are_equal
        and 3 * sum(name in update.drawn for update in first) > len(first)
    }


def _changed(updates: list[Update]) -> set[str]:
    """Return the names of the registered values that have changed in one process since its first update."""
    counts = Counter(
        name for name, _ in {item for one in updates[1:] for item in (one.state | one.own).items()}
    )
    return {name for name, count in counts.items() if count > 1}


def _alone(base: Run) -> Iterator[Finding]:
    """Check the undisturbed run by itself."""
    ranks = base.plan.ranks
    first, second = ([*base.of_process(at), base.ends.get(at, Update())] for at in (0, ranks))
    is_shared = False
    for one, other in zip(first, second, strict=False):
        for path in one.written.keys() & other.written.keys():
            # A shared log, or a file of the setup, may be meant for all. Only the reference can tell.
            if one.index and not one.written[path]:
                yield _failure(one, f"several replicas write {path}", advice.WRITER)
        differs = distance(one.trained.get(WEIGHTS, ""), other.trained.get(WEIGHTS, ""))
        if is_shared and differs and one.trained and other.trained:
            yield _failure(one, "the weights begin to differ between the replicas", advice.ALL_CHANGE)
        is_shared = not differs
        if one.num_plateau_steps and one.state and not any("num_bad_epochs" in name for name in one.state):
            yield _failure(one, "a ReduceLROnPlateau is not in the state", advice.SCHEDULER)
    if own := (_changed(first) - _changed(second)) & _private(base):
        yield Finding(Verdict.FAILED, f"only the writer changes {_names(own)}", advice.ALL_CHANGE)
    if first[0].has_loader and not base.plan.has_reference:
        yield from _shared_samples(base)
    if not base.has_ended:
        text = f"the script has not ended within {base.plan.limit} steps; use less data or more --steps"
        yield Finding(Verdict.INCONCLUSIVE, text)
    if names := ", ".join(sorted({name for update in first for name in update.harmful})):
        text = f"if you train with {names}, see 'Data and loss libraries' in docs/porting.md"
        yield Finding(Verdict.NOT_COMPARED, text)
    if AGAIN in base.signals:
        yield Finding(Verdict.NOT_COMPARED, "the trainings after the first one")
    if not base.plan.has_reference:
        equal = ", although the replicas draw equal random numbers" * bool(_equal_streams(base))
        yield Finding(Verdict.NOT_COMPARED, f"the port with its original (--reference){equal}")
    # Only samples that return in another epoch prove that augmentation or padding does not disguise them.
    seen = [one | other for one, other in _epochs(base, base)]
    if first[0].has_loader and len(seen) > 1 and 3 * len(seen[0] & seen[1]) > min(map(len, seen[:2])):
        yield Finding(Verdict.COMPARED, "undisturbed: the replicas' samples in an epoch")
    elif first[0].has_loader and base.plan.groups > 1:
        text = "the replicas' samples in an epoch, because they do not return unchanged, once per epoch"
        yield Finding(Verdict.NOT_COMPARED, text)


def _with_itself(base: Run, run: Run) -> Iterator[Finding]:
    """Check that a second undisturbed run can measure the noise. The other runs report that noise."""
    if run.length != base.length and not run.error:
        text = f"the script has made {base.length} steps before, so its seeds or files are not under control"
        yield Finding(Verdict.INCONCLUSIVE, text)


def _walk(base: Run, run: Run, repeated: Run, noise: Noise) -> Iterator[list[tuple[Update, Update]]]:
    """Yield the pairs of updates of all processes, index by index, and measure the noise on the way."""
    for _, keys in groupby(sorted(base.updates), lambda key: key[0]):
        pairs = []
        for key in keys:
            usual, update = base.updates[key], run.updates.get(key)
            is_early = update is not None and update.step < run.plan.fault_step
            for other in (repeated.updates.get(key), update if is_early else None):
                noise.add(_values(usual), _values(other or usual))
            pairs += [(usual, update)] if update else []
        yield pairs


def _too_noisy(noise: Noise) -> Iterator[Finding]:
    important = noise.too_large & {BATCH, GRADIENTS, UNREGISTERED}
    if names := important or noise.too_large:
        verdict = Verdict.INCONCLUSIVE if important else Verdict.NOT_COMPARED
        yield Finding(verdict, f"values that vary too much without a fault: {_names(names)}")


def _through_fault(base: Run, run: Run, repeated: Run) -> Iterator[Finding]:
    """Compare a run in which all replicas take part in every step, so that only noise may differ."""
    if run.plan.kind is Kind.KILL and not run.error and _start(run) != _start(base):
        text = "the script's own resume has loaded files of an earlier run that the check cannot undo"
        yield Finding(Verdict.INCONCLUSIVE, text)
        return
    noise, private = Noise(), _private(base)
    # A heal replaces the tensors that each replica has of its own, such as BatchNorm's statistics.
    replaced = {name for name in private if not any(name in one.own for one in base.updates.values())}
    # A script that draws its own batches may skip some, but must not repeat any.
    wrong = (one for one in base.updates.values() if one.has_loader or one.step < run.plan.fault_step)
    known = {tuple(update.batch[:1]) for update in wrong}
    fault = run.plan.updates_before.get(run.plan.fault_step, 0)
    only_rates = False
    for pairs in _walk(base, run, repeated, noise):
        found = [
            (place, name, usual, update)
            for usual, update in pairs
            for values in [_values(usual)]
            for place, (name, value) in enumerate((update.rates if only_rates else _values(update)).items())
            if name not in replaced and values.get(name, value) != value
            if not noise.allows(name, values[name], value)
        ]
        if not found:
            continue
        _, name, usual, update = min(found, key=lambda one: (one[1] in one[3].trained, one[0]))
        before, value = _values(usual)[name], _values(update)[name]
        text = _difference(name, before, value)
        if name == BATCH and not usual.is_indexed and tuple(update.batch[:1]) not in known:
            text = "the script draws new batches after the fault, so its state is not compared"
        elif (
            noise.of_training and update.index >= fault + _SOON and _may_be_noise(name, before, value, update)
        ):
            text = f"step {update.step}: {text}, which the noise of the gradients may have caused"
        else:
            if name in (*update.trained, _LATER):
                yield from _lost_average(base, update, text, noise)
            # In a run with survivors, their values show whether the failed step has changed this one.
            in_survivor = run.plan.kind is Kind.KILL and any(
                one[1] == name and not one[3].is_restart for one in found
            )
            yield _failure(update, text, _cause(name, usual, update, in_survivor, name in private))
            return
        only_rates = True
        yield Finding(Verdict.INCONCLUSIVE, text)
    last = base.of_process(0)[-1]
    fix = advice.LOOP if _is_uncounted(last) else advice.PATIENCE * (COMPLETE not in base.signals)
    yield from _length(
        base, run, fix, Verdict.FAILED if repeated.length == base.length else Verdict.INCONCLUSIVE
    )
    yield from _too_noisy(noise)
    if own := {name for name in replaced if not _STATISTICS.fullmatch(name)}:
        yield Finding(Verdict.NOT_COMPARED, f"values that differ between the replicas: {_names(own)}")
    batches = " batches," * any(one.step >= run.plan.fault_step and one.batch for one in run.updates.values())
    if not batches:
        yield Finding(Verdict.NOT_COMPARED, "the batches, which reach no layer as a positional argument")
    if not (only_rates or noise.too_large & {BATCH, GRADIENTS}):
        if run.plan.kind is Kind.LOSS and run.has_ended:
            yield from _missing_files(base, run, repeated, fault)
        how = f"within {_percent(noise.tolerance)}" if noise.of_training else "exactly"
        text = f"{run.plan.kind.value}: the rates,{batches} gradients, state and hidden EMAs, {how}"
        yield Finding(Verdict.COMPARED, text)


def _missing_files(base: Run, run: Run, repeated: Run, fault: int) -> Iterator[Finding]:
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
        fix = advice.COUNTER * any(_NUMBER.search(path) for path in missing)
        yield Finding(Verdict.FAILED, f"the resumed job has not written {_names(missing)}", fix)


def _start(run: Run) -> list[tuple[int, int]]:
    return [(update.step, update.epoch) for update in run.of_process(0)[:1]]


def _may_be_noise(name: str, usual: str, value: str, update: Update) -> bool:
    return name == _LATER or (name not in update.rates and error(usual, value) < _GROSS)


def _is_uncounted(update: Update) -> bool:
    """Return whether a script has a loop of its own that the job does not count."""
    return not update.is_counted and update.framework not in ("lightning", "transformers")


def _lacks_scheduler(update: Update) -> bool:
    return update.has_scheduler and not any("last_epoch" in name for name in update.state)


def _data_fix(update: Update) -> str:
    """Return the fix for the batches of a script that has no prepared loader."""
    return advice.LOADER if update.is_indexed else advice.STEP_SEED if update.drawn else advice.ITERATOR


def _cause(name: str, usual: Update, update: Update, in_survivor: bool, is_private: bool) -> str:
    """Return the fix for the value that has differed first after a fault."""
    is_rate = name in update.rates
    causes = (
        (is_rate and _lacks_scheduler(update), advice.SCHEDULER),
        (name == BATCH and not update.has_loader, _data_fix(usual)),
        (name == UNREGISTERED, advice.AVERAGE),
        (is_private, advice.METRIC),
        (_is_uncounted(update), advice.LOOP),
        (name in update.state and in_survivor, advice.COMMITTED),
        (is_rate, advice.COUNTER),
        (name == SAVES, advice.BEST),
        (name == WEIGHTS and not any(".state." in one for one in update.state), advice.OPTIMIZER),
    )
    return next((fix for applies, fix in causes if applies), advice.HIDDEN)


def _with_absence(base: Run, run: Run) -> Iterator[Finding]:
    """Compare the schedule of a run with smaller steps, and check the script's own seeds."""
    victim = run.of_process(0)
    survivor = run.of_process(run.plan.ranks)
    usual = base.of_process(run.plan.ranks)
    first = usual[0]
    before = [tuple(update.batch) for update in victim if not update.is_restart]
    if len(set(before)) > 1 and before == [tuple(update.batch) for update in survivor[: len(before)]]:
        yield _failure(victim[0], "all replicas train on the same batches", _data_fix(first))
    repeats = [update for update in victim if update.is_restart and tuple(update.batch) in before]
    batches = [batch for batch, _ in groupby(tuple(update.batch) for update in usual)]
    has_new_batches = len(set(batches)) == len(batches) and not first.has_loader
    if has_new_batches and len({tuple(update.batch) for update in repeats}) > 1:
        yield _failure(repeats[0], "the restarted replica repeats its earlier batches", _data_fix(first))
    is_planned = first.has_planned_epochs or not first.has_loader
    fix = advice.WORLD_SIZE if is_planned else advice.PLANNED
    if any("num_bad_epochs" in name for name in usual[-1].state):
        yield Finding(Verdict.NOT_COMPARED, "the rates without a replica, because they follow the loss")
    else:
        yield from _schedules(usual, survivor, fix)
        yield Finding(Verdict.COMPARED, "absent replica: the rates")
    may_stop_early = not (COMPLETE in base.signals and (COMPLETE in run.signals or run.length > base.length))
    # If an iteration has several updates, ftkit undoes and repeats those of an interrupted one.
    has_turns = len({tuple(one.rates) for one in usual}) > 1 or any(one.is_within_iteration for one in usual)
    may_repeat = run.length > base.length and has_turns
    if is_planned and not (may_stop_early or may_repeat):
        yield from _length(base, run, fix)
    elif run.length != base.length:
        hint = " (planned_epochs=True keeps it)" * (
            not (is_planned or may_repeat) and run.length > base.length
        )
        yield Finding(Verdict.NOT_COMPARED, f"the number of steps without a replica{hint}")
    if len(victim) < len(before) + 2 and not first.has_loader:
        text = "the replica has returned too late to show whether it repeats its batches; use more steps"
        yield Finding(Verdict.INCONCLUSIVE, text)
    if survivor_has_ended(run):
        yield from _idle_writer(base, run)
        yield Finding(
            Verdict.COMPARED, "absent replica: a survivor as the writer at the end of an epoch and of the job"
        )
    elif base.has_ended:
        yield Finding(Verdict.INCONCLUSIVE, "the job has not ended with a survivor as the writer")


def _idle_writer(base: Run, run: Run) -> Iterator[Finding]:
    """Check that the survivor has taken over the writer's files.

    A model that is saved whenever it has improved proves nothing, but a log or a final model does.
    """
    updates = base.of_process(0)
    written = _written(base, 0, since=1)
    # The names of a script's best models may differ in their numbers.
    earlier = {_NUMBER.sub("", path) for update in updates for path in update.written}
    has_final = any(_NUMBER.sub("", path) not in earlier for path in written)
    asks_once = updates[0].num_writer_queries and not (
        updates[0].framework or any(one.num_writer_queries for one in (*updates[1:], *base.ends.values()))
    )
    if (
        written
        and (has_final or asks_once or any(written.values()))
        and not _written(run, base.plan.ranks, 1)
    ):
        text = f"the survivor has become the writer, but has written no file such as {min(written)}"
        yield Finding(Verdict.FAILED, text, advice.ASK)


def survivor_has_ended(run: Run) -> bool:
    """Return whether the job has ended while its first writer was absent."""
    has_returned = any(update.is_restart for update in run.updates.values())
    return run.has_ended and "killed" in run.signals and (LEFT in run.signals or not has_returned)


def _schedules(usual: list[Update], updates: list[Update], fix: str) -> Iterator[Finding]:
    """Check that the rates take the planned values in order. A longer epoch may keep one for longer."""
    for name in dict.fromkeys(name for update in usual for name in update.rates):
        planned = [rate for rate, _ in groupby(one.rates[name] for one in usual if name in one.rates)]
        rates = [(one.rates[name], one) for one in updates if name in one.rates]
        for number, (rate, pairs) in enumerate(groupby(rates, lambda pair: pair[0])):
            update = next(pairs)[1]
            expected = planned[min(number, len(planned) - 1)]
            # A scheduler sets one more rate after the last planned step.
            is_final = number == len(planned) and update.step > usual[-1].step and float(rate) >= 0
            if rate != expected and not is_final:
                yield _failure(update, _difference(name, expected, rate), fix)


def _with_reference(base: Run, reference: Run, repeated: Run) -> Iterator[Finding]:
    """Compare the undisturbed port with the unported script."""
    size_of_job = base.plan.groups * base.plan.ranks
    if any(update.world_size != size_of_job for update in reference.updates.values()):
        text = f"the reference has not run distributed: it has no process group of {size_of_job} processes"
        yield Finding(Verdict.INCONCLUSIVE, text)
        return
    ranks = base.plan.ranks
    ours, theirs = (_written(run, ranks) for run in (base, reference))
    is_shared = theirs.keys() & _written(reference, 0).keys()
    first = _written(base, 0)
    paths = ours.keys() & first.keys()
    if not theirs:  # A file of the setup that only one replica writes may be a cache, built under a lock.
        alike = {_NUMBER.sub("", path) for path in first}
        paths |= {path for path in ours if _NUMBER.sub("", path) in alike} | _written(base, ranks, 1).keys()
    if paths and not is_shared:
        text = f"every replica writes files such as {min(paths)}, unlike the reference's ranks"
        yield Finding(Verdict.FAILED, text, advice.WRITER)
    if not _overlap(base, reference):
        yield from _shared_samples(base)
    if names := _equal_streams(base) & _equal_streams(reference, are_equal=False):
        text = f"all replicas draw the same random numbers from {_names(names)}, unlike the reference"
        yield Finding(Verdict.FAILED, text, advice.SEED)
    yield from _evaluation(base, reference)
    noise, worst, num_rounded, is_comparable = Noise(), 0.0, 0, True
    for pairs in _walk(base, reference, repeated, noise):
        for update, usual in pairs:
            yield from _inputs(base, usual, update, noise)
            if is_comparable and update.batch[:1] != usual.batch[:1]:
                is_comparable = False
                yield Finding(
                    Verdict.INCONCLUSIVE, "the scripts draw different batches, so the weights differ"
                )
        for update, usual in pairs[:1] * is_comparable:
            for name, value in update.trained.items():
                found = error(usual.trained[name], value)
                num_rounded += name == GRADIENTS and 0 < found < _ROUNDING / 100
                if found <= _ROUNDING or noise.allows(name, value, usual.trained[name]):
                    worst = max(worst, found)
                elif num_rounded <= _SOON or found >= _GROSS:
                    yield from _other_gradient(base, reference, usual, update, name, noise)
                elif is_comparable:
                    is_comparable = False
                    text = f"step {update.step}: {_difference(name, usual.trained[name], value)}"
                    yield Finding(Verdict.INCONCLUSIVE, f"{text}, which rounding errors may have caused")
    verdict = Verdict.FAILED if repeated.length == base.length else Verdict.INCONCLUSIVE
    yield from _length(
        reference, base, advice.SIZE if base.updates[0, 0].has_loader else advice.LOADER, verdict
    )
    if noise.too_large & {BATCH, GRADIENTS} or worst > LIMIT:
        yield Finding(Verdict.INCONCLUSIVE, "the gradients vary too much between two undisturbed runs")
    elif is_comparable and not reference.error:
        text = (
            f"reference: the rates, batches, random streams, gradients and weights, within {_percent(worst)}"
        )
        yield Finding(Verdict.COMPARED, text)


def _evaluation(base: Run, reference: Run) -> Iterator[Finding]:
    """Check that the replicas do not all evaluate the part of the data that the reference gives to rank 0."""
    runs = [
        [*run.of_process(at), run.ends.get(at, Update())]
        for run in (base, reference)
        for at in (0, base.plan.ranks)
    ]
    for ours, other, first, second in zip(*runs, strict=False):
        shared = ours.evaluated & other.evaluated
        if shared and shared <= first.evaluated - second.evaluated and second.evaluated - other.evaluated:
            text = "all replicas evaluate only the data of the reference's first rank"
            yield _failure(ours, text, advice.EVALUATION)


def _inputs(base: Run, usual: Update, update: Update, noise: Noise) -> Iterator[Finding]:
    """Compare the rates and batches of the reference's update `usual` with the port's."""
    if update.batch[:1] != usual.batch[:1] and update.is_indexed and BATCH not in noise.too_large:
        yield _failure(update, f"{BATCH} differs", advice.SAMPLER if update.has_loader else advice.LOADER)
    for name, rate in update.rates.items():
        if (expected := usual.rates.get(name, "absent")) != rate:
            yield from _lost_average(base, update, text := _difference(name, expected, rate), noise)
            fix = advice.SCHEDULER if update.index and _lacks_scheduler(update) else advice.SIZE
            yield _failure(update, text, fix * (name in usual.rates))
    if len(update.batch) != len(usual.batch) and update.index == 0:
        text = f"the number of inputs is {len(update.batch)} instead of {len(usual.batch)}"
        yield _failure(update, text, advice.WORLD_SIZE)


def _other_gradient(
    base: Run, reference: Run, usual: Update, update: Update, name: str, noise: Noise
) -> Iterator[Finding]:
    """Explain why the port computes another gradient than the reference does from the same batch."""
    ours, theirs = update.trained[name], usual.trained[name]
    text = _difference(name, theirs, ours)
    if update.index == 0 and error(usual.trained[WEIGHTS], update.trained[WEIGHTS]) > 5 * _GROSS:
        yield _failure(update, "the initial weights differ", advice.MODEL_SEED)
    yield from _lost_average(base, update, text, noise)
    if abs(size(ours) - size(theirs)) > 0.9999 * distance(ours, theirs) and update.index == 0:
        yield _failure(
            update,
            f"{name} is {size(ours) / (size(theirs) or 1):.3g} times the reference's",
            advice.WORLD_SIZE,
        )
    # The first update includes the collectives of the setup.
    in_reference, in_port = (
        any(one.num_collectives for one in run.of_process(0)[1:3]) for run in (reference, base)
    )
    fix = advice.ALL_REDUCE * (not in_port) if in_reference else advice.SIZE
    yield _failure(update, text, fix * (name == GRADIENTS))
