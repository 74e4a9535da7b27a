"""Tell which checkpoints a training state descends from.

A run lasts from one start of a job until all its replicas are gone. Each checkpoint records its run, and the
checkpoints from which that run and the earlier ones have resumed. A job can therefore recognize checkpoints
that are not its own past, for example on a share that was mounted after the job had started.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from ftkit.checkpoint.catalog import Checkpoint
from ftkit.errors import CheckpointDirInUse

LINEAGE: Final = "lineage"
"""The key under which a manifest's `info` holds the lineage."""


class Lineage(msgspec.Struct, frozen=True):
    """The history of a training state."""

    run: int = 0
    """The number that identifies the run. It is 0 for the checkpoints of releases that recorded no run."""
    resumes: tuple[tuple[int, int, int], ...] = ()
    """The run, `number` and step of each checkpoint that the training resumed from, oldest first."""

    @staticmethod
    def of(checkpoint: Checkpoint) -> Lineage:
        """Return the lineage that a checkpoint records."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(checkpoint.info.get(LINEAGE, {}), Lineage)
        return Lineage()

    @staticmethod
    def after(checkpoint: Checkpoint | None, run: int) -> Lineage:
        """Return the lineage of a run that resumes from `checkpoint`, or starts from the beginning."""
        if checkpoint is None:
            return Lineage(run)
        earlier = Lineage.of(checkpoint)
        return Lineage(run, (*earlier.resumes, (earlier.run, checkpoint.number, checkpoint.step)))

    @property
    def first_run(self) -> int:
        """Return the run that started this training from the beginning."""
        return self.resumes[0][0] if self.resumes else self.run

    @property
    def suffix(self) -> str:
        """Return the end of the names of this run's folders, which identifies those without a manifest."""
        return f"{self.run & 0xFFFF:04x}"

    def owns(self, checkpoint: Checkpoint) -> bool:
        """Return whether a state with this lineage descends from a checkpoint, and so may delete it.

        The result is also True for a damaged or non-finite checkpoint of the same training, which a resume
        has skipped.
        """
        if checkpoint.manifest is None:
            return self.owns_folder(checkpoint.name)
        other = Lineage.of(checkpoint)
        position = (checkpoint.number, checkpoint.step)
        return (
            other.run == self.run
            or any(other.run == run and position <= (number, step) for run, number, step in self.resumes)
            or (other.first_run == self.first_run and not checkpoint.is_good)
        )

    def owns_folder(self, name: str) -> bool:
        """Return whether a folder without a readable manifest may be deleted.

        A run that has resumed clears away what earlier runs have left unfinished. For a run that found no
        checkpoint, such a folder may be the first part of a directory that is still being copied.
        """
        return bool(self.resumes) or name.endswith(self.suffix)

    def foreign(self, checkpoints: Iterable[Checkpoint]) -> list[Checkpoint]:
        """Return the checkpoints that certainly belong to another training, or to another branch of it."""
        return [one for one in checkpoints if one.manifest is not None and not self.owns(one)]


def refuse_to_save(foreign: list[Checkpoint], url: str) -> CheckpointDirInUse:
    """Return the error for a running job that has found checkpoints which it does not descend from."""
    return CheckpointDirInUse(
        f"{url} now holds checkpoints that the running state does not descend from ({_names(foreign)}), so "
        "this job saves and deletes nothing there. The directory may have been mounted or copied after the "
        "job started. To continue from those checkpoints, restart the job with resume_from and a new "
        "checkpoint_dir. To keep the running state, move them to another directory"
    )


def refuse_to_choose(newest: Checkpoint, foreign: list[Checkpoint], url: str) -> CheckpointDirInUse:
    """Return the error for a job that starts in a directory with the checkpoints of several trainings."""
    return CheckpointDirInUse(
        f"{url} holds the checkpoints of more than one training: {newest.name} does not descend from "
        f"{_names(foreign)}. Pass the folder of the checkpoint that the job should continue from as "
        "resume_from, together with a new checkpoint_dir"
    )


def _names(checkpoints: list[Checkpoint]) -> str:
    names = sorted((one.name for one in checkpoints), reverse=True)
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
