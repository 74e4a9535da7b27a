"""Save and load the checkpoints of an `Accelerator`, with the job's step and the position in the data."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ftkit.accelerate.checkpoints import LoadFailure, finish_save, numbered, staged, with_older
from ftkit.frameworks.prepared import Prepared
from ftkit.manager import engine_of

logger = logging.getLogger(__name__)

_PREFIX = "checkpoint_"

_OF_ANY_REPLICA = ("random_states_", "scaler.pt", ".ftkit-")
"""Prefixes of file names that can exist in a checkpoint folder before the main process has saved to it."""


class Checkpoints:
    """Saves and loads the checkpoints of one `Accelerator`.

    This object is itself registered for checkpointing, so that each checkpoint includes the job's progress.

    Args:
        prepared: the manager and the models, optimizers and loaders that the script has prepared.
        project: Accelerate's `ProjectConfiguration`.
    """

    def __init__(self, prepared: Prepared, project: Any) -> None:
        self._prepared, self._project, self._manager = prepared, project, prepared.manager
        self._failure = LoadFailure()
        self._loaded: dict[str, Any] = {}
        engine_of(self._manager).on_quorum(self.check_loaded)

    def state_dict(self) -> dict[str, Any]:
        """Return the job's step and the position in the data."""
        return self._prepared.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Store the saved step and data position, to be applied once the whole checkpoint has loaded.

        If loading fails halfway, this replica keeps its old step number and is therefore healed by a peer.
        """
        self._loaded = state

    def check_loaded(self) -> None:
        """After joining, raise an error if a checkpoint failed to load and no peer supplied the state."""
        self._failure.check(self._manager.current_step())

    def _automatic(self) -> dict[int, Path]:
        return numbered(Path(self._project.project_dir, "checkpoints"), _PREFIX)

    def save(self, write: Callable[[str], object], output_dir: Any) -> Path:
        """Write a checkpoint with `write`, and only then delete old checkpoints beyond `total_limit`."""
        project, is_automatic = self._project, self._project.automatic_checkpoint_naming
        if is_automatic:
            project.iteration = max(project.iteration, max(self._automatic(), default=-1) + 1)
            output_dir = Path(project.project_dir, "checkpoints", f"{_PREFIX}{project.iteration}")
        project.automatic_checkpoint_naming = False  # Accelerate would delete old checkpoints first
        try:
            with (
                self._manager.section("saving"),
                staged(Path(output_dir), self._manager.replica_id) as staging,
            ):
                write(str(staging))
        finally:
            project.automatic_checkpoint_naming = is_automatic
        if is_automatic and project.total_limit is not None:
            folders = list(self._automatic().values())
            kept = [folder for folder in folders if _is_committed(folder)][: max(project.total_limit, 1)]
            for folder in set(folders) - set(kept):
                shutil.rmtree(folder, ignore_errors=True)
        return Path(output_dir)

    def load(self, read: Callable[[str | None], object], input_dir: Any) -> None:
        """Load the given checkpoint with `read`, or else the newest older one that can be loaded."""
        if input_dir is None:
            folders = list(self._automatic().values()) if self._project.automatic_checkpoint_naming else []
        else:
            given = Path(input_dir).expanduser()
            folders = with_older(given) if given.is_dir() else []
        if not folders:
            read(input_dir)  # raises Accelerate's own error
        elif self._manager.quorum_id:  # for example, the best weights after training; the job's step stays
            finish_save(folders[0])
            read(str(folders[0]))
        else:
            self._resume(read, folders)

    def _resume(self, read: Callable[[str], object], folders: list[Path]) -> None:
        for folder in folders:
            if not _is_committed(folder):
                logger.warning("skipping the checkpoint %s, which was not written to the end", folder)
                continue
            try:
                read(str(folder))
            except Exception as error:  # the loaders of the various files raise errors of any type
                self._failure.record(folder, error)
            else:
                self._prepared.load_state_dict(self._loaded)
                self._failure.clear()
                return
        if self._manager.settings.alone:
            self.check_loaded()


def _is_committed(folder: Path) -> bool:
    """Return whether the folder holds a complete checkpoint, after finishing any interrupted file moves."""
    finish_save(folder)
    return any(not path.name.startswith(_OF_ANY_REPLICA) for path in folder.glob("*"))
