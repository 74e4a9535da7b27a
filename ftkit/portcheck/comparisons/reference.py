"""Compare the undisturbed run of a port with the run of the unported script."""

from __future__ import annotations

import re
from collections.abc import Iterator
from statistics import fmean

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.common import (
    GROSS,
    NO_BATCHES,
    NUMBER,
    SOON,
    compare_lengths,
    equal_streams,
    files_of,
    lacks_scheduler,
    lost_average,
    miscounts,
    overwritten_files,
    shared_samples,
    walk,
    world_size_note,
)
from ftkit.portcheck.comparisons.evidence import length_fix, reads_unprepared_loader, size_fix
from ftkit.portcheck.comparisons.undisturbed import check_habits
from ftkit.portcheck.findings import Finding, Gravity, difference, failure, listed, percent
from ftkit.portcheck.noise import LIMIT, Noise, distance, error, size
from ftkit.portcheck.records import (
    BATCH,
    GRADIENTS,
    WEIGHTS,
    Fingerprint,
    PortRun,
    Update,
)

_RATES = "the rates"
_ROUNDING = 1e-3
"""The tolerance against the reference, whose sums may have another order even if both scripts are exact."""
_LEAST_CHANGE = 3e-4
"""Below this relative change of the weights, the rounding of float32 would exceed that tolerance."""
_AVERAGES_LATE = re.compile(r"not averaged until step\(\)|step\(\) averages its gradients")
"""ftkit's warnings about gradients that bypass the model's wrapper."""


def check_reference(base: PortRun, reference: PortRun, repeated: PortRun) -> Iterator[Finding]:
    """Compare the undisturbed port with the unported script."""
    size_of_job = base.plan.groups * base.plan.ranks
    if any(update.world_size != size_of_job for update in reference.updates.values()):
        text = f"the reference has not run distributed: it has no process group of {size_of_job} processes"
        yield Finding(Gravity.INCONCLUSIVE, text)
        yield from check_habits(base)
        return
    if not reference.updates:
        yield Finding(
            Gravity.INCONCLUSIVE, "the check has seen no step of a torch optimizer in the reference"
        )
        yield from check_habits(base)
        return
    yield from _files(base, reference)
    yield from shared_samples(base, reference)
    if names := equal_streams(base) & equal_streams(reference, are_equal=False):
        text = f"all replicas draw the same random numbers from {listed(names)}, unlike the reference"
        yield Finding(Gravity.FAILED, text, advice.SEED)
    yield from _evaluation(base, reference)
    if miscounts(base):
        yield from compare_lengths(reference, base, advice.ITERATIONS)
    yield from _naming_world_size(base, reference, [*_training(base, reference, repeated)])


def _naming_world_size(base: PortRun, reference: PortRun, findings: list[Finding]) -> Iterator[Finding]:
    """Blame `WORLD_SIZE` if the script reads it, and a size differs by the number of replicas."""
    note = world_size_note(base)
    ours, theirs = map(_steady_update, (base, reference))
    sizes = {
        "a step's number of backward passes": (ours.num_backwards, theirs.num_backwards),
        "the number of rows in its first input": (len(ours.rows), len(theirs.rows)),
    }
    differences = [
        f"{name} is {own} instead of {usual}"
        for name, (own, usual) in sizes.items()
        if own and size_fix(own, usual, base.plan.groups)
    ]
    for finding in findings:
        if note and finding.verdict is Gravity.FAILED and (differences or finding.fix == advice.WORLD_SIZE):
            yield Finding(Gravity.FAILED, "; ".join([finding.text, *differences, note]), advice.VARIABLE)
            note = ""
        else:
            yield finding


def _steady_update(run: PortRun) -> Update:
    """Return the second update if there is one, because the record of the first includes the setup."""
    return run.updates.get((1, 0)) or next(iter(run.updates.values()))


