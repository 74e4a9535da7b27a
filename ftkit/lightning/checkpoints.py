"""Write Lightning checkpoints safely, even if the replica that writes them dies.

The previous checkpoint then stays intact, and the surviving replicas write the new one.
"""

from __future__ import annotations

import logging
import os
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ftkit.manager import Manager, adapter_interface, holds_shards
from ftkit.preparation.group import any_in_group
from ftkit.preparation.saving import staged

logger = logging.getLogger(__name__)


def make_atomic(checkpoint_io: Any) -> None:
    """Make Lightning's `TorchCheckpointIO` replace local files atomically; other plugins stay as they are.

    Lightning writes to the system's temporary directory and then moves the file. If the destination is on
    another file system, that move is a copy, and a death during the copy destroys the previous file.
    """
    while getattr(checkpoint_io, "checkpoint_io", None) is not None:  # AsyncCheckpointIO wraps a plugin
        checkpoint_io = checkpoint_io.checkpoint_io
    save = checkpoint_io.save_checkpoint
    if getattr(save, "__qualname__", "") == "TorchCheckpointIO.save_checkpoint":
        checkpoint_io.save_checkpoint = partial(_save_atomically, save)


def _save_atomically(
    save: Callable[..., None], checkpoint: dict[str, Any], path: Any, storage_options: Any = None
) -> None:
    name = os.fspath(path).removeprefix("file://")
    if "://" in name:  # an object store publishes a file only when it is complete
        save(checkpoint, path, storage_options=storage_options)
        return
    target = Path(name).expanduser().absolute()
    with staged(target.parent, uuid.uuid4().hex, together=False) as staging:
        save(checkpoint, staging / target.name, storage_options=storage_options)


def is_confirmed(manager: Manager, *, wrote: bool) -> bool:
    """Wait for the replica that writes a checkpoint, and return whether it finished.

    All replicas call this after a save, in place of DDP's barrier. During a training step, the function
    returns True without waiting, because a replica that has just joined might not make the same call.
    """
    runtime = adapter_interface(manager)
    if runtime.closed or runtime.in_step or not manager.quorum_id:
        return True
    limit = manager.settings.heal_timeout
    answer = runtime.ask(lambda votes: votes.totals([float(wrote)], timeout_s=limit))
    is_missing = not wrote and answer is None and not runtime.is_left_out()
    return not (any_in_group(is_missing) if holds_shards(manager) else is_missing)


class UnreadableCheckpoint:
    """Remembers that a checkpoint could not be loaded.

    Another replica may still send its training state. The error is raised only if that does not happen.
    """

    def __init__(self) -> None:
        self._error: Exception | None = None

    def defer(self, manager: Manager, path: Any, error: Exception) -> None:
        """Log and store a checkpoint load error. `settle` raises it later if no peer sends its state.

        In standalone mode there are no other replicas, so the error is raised immediately.
        """
        if manager.settings.alone:
            raise error
        logger.warning(
            "cannot load the checkpoint %s (%s: %s); trying to recover the state from the peers",
            path,
            type(error).__name__,
            error,
        )
        self._error = error

    def settle(self, *, recovered: bool) -> None:
        """Raise the error that `defer` has stored, if there is one.

        `recovered` means that another replica has sent its training state. The error is then dropped.
        """
        error = self._error
        self._error = None
        if error is not None and not recovered:
            raise error
