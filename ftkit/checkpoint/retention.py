"""Decide which files of a checkpoint directory may be deleted."""

from __future__ import annotations

from ftkit.checkpoint.catalog import Catalog, Checkpoint
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.manifest import step_of


def expendable(catalog: Catalog, keep: int, lineage: Lineage | None) -> dict[str, list[str]]:
    """Return the files that may be deleted in order to keep only the newest `keep` good checkpoints.

    The result maps each folder to a list of file names. With a `lineage`, it names only what that lineage
    owns.

    Nothing is deleted before an intact checkpoint has reached its step. A folder without a manifest may
    belong to a checkpoint that is still being written, so it needs one of a later step.
    """
    if not keep and catalog.is_tidy():
        return {}
    catalog.refuse_newer_format()  # Its manifest may refer to any shard.
    owned = [one for one in catalog.checkpoints if lineage is None or lineage.owns(one)]
    newest = next((one.step for one in owned if not one.problem), None)
    if newest is None:
        return {}
    old = [one.name for one in reversed(_surplus(owned, keep) if keep else []) if one.step <= newest]
    abandoned = [
        name
        for name in catalog.folders
        if catalog.find(name) is None
        and step_of(name) < newest
        and (lineage is None or lineage.owns_folder(name))
    ]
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
