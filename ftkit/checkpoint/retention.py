"""Decide which files of a checkpoint directory may be deleted."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from ftkit.checkpoint.catalog import Catalog, Checkpoint
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.manifest import step_of

KEEP_EVERY: Final = "keep_every"
"""The key under which a manifest's `info` holds the setting `checkpoint_keep_every`."""
SPANS_S: Final = (60, 600, 3600)
"""How far back a job with frequent checkpoints can go, roughly. Each span keeps up to two checkpoints."""


def expendable(
    catalog: Catalog, keep: int, keep_every: int, lineage: Lineage | None, *, keeps_older: bool = False
) -> dict[str, list[str]]:
    """Return the files that may be deleted in order to keep only the newest `keep` good checkpoints.

    The result maps each folder to a list of file names. With a `lineage`, it names only what that lineage
    owns.

    Nothing is deleted before an intact checkpoint has reached its step. A folder without a manifest may
    belong to a checkpoint that is still being written, so it needs one of a later step.
    """
    catalog.refuse_newer_format()  # Its manifest may refer to any shard.
    owned = [one for one in catalog.checkpoints if lineage is None or lineage.owns(one)]
    newest = next((one for one in owned if not one.problem), None)
    if newest is None:
        return {}
    surplus = _surplus(owned, keep) if keep else []
    way_back = _way_back(owned) if keeps_older else set()
    spared = way_back | _milestones(owned, keep_every)
    old = [one.name for one in reversed(surplus) if one.step <= newest.step and one.name not in spared]
    complete = {one.name for one in catalog.checkpoints}
    abandoned = [
        name
        for name in catalog.folders
        if name not in complete
        and step_of(name) < newest.step
        and (lineage is None or lineage.owns_folder(name))
    ]
    if not (old or abandoned):
        return {}
    # A checkpoint may have been damaged since it was last read. Those that make another one expendable are
    # therefore read again: the newest ones, and the one before it, whose place as a milestone it would take.
    evidence = {newest.name, *old, *way_back}
    evidence |= {one.name for one in owned if keep} - {one.name for one in surplus}
    good = sorted((one.name for one in owned if one.is_good), key=step_of)
    evidence.update(before for before, name in pairwise(good) if name in old)
    if catalog.refresh(evidence):
        return expendable(catalog, keep, keep_every, lineage, keeps_older=keeps_older)
    return catalog.unneeded([*old, *abandoned], [one for one in catalog.checkpoints if one.name not in old])


def _surplus(checkpoints: list[Checkpoint], keep: int) -> list[Checkpoint]:
    """Return the checkpoints beyond the newest `keep` good ones.

    Damaged and non-finite checkpoints never displace a good one. Non-finite ones take the places that are
    left, and the newest of them stays in any case, in case its values are harmless after all.
    """
    good = [index for index, one in enumerate(checkpoints) if one.is_good]
    end = good[keep - 1] + 1 if keep <= len(good) else len(checkpoints)
    non_finite = [one for one in checkpoints[:end] if one.non_finite]
    return [*non_finite[max(1, keep - len(good)) :], *checkpoints[end:]]


def _way_back(checkpoints: list[Checkpoint]) -> set[str]:
    """Return the first good checkpoint of the last two minutes that have one, and likewise for each span."""
    names: set[str] = set()
    for span_s in SPANS_S:
        first = {one.time // span_s: one.name for one in checkpoints if one.is_good}  # The oldest comes last.
        names.update([*first.values()][:2])
    return names


def _milestones(checkpoints: list[Checkpoint], keep_every: int) -> set[str]:
    """Return the name of the first good checkpoint at or after each multiple of `keep_every` steps.

    The value that a checkpoint has recorded applies too, so a restart without the setting deletes no
    milestone.
    """
    names = set()
    before = 0
    for one in sorted((one for one in checkpoints if one.is_good), key=lambda one: one.step):
        for every in (keep_every, one.info.get(KEEP_EVERY)):
            if isinstance(every, int) and every > 0 and one.step // every > before // every:
                names.add(one.name)
        before = one.step
    return names
