"""Read from the records what the comparisons of several kinds of runs need."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from itertools import groupby

from ftkit.portcheck import advice
from ftkit.portcheck.findings import Finding, Gravity, failure, listed
from ftkit.portcheck.noise import Noise, distance
from ftkit.portcheck.records import (
    BATCH,
    SAVES,
    UNREGISTERED,
    Fingerprint,
    PortRun,
    Update,
    Values,
)

GROSS = 0.1
"""Noise that crosses a threshold, as in a ReLU, causes a sudden error, but rarely one of this size."""
SOON = 3
"""A difference within this many updates after a fault is not taken for such an accident."""
_OVERLAP = 6
"""How many samples two replicas must share before chance is ruled out."""
NO_BATCHES = "the batches, which reach no layer as a positional argument"
LATER = "the input of a later layer"
NUMBER = re.compile(r"[-\d.]+")
STATISTICS = re.compile(r".*\b(running_mean|running_var|num_batches_tracked)")


def values_of(update: Update) -> Values:
    """Return all values of an update, with likely causes before their effects."""
    inputs = {BATCH: Fingerprint(str(update.batch[:1])), LATER: Fingerprint(str(update.batch[1:]))}
    return {**update.rates, **update.state, **update.own, **inputs, **update.trained}


def private_values(base: PortRun, until: float = math.inf) -> set[str]:
    """Return the names of the registered values that differ between the replicas of the undisturbed run."""
    return {
        name
        for one, other in zip(base.of_process(0), base.of_process(base.plan.ranks), strict=False)
        for name, value in (one.state | one.own if one.index <= until else {}).items()
        if distance(value, (other.state | other.own).get(name, value)) and name not in (SAVES, UNREGISTERED)
    }


def lost_average(base: PortRun, update: Update, text: str, noise: Noise) -> Iterator[Finding]:
    """Blame the values that the replicas did not share. BatchNorm's statistics do not affect training."""
    private = private_values(base, update.index) - noise.too_large
    if names := {name for name in private if not STATISTICS.fullmatch(name)}:
        is_tensor = any(
            isinstance(base.updates[update.index, 0].state.get(name), Fingerprint) for name in names
        )
        text = f"the replicas differ in {listed(names)}, and then {text}"
        yield failure(update, text, advice.ALL_REDUCE if is_tensor else advice.METRIC)


def files_of(run: PortRun, process: int, since: int = 0) -> dict[str, bool]:
    """Return `Update.written` for all updates of a process from an index on, and for its end."""
    updates = run.with_end(process)
    return {path: keeps for one in updates if one.index >= since for path, keeps in one.written.items()}


def compare_lengths(
    usual: PortRun, run: PortRun, fix: str, verdict: Gravity = Gravity.FAILED
) -> Iterator[Finding]:
    """Compare the numbers of updates of two runs."""
    if run.length != usual.length and not (run.error or usual.error) and (run.has_ended or usual.has_ended):
        ours, theirs = (one.length if one.has_ended else f"{one.length} or more" for one in (run, usual))
        yield Finding(verdict, f"the number of optimizer steps is {ours} instead of {theirs}", fix)


def samples_by_epoch(base: PortRun, run: PortRun, field: str = "samples") -> Iterator[list[set[int]]]:
    """Yield the samples of two replicas in each epoch, unless a replica repeats its own samples."""
    replicas = [run.of_process(process) for process in (0, base.plan.ranks)]
    for _, updates in groupby(base.of_process(0), lambda update: update.epoch):
        indices = {update.index for update in [*updates][:-2]}  # The last steps may hold padding.
        pair = [
            [one for update in own if update.index in indices for one in getattr(update, field)]
            for own in replicas
        ]
        if all(len(set(own)) == len(own) >= _OVERLAP for own in pair):
            yield [*map(set, pair)]


def overlap(base: PortRun, run: PortRun, field: str = "samples") -> int | None:
    """Return how many samples two replicas share in an epoch, or None if the records do not show that."""
    return max((len(first & second) for first, second in samples_by_epoch(base, run, field)), default=None)


