"""Run Lightning's `ModelParallelStrategy` within each replica group, for the Trainer and for Fabric.

Lightning's own code builds the device mesh, materializes the model, and writes and reads checkpoints.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from ftkit.algorithms.optimizer import Optimizer
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError
from ftkit.lightning.common import Base
from ftkit.lightning.ranks import tell_first
from ftkit.preparation.group import any_in_group, shared_folder
from ftkit.preparation.saving import folder_to_load, staged


class WithinGroup(Base):  # type: ignore[misc]  # the next base class is Lightning's ModelParallelStrategy
    """Sits between ftkit's strategy and Lightning's, and shows the latter only this replica's ranks."""

    global_rank = local_rank = 0  # ftkit assigns these, whereas Lightning reads them from the environment
    world_size = 1

    def _setup_distributed(self) -> None:
        """Do nothing, because ftkit's strategy has initialized the process group."""

    def set_world_ranks(self) -> None:
        """Do nothing, because the quorum assigns the ranks."""

    def _configure_launcher(self) -> None:
        """Do nothing, because `ftkit launch` or a scheduler starts the processes."""

    @property
    def tensor_parallel(self) -> int:
        """The number of consecutive ranks that read the same batches."""
        return int(self.num_processes if self._tensor_parallel_size == "auto" else self._tensor_parallel_size)

    def setup_environment(self) -> None:
        """Build the device mesh of this group. `data_parallel_size` may count the ranks of all groups."""
        ranks = dist.get_world_size()
        asked = self._data_parallel_size
        shards, rest = divmod(ranks, self.tensor_parallel)
        if rest or (asked != "auto" and asked % shards):
            raise ConfigError(
                f"data_parallel_size={asked} and tensor_parallel_size={self.tensor_parallel} do not fit a "
                f"replica of {ranks} ranks: the replica must consist of whole tensor-parallel groups, "
                "and the job of whole replicas. Change these sizes, or --nproc-per-node"
            )
        with patched(self, world_size=ranks, _data_parallel_size=shards):
            super().setup_environment()

    def write(self, path: Any, save: Callable[[Path], None]) -> None:
        """Call `save` on all ranks of the group that writes, and then move the result to `path`."""
        if not any_in_group(self.is_global_zero):
            return
        target = Path(path)
        is_folder = self._save_distributed_checkpoint
        place = staged(target if is_folder else target.parent, uuid.uuid4().hex, together=is_folder)
        # Lightning broadcasts the path, which must not wait for the replicas that do not write.
        with patched(self, broadcast=lambda path: path):
            # Lightning replaces a checkpoint of the other format, or refuses the path.
            if any_in_group(target.exists() and target.is_dir() != is_folder):
                save(target)
                return
            with shared_folder(place) as staging:
                save(staging if is_folder else staging / target.name)

    def load_checkpoint(self, path: Any, *args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint, after finishing a save that a crash has interrupted."""
        return super().load_checkpoint(folder_to_load(Path(path)), *args, **kwargs)


class TrainerWithinGroup(WithinGroup):
    """`WithinGroup` for the Trainer."""

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint on one replica."""
        save = super().save_checkpoint
        self.write(filepath, lambda path: save(dict(checkpoint), path, storage_options))


class FabricWithinGroup(WithinGroup):
    """`WithinGroup` for Fabric.

    Lightning gets the optimizers without ftkit's wrappers, because torch steps an optimizer that has no state
    before it saves or loads it. That step must not be voted on.
    """

    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any) -> None:
        """Write a checkpoint on one replica."""
        save = super().save_checkpoint
        plain = {
            name: part.optimizer if isinstance(part, Optimizer) else part for name, part in state.items()
        }
        self.write(path, lambda target: save(target, plain, *args))

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint into the objects of `state`."""
        if isinstance(state, dict):  # Fabric passes a copy, and takes no optimizer back from it
            state |= {name: part.optimizer for name, part in state.items() if isinstance(part, Optimizer)}
        with patched(self, broadcast=tell_first):  # A replica that starts later may load a newer checkpoint.
            return super().load_checkpoint(path, state, *args, **kwargs)
