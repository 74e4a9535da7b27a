"""Decide which files of a checkpoint directory may be deleted."""

from __future__ import annotations

from ftkit.checkpoint.catalog import Catalog, Checkpoint
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.manifest import step_of


def expendable(catalog: Catalog, keep: int, lineage: Lineage | None) -> dict[str, list[str]]:
    """Return the files that may be deleted in order to keep only the newest `keep` good checkpoints.

    The result maps each folder to a list of file names. With a `lineage`, it names only what that lineage
    owns.

    Nothing is deleted before a good checkpoint has reached its step. A folder without a manifest may belong
    to a checkpoint that is still being written, so it needs a good checkpoint of a later step.
    """
    if not keep and catalog.is_tidy():
        return {}
    catalog.refuse_newer_format()  # Its manifest may refer to any shard.
    owned = [one for one in catalog.checkpoints if lineage is None or lineage.owns(one)]
    newest = next((one.step for one in owned if not one.problem), None)
    if newest is None:
        return {}
    old = [one.name for one in reversed(_surplus(owned, keep)) if one.step <= newest]
    abandoned = [
        name
        for name in catalog.folders
        if catalog.find(name) is None
        and step_of(name) < newest
        and (lineage is None or lineage.owns_folder(name))
    ]
    return catalog.unneeded([*old, *abandoned], [one for one in catalog.checkpoints if one.name not in old])


def _surplus(checkpoints: list[Checkpoint], keep: int) -> list[Checkpoint]:
    """Return the checkpoints beyond the newest `keep`. Damaged checkpoints do not count towards `keep`."""
    good = [index for index, one in enumerate(checkpoints) if not one.problem]
    return checkpoints[good[keep - 1] + 1 :] if 0 < keep <= len(good) else []
