"""Write checkpoint folders in a crash-safe way, and find older checkpoints to fall back on."""

from __future__ import annotations

import logging
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from ftkit.errors import FtkitError

logger = logging.getLogger(__name__)

_WRITING = ".ftkit-writing-"
"""The prefix of a subfolder whose files are still being written."""

_WRITTEN = ".ftkit-written-"
"""The prefix of a subfolder whose files are complete, and are being moved into the checkpoint folder."""


@contextmanager
def staged(folder: Path, writer: str) -> Iterator[Path]:
    """Yield an empty staging folder, whose files are moved into `folder` when the context exits.

    The staging folder is first renamed to mark it as complete. A crash before the rename leaves the old files
    unchanged. If the process crashes after the rename, the next call of `finish_save` moves the remaining
    files. Files in `folder` that the save does not overwrite are kept.
    """
    finish_save(folder)
    name = quote(writer, safe="")
    staging = folder / f"{_WRITING}{name}"
    shutil.rmtree(staging, ignore_errors=True)  # what this writer left when it crashed
    staging.mkdir(parents=True)
    yield staging
    staging.rename(folder / f"{_WRITTEN}{name}")
    finish_save(folder)


def finish_save(folder: Path) -> None:
    """Move completely written checkpoint files from their temporary subfolder into `folder`.

    This also completes a save whose writer crashed while moving the files. Several replicas may call this
    function at the same time.
    """
    for written in folder.glob(f"{_WRITTEN}*"):
        for path in [Path(root, name) for root, _, names in os.walk(written) for name in names]:
            target = folder / path.relative_to(written)
            target.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):
                path.replace(target)
        shutil.rmtree(written, ignore_errors=True)


def numbered(parent: Path, prefix: str) -> dict[int, Path]:
    """Return the folders that are named `prefix` followed by a number, with the highest number first."""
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
        first, self._first = self._first, None
        if first is not None and step == 0:
            folder, error = first
            raise FtkitError(
                f"the checkpoint {folder} cannot be loaded ({type(error).__name__}: {error}), and neither "
                "an older checkpoint nor another replica has a state to continue from. Repair the "
                "checkpoint, or remove it to train from the first step"
            ) from error
