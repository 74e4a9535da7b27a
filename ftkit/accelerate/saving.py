"""Save and load the checkpoints of an `Accelerator`, with the job's step and the position in the data."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ftkit.checkpoint.limits import LEAST_S, limited, request
from ftkit.data.proxy import patched
from ftkit.manager import adapter_interface, holds_shards
from ftkit.preparation.group import first_rank_folders, shared_folder
from ftkit.preparation.prepared import Prepared
from ftkit.preparation.saving import LoadFailure, folder_to_load, numbered, staged, with_older

logger = logging.getLogger(__name__)

_PREFIX = "checkpoint_"

_OF_ANY_REPLICA = ("random_states_", "scaler.pt", ".ftkit-")
"""The prefixes of file names to ignore when checking whether a folder holds a checkpoint.

Other replicas may write such files before the main process has saved the model.
"""


class Checkpoints:
    """Saves and loads the checkpoints of one `Accelerator`.

    The object is also passed to `register_for_checkpointing`. Each checkpoint therefore includes the job's
    step and the position in the data.

    Args:
        prepared: the manager and the models, optimizers and loaders that the script has prepared.
        project: Accelerate's `ProjectConfiguration`.
    """

    def __init__(self, prepared: Prepared, project: Any) -> None:
        self._prepared = prepared
        self._project = project
        self._manager = prepared.manager
        self._failure = LoadFailure()
        self._loaded: dict[str, Any] = {}
        adapter_interface(self._manager).on_quorum(self.check_loaded)

    def state_dict(self) -> dict[str, Any]:
        """Return the job's step and the position in the data."""
        return self._prepared.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Remember the step number and the data position from a checkpoint, without applying them yet.

        They are applied once the whole checkpoint has loaded. If loading fails halfway, this replica keeps
        its old step number. It then receives the training state from another replica.
        """
        self._loaded = state

    def check_loaded(self) -> None:
        """Raise an error if training would start over because a checkpoint could not be loaded.

        This is called after joining the job. There is no error if another replica has sent its training
        state.
        """
        self._failure.check(self._manager.current_step())

    def _automatic(self) -> dict[int, Path]:
        return numbered(Path(self._project.project_dir, "checkpoints"), _PREFIX)

    def save(self, write: Callable[[str], object], output_dir: Any, *, is_main: bool, shards: bool) -> Path:
        """Write a checkpoint with `write`, and only then delete old checkpoints beyond `total_limit`.

        Only the main process writes the models and optimizers. The others write their random states.
        With `shards`, all ranks of this replica call this method, and write into the same folder.
        """
        project = self._project
        is_automatic = self._project.automatic_checkpoint_naming
        if is_automatic:
            project.iteration = max(project.iteration, max(self._automatic(), default=-1) + 1)
            output_dir = Path(project.project_dir, "checkpoints", f"{_PREFIX}{project.iteration}")
        rank = self._manager.settings.group_rank
        place = staged(Path(output_dir), f"{self._manager.replica_id}.{rank}", together=is_main)
        # With automatic naming, Accelerate would delete old checkpoints first.
        unnamed = patched(project, automatic_checkpoint_naming=False)
        with unnamed, self._manager.section("saving"), shared_folder(place) if shards else place as staging:
            write(str(staging))
        if is_automatic and is_main and project.total_limit is not None:
            folders = list(self._automatic().values())
            kept = [folder for folder in folders if _is_committed(folder)][: max(project.total_limit, 1)]
            for folder in set(folders) - set(kept):
                shutil.rmtree(folder, ignore_errors=True)
        return Path(output_dir)

    def load(self, read: Callable[[str | None], object], input_dir: Any) -> None:
        """Load the checkpoint in `input_dir` by calling `read`.

        If the script is resuming and that checkpoint is damaged, the older checkpoints next to it are tried,
        from newest to oldest.
        """
        with limited(LEAST_S):
            if input_dir is None:
                folders = (
                    list(self._automatic().values()) if self._project.automatic_checkpoint_naming else []
                )
            else:
                given = Path(input_dir).expanduser()
                folders = with_older(given) if request(f"find {given}", given.is_dir) else []
        if holds_shards(self._manager):
            folders = first_rank_folders([folder for folder in folders if _is_committed(folder)] or folders)
        if not folders:
            read(input_dir)  # raises Accelerate's own error
        elif self._manager.quorum_id:  # for example, the best weights after training; the job's step stays
            read(str(folder_to_load(folders[0])))
        else:
            self._resume(read, folders)

    def _resume(self, read: Callable[[str], object], folders: list[Path]) -> None:
        for folder in folders:
            if not _is_committed(folder):
                logger.warning("skipping the checkpoint %s, which is incomplete", folder)
                continue
            try:
                read(str(folder_to_load(folder)))
            except Exception as error:  # the loaders of the various files raise errors of any type
                if holds_shards(self._manager):  # the other ranks may be waiting in a collective
                    raise
                self._failure.record(folder, error)
            else:
                self._prepared.load_state_dict(self._loaded)
                self._failure.clear()
                return
        if self._manager.settings.alone:
            self.check_loaded()


def _is_committed(folder: Path) -> bool:
    """Return whether the folder holds a complete checkpoint."""
    return any(not path.name.startswith(_OF_ANY_REPLICA) for path in folder_to_load(folder).glob("*"))
