"""Check the runs without a fault, by comparing their replicas with each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.common import (
    equal_streams,
    miscounts,
    overwritten_files,
    private_values,
    samples_by_epoch,
    shared_samples,
    world_size_note,
)
from ftkit.portcheck.findings import Finding, Gravity, failure, listed
from ftkit.portcheck.noise import distance
from ftkit.portcheck.records import (
    AGAIN,
    GRADIENTS,
    WEIGHTS,
    PortRun,
    Update,
)


def check_alone(base: PortRun) -> Iterator[Finding]:
    """Check the undisturbed run by itself."""
    ranks = base.plan.ranks
    first, second = (base.with_end(at) for at in (0, ranks))
    yield from _loops(base)
    is_shared = False
    for one, other in zip(first, second, strict=False):
        differs = distance(one.trained.get(WEIGHTS, ""), other.trained.get(WEIGHTS, ""))
        if is_shared and differs and one.trained and other.trained:
            is_averaged = one.trained.get(GRADIENTS) == other.trained.get(GRADIENTS)
            fix = advice.ALL_CHANGE if one.num_writer_queries or one.framework else advice.ALIKE
            yield failure(one, "the weights begin to differ between the replicas", fix if is_averaged else "")
        is_shared = not differs
        if one.num_plateau_steps and one.state and not any("num_bad_epochs" in name for name in one.state):
            yield failure(one, "a ReduceLROnPlateau is not in the state", advice.SCHEDULER)
        # A scale first grows after 2,000 steps, so no run of the check may show that it was lost.
        if one.has_plain_scaler and one.state and not any("_growth_tracker" in name for name in one.state):
            yield failure(one, "a GradScaler is not in the state", advice.SCALER)
    if own := (_changed(first) - _changed(second)) & private_values(base):
        yield Finding(Gravity.FAILED, f"only the writer changes {listed(own)}", advice.ALL_CHANGE)
    # The job heals such a replica in every run alike, so no comparison shows it.
    if diverged := [update for update in (*first, *second) if update.has_diverged]:
        yield failure(diverged[0], "the replicas' rates or weights differ without a fault", advice.ALIKE)
    if not base.plan.has_reference:
        yield from check_habits(base)
    for what in sorted({what for update in base.updates.values() for what in update.unrecorded}):
        yield Finding(Gravity.NOT_COMPARED, f"{what}, which the check could not read")
    if note := world_size_note(base):
        fix = advice.worded(advice.WORLD_SIZE, first[0].framework)
        yield Finding(Gravity.NOT_COMPARED, f"{note}; if it sizes a batch or a rate by that, {fix}")
    if first[0].own_plan not in (0, size := base.plan.groups * ranks):
        text = f"planned_world_size={first[0].own_plan}, because the check has planned for its {size} ranks"
        yield Finding(Gravity.NOT_COMPARED, text)
    if not base.has_ended:
        text = f"the script has not ended within {base.plan.limit} steps; use less data or more --steps"
        yield Finding(Gravity.INCONCLUSIVE, text)
    if names := ", ".join(sorted({name for update in first for name in update.harmful})):
        text = f"if you train with {names}, see 'Data and loss libraries' in docs/porting.md"
        yield Finding(Gravity.NOT_COMPARED, text)
    if any(update.has_own_buffers for update in first):
        text = (
            "the loss of a replica's own buffers: the check restores them, but a real restart takes a peer's"
        )
        yield Finding(Gravity.NOT_COMPARED, text)
    if AGAIN in base.signals:
        yield Finding(Gravity.NOT_COMPARED, "the trainings after the first one")
    if not base.plan.has_reference:
        equal = ", although the replicas draw equal random numbers" if equal_streams(base) else ""
        yield Finding(Gravity.NOT_COMPARED, f"the port with its original (--reference){equal}")
    # Only samples that return in another epoch prove that augmentation or padding does not disguise them.
    seen = [one | other for one, other in samples_by_epoch(base, base)]
    if first[0].has_loader and len(seen) > 1 and 3 * len(seen[0] & seen[1]) > min(map(len, seen[:2])):
        yield Finding(Gravity.COMPARED, "undisturbed: the replicas' samples in an epoch")
    elif first[0].has_loader and base.plan.groups > 1:
        text = "the replicas' samples in an epoch, because they do not return unchanged, once per epoch"
        yield Finding(Gravity.NOT_COMPARED, text)


def check_habits(base: PortRun) -> Iterator[Finding]:
    """Check for what is a mistake unless the original does it too, where no run of the original can tell."""
    yield from overwritten_files(base)
    if base.with_end(0)[0].has_loader:
        yield from shared_samples(base)


def _loops(base: PortRun) -> Iterator[Finding]:
    updates = base.with_end(0)
    if passes := [update for update in updates if update.divides_evaluation]:
        text = "a prepared loader has divided its batches in a pass without training"
        # Otherwise that pass may collect the training data, as the rollouts of PPO do.
        if any(update.num_draws and not update.divides_evaluation for update in updates[1:-1]):
            yield failure(passes[0], text, advice.VALIDATION)
        yield Finding(Gravity.NOT_COMPARED, f"{text}; if that pass validates, {advice.VALIDATION}")
    if miscounts(base):
        text = 'the number of iterations, because manager.steps() counts updates without count="iterations"'
        yield Finding(Gravity.NOT_COMPARED, text)


def _changed(updates: list[Update]) -> set[str]:
    """Return the names of the registered values that have changed in one process since its first update."""
    counts = Counter(
        name for name, _ in {item for one in updates[1:] for item in (one.state | one.own).items()}
    )
    return {name for name, count in counts.items() if count > 1}


def check_repeat(base: PortRun, run: PortRun) -> Iterator[Finding]:
    """Check that a second undisturbed run can measure the noise. The other runs report that noise."""
    if run.length != base.length and not run.error:
        text = f"the script has made {base.length} steps before, so its seeds or files are not under control"
        yield Finding(Gravity.INCONCLUSIVE, text)
