"""Keep a crash from damaging the checkpoints that a framework writes, and find older ones to fall back on.

A framework that can be told where to write uses `staged`. The Hugging Face Trainer chooses the folder itself
and records that path in its files, so it writes in place, inside `unfinished`.

A mounted bucket may be unable to rename anything or to change a file's metadata. This module therefore marks
a state by creating a file, and copies the bytes of a file that it cannot rename.

docs/limits.md lists the cases in which a crash can still damage a checkpoint.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from ftkit.checkpoint.limits import request
from ftkit.errors import FtkitError

logger = logging.getLogger(__name__)

UNFINISHED = "unfinished"
"""The file that marks a folder while a checkpoint is written into it in place."""

_STAGING = ".ftkit-writing-"
"""The prefix of a subfolder that receives the files of one save."""

_COMPLETE = ".ftkit-complete"
"""The file that marks a staging folder whose files are all written, and must all be moved."""

_RENAMED = ".ftkit-written-"
"""The prefix to which earlier releases renamed a complete staging folder, instead of marking it."""

_ABANDONED_AFTER_S = 3600.0
"""The time in seconds after which the writer of an unchanged staging folder is assumed to be dead."""

_CANNOT_RENAME = (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV)


@contextmanager
def staged(folder: Path, writer: str, *, together: bool) -> Iterator[Path]:
    """Yield an empty staging folder, whose files are moved into `folder` when the context exits.

    A crash inside the context leaves the old files unchanged. Files in `folder` that the save does not
    overwrite are kept.

    Args:
        folder: the destination.
        writer: a name that no other live process uses.
        together: whether the files are valid only as a set. `folder_to_load` then still finds the whole set
            after a crash between two moves. Only one replica at a time should pass True.
    """
    if together:
        for complete in _complete_in(folder):
            _move_files(complete, may_copy=True)  # otherwise it would later overwrite the new files
    prefix = f"{_STAGING}{quote(writer, safe='')}+"
    _delete_abandoned(folder, prefix)
    staging = folder / f"{prefix}{uuid.uuid4().hex}"
    staging.mkdir(parents=True)
    try:
        yield staging
        _flush(staging)
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise
    if together:
        (staging / _COMPLETE).write_bytes(b"")
    _move_files(staging, may_copy=True)


def folder_to_load(folder: Path) -> Path:
    """Finish any save into `folder` that has written all its files, and return the folder to load from.

    Several replicas may call this at the same time, also while the writer is alive. They cannot all copy to
    the same file, so the result is the staging folder itself if its files cannot be renamed.
    """
    return next((path for path in _complete_in(folder) if not _move_files(path, may_copy=False)), folder)


@contextmanager
def unfinished(folder: Path) -> Iterator[None]:
    """Mark `folder` with the file `UNFINISHED` until the context has exited without an error."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / UNFINISHED).write_bytes(b"")
    yield
    _flush(folder)
    (folder / UNFINISHED).unlink(missing_ok=True)


def copy_missing(source: Path, folder: Path) -> None:
    """Copy those files below `source` that `folder` lacks."""
    for path, target in _destinations(source, folder):
        if not target.exists():
            shutil.copyfile(path, target)


def _complete_in(folder: Path) -> list[Path]:
    return [*folder.glob(f"{_RENAMED}*"), *(path.parent for path in folder.glob(f"{_STAGING}*/{_COMPLETE}"))]


def _move_files(staging: Path, *, may_copy: bool) -> bool:
    """Move the files of a staging folder into its parent. Return False if that needs a forbidden copy."""
    for path, target in _destinations(staging, staging.parent):
        try:
            with suppress(FileNotFoundError):  # another replica has moved it
                path.replace(target)
        except OSError as error:
            if error.errno not in _CANNOT_RENAME:
                raise
            if not may_copy:
                return False
            shutil.copyfile(path, target)
    (staging / _COMPLETE).unlink(missing_ok=True)  # first, because the folder is about to lose its files
    shutil.rmtree(staging, ignore_errors=True)
    return True


def _delete_abandoned(folder: Path, own_prefix: str) -> None:
    """Delete the incomplete staging folders of this writer's earlier crashes, and all old ones."""
    for staging in folder.glob(f"{_STAGING}*"):
        with suppress(OSError):  # its writer has just finished
            age = time.time() - max(path.stat().st_mtime for path in (staging, *_files(staging)))
            is_abandoned = staging.name.startswith(own_prefix) or age > _ABANDONED_AFTER_S
            if is_abandoned and not (staging / _COMPLETE).exists():
                shutil.rmtree(staging)


def _files(folder: Path) -> list[Path]:
    return [Path(root, name) for root, _, names in os.walk(folder) for name in names if name != _COMPLETE]


def _destinations(source: Path, folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each file below `source` with its place below `folder`, and create that place's directory."""
    for path in _files(source):
        target = folder / path.relative_to(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        yield path, target


def _flush(folder: Path) -> None:
    """Write the files below `folder` to disk, before they replace an older checkpoint."""
    for path in _files(folder):
        with suppress(FileNotFoundError), path.open("rb") as file:  # it may be a link without a target
            os.fsync(file.fileno())


def numbered(parent: Path, prefix: str) -> dict[int, Path]:
    """Return the folders that are named `prefix` followed by a number, with the highest number first."""
    return request(f"list {parent}", lambda: _numbered(parent, prefix))


def _numbered(parent: Path, prefix: str) -> dict[int, Path]:
    pattern = re.compile(re.escape(prefix) + r"(\d+)")
    paths = parent.iterdir() if parent.is_dir() else ()
    found = {int(match[1]): path for path in paths if (match := pattern.fullmatch(path.name))}
    return {number: found[number] for number in sorted(found, reverse=True) if found[number].is_dir()}


def with_older(folder: Path) -> list[Path]:
    """Return `folder`, followed by the older checkpoint folders next to it.

    For `checkpoint-30`, the result may be `checkpoint-30`, `checkpoint-20` and `checkpoint-10`.
    """
    match = re.fullmatch(r"(.*?)(\d+)", folder.name)
    if match is None:
        return [folder]
    siblings = numbered(folder.parent, match[1])
    return [folder, *(path for number, path in siblings.items() if number < int(match[2]))]


class LoadFailure:
    """Remembers that a checkpoint could not be loaded.

    The error is not raised at once, because another replica may still send its training state.
    """

    def __init__(self) -> None:
        self._first: tuple[Path, Exception] | None = None

    def record(self, folder: Path, error: Exception) -> None:
        """Log that the checkpoint in `folder` failed to load. Store `error` if it is the first failure."""
        logger.warning("skipping the checkpoint %s: %s: %s", folder, type(error).__name__, error)
        self._first = self._first or (folder, error)

    def clear(self) -> None:
        """Forget the stored load error. Call this after an older checkpoint has loaded successfully."""
        self._first = None

    def check(self, step: int) -> None:
        """Raise if a checkpoint failed to load and this replica joined the job at step 0.

        Joining at step 0 means that no peer had a trained state to send.

        Raises:
            FtkitError: training would silently start over, perhaps from a partly loaded checkpoint.
        """
        first = self._first
        self._first = None
        if first is not None and step == 0:
            folder, error = first
            raise FtkitError(
                f"the checkpoint {folder} cannot be loaded ({type(error).__name__}: {error}), and neither "
                "an older checkpoint nor another replica has a state to continue from. Repair the "
                "checkpoint, or remove it to train from the first step"
            ) from error