def _files(base: PortRun, reference: PortRun) -> Iterator[Finding]:
    """Check that the replicas share files only if the reference's ranks do. The names may differ."""
    overwritten = [*overwritten_files(base)]
    if reference.error:  # It may have stopped before its ranks wrote their files.
        yield from (Finding(Gravity.NOT_COMPARED, one.text) for one in overwritten[:1])
        return
    if overwritten and not any(overwritten_files(reference)):
        yield from overwritten
        return
    ranks = base.plan.ranks
    ours, theirs = (files_of(run, ranks) for run in (base, reference))
    is_shared = theirs.keys() & files_of(reference, 0).keys()
    first = files_of(base, 0)
    paths = ours.keys() & first.keys()
    if not theirs:  # A file of the setup that only one replica writes may be a cache, built under a lock.
        alike = {NUMBER.sub("", path) for path in first}
        paths |= {path for path in ours if NUMBER.sub("", path) in alike} | files_of(base, ranks, 1).keys()
    if paths and not is_shared:
        text = f"every replica writes files such as {min(paths)}, unlike the reference's ranks"
        yield Finding(Gravity.FAILED, text, advice.WRITER)


def _training(base: PortRun, reference: PortRun, repeated: PortRun) -> Iterator[Finding]:
    """Compare the two scripts update by update."""
    noise = Noise()
    worst = 0.0
    num_rounded = 0
    is_comparable = True
    has_gradients = _has_averaged_gradients(reference)
    leading = GRADIENTS if has_gradients else WEIGHTS
    failed: set[str] = set()
    for pairs in walk(base, reference, repeated, noise):
        for update, usual in pairs:
            inputs = {
                BATCH: _batches(base, reference, usual, update, noise),
                _RATES: _rates(base, reference, usual, update, noise),
            }
            for name, findings in inputs.items():
                if name not in failed and (finding := next(findings, None)):
                    failed.add(name)
                    yield finding
            if is_comparable and not failed and _have_other_batches(usual, update):
                is_comparable = False
                yield Finding(
                    Gravity.INCONCLUSIVE, "the scripts draw different batches, so the weights differ"
                )
        if not (pairs and is_comparable):
            continue
        update, usual = pairs[0]
        errors = {} if failed else _errors(reference, pairs, has_gradients=has_gradients)
        for name, found in errors.items():
            value = update.trained[name]
            num_rounded += name == leading and 0 < found < _ROUNDING / 100
            if found <= _ROUNDING or noise.allows(name, value, usual.trained[name]):
                worst = max(worst, found)
                continue
            is_comparable = False
            text = f"step {update.step}: {difference(name, usual.trained[name], value)}"
            if num_rounded > SOON and found < GROSS:
                yield Finding(Gravity.INCONCLUSIVE, f"{text}, which rounding errors may have caused")
            elif not (update.is_indexed or (update.batch and usual.batch)):
                yield Finding(
                    Gravity.INCONCLUSIVE, f"{text}, but the check cannot see whether the batches do"
                )
            else:
                failed.add(name)
                yield next(_other_gradient(base, reference, usual, update, name, noise))
            break
        if failed:
            is_comparable = False
            yield Finding(
                Gravity.NOT_COMPARED, f"reference: the gradients and weights after step {update.step}"
            )
    has_batches = all(any(one.batch for one in run.updates.values()) for run in (base, reference))
    if not has_batches:
        yield Finding(Gravity.NOT_COMPARED, NO_BATCHES)
    verdict = Gravity.FAILED if repeated.length == base.length else Gravity.INCONCLUSIVE
    yield from compare_lengths(reference, base, length_fix(base), verdict)
    if not has_gradients:
        text = f"differences below {percent(GROSS)} in the updates from equal gradients"
        yield Finding(Gravity.NOT_COMPARED, f"{text}, because the reference's optimizer averages them")
    if noise.too_large & {BATCH, GRADIENTS} or worst > LIMIT:
        yield Finding(Gravity.INCONCLUSIVE, "the gradients vary too much between two undisturbed runs")
    elif is_comparable and not reference.error:
        results = ", gradients and weights" if has_gradients else " and gradients or changes of the weights"
        inputs_text = "rates, batches" if has_batches else "rates"
        text = f"reference: the {inputs_text}, random streams{results}, within {percent(worst)}"
        yield Finding(Gravity.COMPARED, text)


