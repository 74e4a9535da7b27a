"""Find the checkpoints that a job may start from: those in `checkpoint_dir`, or else in `resume_from`."""

from __future__ import annotations

from ftkit.checkpoint.lineage import Lineage, refuse_to_choose
from ftkit.checkpoint.manifest import FOLDER
from ftkit.checkpoint.store import Checkpoint, CheckpointStore
from ftkit.errors import ConfigError


def open_source(own: CheckpointStore, resume_from: str | None) -> CheckpointStore | None:
    """Return a read-only store for `resume_from`, or None if that setting is not given.

    `own` is the store for `checkpoint_dir`.

    Raises:
        ConfigError: `checkpoint_dir` is the folder of one checkpoint, or `resume_from` could never apply.
    """
    own.locate()
    if FOLDER.fullmatch(own.location.rpartition("/")[2]):
        raise ConfigError(
            f"checkpoint_dir={own.url} is the folder of a single checkpoint. To resume from the newest "
            "checkpoint, pass the directory that contains this folder. To resume from this one, pass it as "
            "resume_from, together with a new checkpoint_dir"
        )
    source = None if resume_from is None else CheckpointStore.for_reading(resume_from)
    if source is not None and source.location == own.location:
        raise ConfigError(
            f"resume_from points into the checkpoint_dir {own.url}, where the job always continues from the "
            "newest checkpoint. To go back to an earlier one, also set a new checkpoint_dir"
        )
    return source


def choose(store: CheckpointStore) -> Checkpoint | None:
    """Return the checkpoint that a job would continue from. It is damaged only if all of them are.

    Raises:
        CheckpointDirInUse: the checkpoints belong to several trainings.
    """
    readable = [one for one in store.checkpoints() if one.manifest is not None]
    newest = min(readable, key=lambda one: (bool(one.problem), bool(one.non_finite)), default=None)
    if newest is not None and (foreign := Lineage.after(newest, run=-1).foreign(readable)):
        raise refuse_to_choose(newest, foreign, store.url)
    return newest
