"""Write the Trainer's checkpoints in a crash-safe way, and find the checkpoints to resume from."""

from __future__ import annotations

import json
import logging
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME

from ftkit import migrations
from ftkit.checkpoint.limits import LEAST_S, limited, request
from ftkit.checkpoint.store import CheckpointStore
from ftkit.data.proxy import patched
from ftkit.errors import FtkitError
from ftkit.preparation.group import shared_folder
from ftkit.preparation.saving import UNFINISHED, copy_missing, numbered, unfinished, with_older

logger = logging.getLogger(__name__)

_POSITION = "ftkit.json"
"""The file in a checkpoint that holds the manager's step and the position in the data."""

_PREFIX = "checkpoint-"


def folder_of(args: Any, step: int) -> Path:
    """Return the folder in which the Trainer puts the checkpoint of a step."""
    return Path(args.output_dir, f"{_PREFIX}{step}")


def is_finished(folder: Path) -> bool:
    """Return whether a checkpoint was written completely."""
    return (folder / TRAINER_STATE_NAME).exists() and not (folder / UNFINISHED).exists()


def _backup_of(folder: Path) -> Path:
    """Return the path of the backup for a checkpoint folder.

    The Trainer may save the same step twice. The first checkpoint is kept at this path until the second is
    complete.
    """
    return folder.with_name(f".previous-{folder.name}")


def write(trainer: Any, save: Callable[[], None], position: dict[str, Any]) -> None:
    """Write the checkpoint of the current step with `save`. All ranks of one replica must call this."""
    with shared_folder(_replaced(trainer, position)), patched(trainer.args, save_total_limit=None):
        save()


@contextmanager
def _replaced(trainer: Any, position: dict[str, Any]) -> Iterator[Path]:
    """Yield the folder for the current step's checkpoint, and only afterwards delete older checkpoints."""
    args = trainer.args
    folder = folder_of(args, trainer.state.global_step)
    backup = _backup_of(folder)
    limit = args.save_total_limit
    if is_finished(folder):
        shutil.rmtree(backup, ignore_errors=True)
        try:
            folder.rename(backup)
        except OSError:  # a mounted bucket cannot rename a folder
            with unfinished(backup):
                copy_missing(folder, backup)
    with unfinished(folder):
        (folder / _POSITION).write_text(
            json.dumps(migrations.TRAINER_POSITION.stamp(position)), encoding="utf-8"
        )
        yield folder
        copy_missing(backup, folder)  # a callback may have added files after the earlier save
    shutil.rmtree(backup, ignore_errors=True)
    if limit is not None and limit > 0:
        _rotate(folder, limit, trainer.state.best_model_checkpoint)


def _rotate(newest: Path, limit: int, best: str | None) -> None:
    """Delete old and unfinished checkpoints, so that at most `limit` remain.

    The newest and the best checkpoint are always kept, even if `limit` is 1.
    """
    kept = {newest} if best is None else {newest, Path(best)}
    folders = numbered(newest.parent, _PREFIX).values()
    # The Trainer also goes by age, so that the checkpoints of an earlier, longer run are deleted first.
    for folder in sorted(folders, key=lambda path: int(path.stat().st_mtime), reverse=True):
        if is_finished(folder) and len(kept) < limit:
            kept.add(folder)
        if folder not in kept:
            (folder / TRAINER_STATE_NAME).unlink(missing_ok=True)  # a half-deleted one is not resumed
            shutil.rmtree(folder, ignore_errors=True)
            shutil.rmtree(_backup_of(folder), ignore_errors=True)


@limited(LEAST_S)
def candidates(given: Any, output_dir: str) -> list[Path]:
    """Return the complete checkpoints to try for `resume_from_checkpoint=given`, with the newest first.

    If `given` is True and no checkpoint exists, the list is empty. This is not an error, because a job runs
    the same script on its first start and on every restart.

    Raises:
        ValueError: the given folder does not exist.
        StorageError: the folder's mount does not answer.
    """
    if not given:
        return []
    if given is True:
        parent = Path(output_dir)
        steps = {*numbered(parent, _PREFIX), *numbered(parent, _backup_of(Path(_PREFIX)).name)}
        folders = [parent / f"{_PREFIX}{step}" for step in sorted(steps, reverse=True)]
    elif request(f"find {given}", Path(given).is_dir) or _backup_of(Path(given)).is_dir():
        folders = with_older(Path(given))
    else:
        raise ValueError(f"resume_from_checkpoint: the folder {given} does not exist")
    found = []
    for folder in folders:
        usable = [path for path in (folder, _backup_of(folder)) if is_finished(path)]
        if not usable:
            logger.warning("skipping the checkpoint %s, which is incomplete", folder)
        found += usable[:1]
    if not found:
        logger.warning(
            "there is no checkpoint to resume from, so this replica will receive the training state from a "
            "peer or start at step 0"
        )
    return found


def stamp(checkpoint_dir: str | None) -> dict[str, Any]:
    """Return the entries of the position by which `newer_than_own` recognizes this job's checkpoints."""
    if checkpoint_dir is None:
        return {}
    return {"checkpoint_dir": CheckpointStore(checkpoint_dir).location, "time": time.time()}


def newer_than_own(checkpoint_dir: str | None, args: Any) -> list[Path]:
    """Return the Trainer's checkpoints that this job has written since the newest one in `checkpoint_dir`.

    `output_dir` may also hold the checkpoints of other trainings, which must not be resumed unasked. None is
    returned after a final checkpoint, because the next call of `train` has written them, or after NaN.
    """
    if checkpoint_dir is None or args.save_only_model:
        return []
    found: list[Path] = []
    # The manager reports a storage that fails.
    with suppress(FtkitError, OSError, ValueError), limited(LEAST_S):
        store = CheckpointStore(checkpoint_dir)
        own = next((one for one in store.checkpoints() if not one.problem), None)
        if own is None or own.non_finite or own.info.get("reason") == "final":
            return []
        for folder in numbered(Path(args.output_dir), _PREFIX).values():
            position = (read_position(folder) if is_finished(folder) else None) or {}
            is_ours = position.get("checkpoint_dir") == store.location and position["time"] > own.time
            if is_ours and position["manager"]["step"] > own.step:
                found.append(folder)
    return found


def read_position(folder: Path) -> dict[str, Any] | None:
    """Read the step number and the data position that ftkit has stored in a checkpoint.

    Return None if the checkpoint was written without ftkit.
    """
    path = folder / _POSITION
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else None