def _errors(
    reference: PortRun, pairs: list[tuple[Update, Update]], *, has_gradients: bool
) -> dict[str, float]:
    """Return the relative errors of the first process's gradients and weights in one update."""
    update, usual = pairs[0]
    if has_gradients:
        return {name: error(usual.trained[name], value) for name, value in update.trained.items()}
    found = _error_of_change(reference, usual, update)
    # Adam turns the rounding error of a zero gradient into a step.
    return {WEIGHTS: min(found, _error_of_mean(pairs)) if found < GROSS else found}


def _have_other_batches(usual: Update, update: Update) -> bool:
    return bool(update.batch and usual.batch) and update.batch[0] != usual.batch[0]


def _has_averaged_gradients(reference: PortRun) -> bool:
    """Return whether `.grad` holds the average. An optimizer that averages may leave anything there."""
    return not any(
        one.reduces_in_optimizer
        or error(one.trained.get(GRADIENTS, ""), other.trained.get(GRADIENTS, "")) > _ROUNDING
        for one, other in zip(reference.of_process(0), reference.of_process(1), strict=False)
    )


def _error_of_change(reference: PortRun, usual: Update, update: Update) -> float:
    """Return the error of the weights, relative to their change since their optimizer's first update.

    Relative to the weights themselves, any fine-tuning with a small rate would look right.
    """
    first = next(one for one in reference.of_process(0) if one.rates.keys() == usual.rates.keys())
    ours, theirs = update.trained[WEIGHTS], usual.trained[WEIGHTS]
    if first is usual:
        return error(theirs, ours)
    change = max(distance(first.trained[WEIGHTS], theirs), _LEAST_CHANGE * size(theirs))
    return distance(theirs, ours) / (change or 1)


def _error_of_mean(pairs: list[tuple[Update, Update]]) -> float:
    """Return the error of the port's gradient against the mean of the reference's. Sketches are linear."""
    mean = map(fmean, zip(*(usual.incoming for _, usual in pairs), strict=False))
    return error(Fingerprint("reference", tuple(mean)), Fingerprint("port", pairs[0][0].incoming))


def _evaluation(base: PortRun, reference: PortRun) -> Iterator[Finding]:
    """Check that the replicas do not all evaluate the part of the data that the reference gives to rank 0."""
    runs = [run.with_end(at) for run in (base, reference) for at in (0, base.plan.ranks)]
    for ours, other, first, second in zip(*runs, strict=False):
        shared = ours.evaluated & other.evaluated
        if shared and shared <= first.evaluated - second.evaluated and second.evaluated - other.evaluated:
            text = "all replicas evaluate only the data of the reference's first rank"
            yield failure(ours, text, advice.EVALUATION)


def _size_fix(base: PortRun, ours: float, theirs: float) -> str:
    """Blame the world size for a factor, unless the script has the right one, as it does in one group."""
    groups = base.plan.groups
    if groups == 1 or any(update.has_planned_size for update in base.updates.values()):
        return ""
    return size_fix(ours, theirs, groups, groups * base.plan.ranks)


def _repeats_first_batch(run: PortRun, update: Update) -> bool:
    return update.index > 0 and update.batch[:1] == run.updates[0, update.process].batch[:1]


def _other_batch(base: PortRun, reference: PortRun, usual: Update, update: Update) -> Finding:
    """Explain why the port has another batch than the reference."""
    text = f"{BATCH} differs"
    sizes = (len(update.dealt or update.samples), len(usual.samples))
    ours, theirs = ({s for one in run.updates.values() for s in one.samples} for run in (base, reference))
    if _repeats_first_batch(base, update):
        return failure(update, text, advice.SET_EPOCH)
    if _repeats_first_batch(reference, usual):
        return failure(update, text, advice.REPEATS_ORDER)
    if base.plan.groups > 1 and reads_unprepared_loader(base):
        return failure(update, text, advice.LOADER)
    # With several passes in a step, the records hold the samples of only some.
    is_one_pass = all(_steady_update(run).num_backwards <= 1 for run in (base, reference))
    if not update.index and is_one_pass and all(sizes) and sizes[0] != sizes[1]:
        return failure(
            update, f"{text}, with {sizes[0]} samples instead of {sizes[1]}", _size_fix(base, *sizes)
        )
    if base.has_ended and ours < theirs and 0 < len(ours) < 0.75 * len(theirs):
        text += f", and the port trains on {len(ours)} of the reference's {len(theirs)} samples"
        return failure(update, text, advice.ALL_DATA)
    return failure(update, text, advice.SAMPLER if ours == theirs and update.samples != usual.samples else "")