def shared_samples(base: PortRun, reference: PortRun | None = None) -> Iterator[Finding]:
    """Check that the replicas divide the samples of each epoch, unless the reference's ranks do not."""
    count = overlap(base, base) or 0
    if count < _OVERLAP:
        return
    text = f"two replicas train on {count} equal samples in one epoch"
    if reference is not None:
        field = "rows" if overlap(base, reference) is None else "samples"
        ours = overlap(base, base, field) or 0
        theirs = overlap(base, reference, field)
        if theirs is None or ours < _OVERLAP:
            yield Finding(
                Gravity.NOT_COMPARED, f"{text}, and the check cannot see whether the reference's do"
            )
            return
        if 4 * theirs >= ours:  # The two scripts may draw other random orders.
            return
    if any(update.reads_lanes for update in base.updates.values()):
        fix = advice.OWN_PART
    else:
        fix = advice.SAME_DATA if base.updates[0, 0].num_draws else advice.LOADER
    yield Finding(Gravity.FAILED, text, fix)


def overwritten_files(run: PortRun) -> Iterator[Finding]:
    """Check that no two replicas replace the same file in the loop or after it."""
    for one, other in zip(run.with_end(0), run.with_end(run.plan.ranks), strict=False):
        for path in sorted(one.written.keys() & other.written.keys()):
            # A shared log, or a file of the setup, may be meant for all. Only the reference can tell.
            if one.index and not one.written[path]:
                yield failure(one, f"several replicas write {path}", advice.WRITER)


def world_size_note(base: PortRun) -> str:
    """Say where the script has read `WORLD_SIZE`, if that variable does not count the job's ranks."""
    plan = base.plan
    place = next(filter(None, (update.reads_world_size for update in base.of_process(0))), "")
    if not place or plan.groups == 1:
        return ""
    size = plan.groups * plan.ranks
    return f"the script reads WORLD_SIZE in {place}, which counts {plan.ranks} of the job's {size} ranks"


def equal_streams(run: PortRun, *, are_equal: bool = True) -> set[str]:
    """Return the generators from which many steps draw, and that are equal on two replicas, or differ."""
    first = run.of_process(0)
    second = run.of_process(run.plan.ranks)
    # The check's own seeds soon hide the script's.
    return {
        name
        for one, other in zip(first[1:2], second[1:2], strict=False)
        for name, stream in one.streams.items()
        if (stream == other.streams.get(name)) == are_equal
        and 3 * sum(name in update.drawn for update in first) > len(first)
    }


def walk(
    base: PortRun, run: PortRun, repeated: PortRun, noise: Noise
) -> Iterator[list[tuple[Update, Update]]]:
    """Yield the pairs of updates of all processes, index by index, and measure the noise on the way."""
    for _, keys in groupby(sorted(base.updates), lambda key: key[0]):
        pairs = []
        for key in keys:
            usual = base.updates[key]
            update = run.updates.get(key)
            is_early = update is not None and update.step < run.plan.fault_step
            for other in (repeated.updates.get(key), update if is_early else None):
                noise.add(values_of(usual), values_of(other or usual))
            pairs += [(usual, update)] if update else []
        yield pairs


def lacks_scheduler(update: Update) -> bool:
    """Return whether the script has a scheduler that is not in the state."""
    return update.has_scheduler and not any("last_epoch" in name for name in update.state)


def data_fix(update: Update) -> str:
    """Return the fix for repeated batches, unless they come from a prepared loader."""
    if update.num_draws:
        return ""
    return (
        advice.LOADER if update.is_indexed else advice.ITERATOR_OR_SEED if update.drawn else advice.ITERATOR
    )


def miscounts(base: PortRun) -> bool:
    """Return whether `manager.steps` has counted other numbers than `range` would."""
    return any(update.miscounts for update in base.updates.values())