def _lacks_collectives(base: PortRun, reference: PortRun) -> bool:
    """Return whether the reference communicates more often in some update. The first includes the setup."""
    pairs = zip(base.of_process(0)[1:], reference.of_process(0)[1:], strict=False)
    return base.plan.groups > 1 and any(ours.num_collectives < one.num_collectives for ours, one in pairs)


def _batches(
    base: PortRun, reference: PortRun, usual: Update, update: Update, noise: Noise
) -> Iterator[Finding]:
    """Compare the batches of the reference's update `usual` with the port's."""
    if _have_other_batches(usual, update) and update.is_indexed and BATCH not in noise.too_large:
        yield _other_batch(base, reference, usual, update)
    if usual.batch and not update.batch and any(one.batch for one in base.updates.values()):
        yield failure(update, "no layer in training mode has received a batch, unlike in the reference")
    is_recorded = update.batch and usual.batch and not (update.unrecorded or usual.unrecorded)
    if is_recorded and len(update.batch) != len(usual.batch) and update.index == 0:
        text = f"the number of inputs is {len(update.batch)} instead of {len(usual.batch)}"
        yield failure(update, text, _size_fix(base, len(update.batch), len(usual.batch)))


def _rates(
    base: PortRun, reference: PortRun, usual: Update, update: Update, noise: Noise
) -> Iterator[Finding]:
    """Compare their learning rates."""
    # The port may use another class of optimizer, if that of the reference communicates.
    planned = {name.rpartition("'s ")[2]: rate for name, rate in usual.rates.items()}
    for name, rate in update.rates.items():
        if (expected := planned.get(name.rpartition("'s ")[2], "absent")) != rate:
            text = difference(name, expected, rate)
            if _lacks_collectives(base, reference):
                yield from lost_average(base, update, text, noise)
            fix = "" if expected == "absent" else _rate_fix(base, update, float(rate), float(expected))
            yield failure(update, text, fix)


def _rate_fix(base: PortRun, update: Update, ours: float, theirs: float) -> str:
    if update.miscounts:
        return advice.ITERATIONS
    # Only Accelerate changes the pace of a prepared scheduler.
    if update.index and update.framework == "accelerate" and lacks_scheduler(update):
        return advice.SCHEDULER
    return length_fix(base) if update.index else _size_fix(base, ours, theirs)


def _other_gradient(
    base: PortRun, reference: PortRun, usual: Update, update: Update, name: str, noise: Noise
) -> Iterator[Finding]:
    """Explain why the port computes another gradient than the reference does from the same batch."""
    ours, theirs = update.trained[name], usual.trained[name]
    text = difference(name, theirs, ours)
    if update.index == 0 and error(usual.trained[WEIGHTS], update.trained[WEIGHTS]) > 5 * GROSS:
        yield failure(
            update,
            "the initial weights differ",
            advice.MODEL_SEED if update.model_seed != usual.model_seed else "",
        )
    if update.num_clips and any(map(_AVERAGES_LATE.search, base.warnings)):
        yield failure(update, text, advice.WRAPPER)
    is_local = name == GRADIENTS and _lacks_collectives(base, reference)
    if is_local and any(one.combines_in_replica for one in base.of_process(0)[update.index :][:2]):
        cause = "before the backward pass, a collective of torch.distributed has covered only one replica"
        yield failure(update, f"{text}; {cause}", advice.ALL_REDUCE)
    if is_local:
        yield from lost_average(base, update, text, noise)
    is_multiple = abs(size(ours) - size(theirs)) > 0.9999 * distance(ours, theirs)
    if is_multiple and name == GRADIENTS and update.index == 0:
        yield failure(
            update,
            f"{name} is {size(ours) / (size(theirs) or 1):.3g} times the reference's",
            _size_fix(base, size(ours), size(theirs)),
        )
    combines = any(one.combines_tensors for one in reference.of_process(0)[1:3])
    is_replaced = any(one.num_gathered for one in base.updates.values())
    yield failure(update, text, advice.ALL_REDUCE if is_local and combines and not is_replaced else "")
